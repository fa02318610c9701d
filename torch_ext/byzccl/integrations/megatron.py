# SPDX-License-Identifier: MIT
"""Robust gradients in Megatron-Core's DistributedDataParallel.

Megatron has no communication hook, and it sums losses and token counts over the same process group
as gradients. The adapter therefore leaves the group alone, and replaces the one method that reduces
gradients: start_grad_sync() of each bucket group.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

import torch
from typing_extensions import Unpack

from byzccl import fsdp
from byzccl._base.arguments import type_name
from byzccl._collectives import launch_order
from byzccl._monitor import coverage
from byzccl._rules.rule import RuleLike
from byzccl._training import refusals, setting, unknown_rule
from byzccl.errors import Error, InvalidArgument
from byzccl.integrations._buckets import BucketReducer, before_each_pass, connect, describe
from byzccl.integrations._needs import needs
from byzccl.integrations._token_votes import WEIGHT_CAP
from byzccl.integrations._wrapping import around
from byzccl.options import StepOptions, TrainingKeywords, shows

with needs("megatron-core"):
    import megatron.core
    from megatron.core.distributed import DistributedDataParallel

    from byzccl.integrations._megatron_tokens import Tokens

_VERSION = "0.16.1"
"""The bucket groups are private, so another version may reduce gradients elsewhere."""


def _unsupported_mode(model: Any) -> str | None:
    """Returns the model's feature that the adapter cannot guard, with the reason, or None."""
    config, ddp, experts = model.config, model.ddp_config, model.ep_group
    split = "the ranks of one replica would select separately"
    stages = model.pp_group if isinstance(model.pp_group, list) else [model.pp_group]
    found = {
        f"tensor parallelism: {split}": model.tp_group.size() > 1,
        f"pipeline parallelism: {split}": any(group.size() > 1 for group in stages),
        "context parallelism: its ranks hold parts of one gradient, not votes": (
            model.dp_cp_group.size() > model.dp_group.size()
        ),
        "expert parallelism: experts are reduced over other groups": (
            model.expert_parallel_bucket_groups or (experts is not None and experts.size() > 1)
        ),
        "num_distributed_optimizer_instances > 1: the sum across instances would bypass the rule": (
            ddp.num_distributed_optimizer_instances > 1
        ),
        "CUDA graphs: a replayed graph may bypass the rule": config.cuda_graph_impl != "none",
        "check_for_nan_in_grad and check_for_large_grads: they would stop or repeat the step "
        "before the rule can leave the rank out": (
            ddp.check_for_nan_in_grad or ddp.check_for_large_grads
        ),
    }
    return next((mode for mode, is_used in found.items() if is_used), None)


class _Handle:
    """The reductions of one bucket group, for which Megatron waits in finish_grad_sync()."""

    def __init__(self) -> None:
        self.waits: list[Callable[[], object]] = []
        self.has_started = False

    def wait(self) -> None:
        while self.waits:
            self.waits.pop(0)()


class _Reduction:
    """Replaces start_grad_sync() of one bucket group. `first` is the index of its first bucket."""

    def __init__(
        self, bucket_group: Any, first: int, reducer: BucketReducer, tokens: Tokens | None
    ) -> None:
        self._bucket_group = bucket_group
        self._first = first
        self._reducer = reducer
        self._tokens = tokens
        communicator = reducer.robust.communicators[0]
        self._n, self._rank = communicator.size, communicator.rank

    def __call__(self, force_all_reduce: bool | None = False) -> None:
        group, config = self._bucket_group, self._bucket_group.ddp_config
        if group.grad_reduce_handle is not None:
            if group.is_first_batch:  # Megatron may start the first reduction twice.
                return
            raise Error("a bucket is reduced again before finish_grad_sync(): use no_sync()")
        handle = _Handle()
        start = functools.partial(self._start, handle, bool(force_all_reduce))
        if config.overlap_grad_reduce and self._tokens is not None and not self._tokens.are_known():
            handle.waits.append(start)  # finalize_model_grads() is told them before it waits.
        else:
            start()
        if config.overlap_grad_reduce:
            group.grad_reduce_handle = handle

    def _start(self, handle: _Handle, force_all_reduce: bool) -> None:
        group, config = self._bucket_group, self._bucket_group.ddp_config
        summed = 1 if config.average_in_collective else self._n
        scatters = config.use_distributed_optimizer and not force_all_reduce
        handle.has_started = True
        for index, bucket in enumerate(group.buckets, self._first):
            # Megatron scales before its sum. The rule sees the gradients unscaled, as under DDP.
            gradients, factor = bucket.grad_data, summed * bucket.gradient_scaling_factor
            shard = gradients.view(self._n, -1)[self._rank] if scatters else None
            with nullcontext(1) if self._tokens is None else self._tokens.vote() as scale:
                if scale != 1:
                    gradients.mul_(scale)
                wait = self._reducer.start(f"bucket {index}", gradients, factor, shard)
            handle.waits.append(wait)
            if not config.overlap_grad_reduce or (gradients.is_cuda and launch_order.serial()):
                handle.wait()


def _is_guarded(bucket_group: Any) -> bool:
    return isinstance(bucket_group.start_grad_sync, _Reduction)


def _master_weights(module: torch.nn.Module) -> list[torch.Tensor]:
    copies = (getattr(parameter, "main_param", None) for parameter in module.parameters())
    return [each for each in copies if each is not None]


def _check_steps(model: Any, reducer: BucketReducer, tokens: Tokens | None) -> None:
    """Runs the watch before each step, and refuses to finish gradients that no rule has seen."""
    coverage.guard(model, model.params_with_grad)
    covered = coverage.Coverage([model.module], "megatron")

    @functools.cache
    def guard_master_weights() -> None:
        """The optimizer makes them, and may be built after robustify."""
        coverage.guard(model, model.params_with_grad, reducer.reductions, _master_weights(model))

    warn_of_late_pass = functools.cache(coverage.warn_of_late_pass)

    def before_pass() -> None:
        guard_master_weights()
        group = model.bucket_groups[0]
        has_started = getattr(group.grad_reduce_handle, "has_started", False)
        if has_started and not group.is_last_microbatch and torch.is_grad_enabled():
            warn_of_late_pass()
        reducer.robust._begin_step()

    @around(model, "zero_grad_buffer")
    def watched_zero(zero_grad_buffer: Any, *arguments: Any, **keywords: Any) -> None:
        # After a failed step, the other buckets' reductions may still write to the buffer.
        for group in filter(_is_guarded, model.bucket_groups):
            handle, group.grad_reduce_handle = group.grad_reduce_handle, None
            while handle is not None and handle.has_started and handle.waits:
                with suppress(Error):
                    handle.wait()
        zero_grad_buffer(*arguments, **keywords)
        if tokens is not None:
            tokens.forget()
        reducer.robust._begin_step()

    @around(model, "finish_grad_sync")
    def checked_finish(finish_grad_sync: Any, *arguments: Any, **keywords: Any) -> None:
        if not all(map(_is_guarded, model.bucket_groups + model.expert_parallel_bucket_groups)):
            raise Error(
                "a bucket group or its start_grad_sync was replaced after robustify, so no rule "
                "reduces its gradients"
            )
        covered.check()
        try:
            finish_grad_sync(*arguments, **keywords)
        finally:
            if tokens is not None:
                tokens.forget()

    before_each_pass(model, before_pass)


@shows(TrainingKeywords, unsupported=True)
def robustify(
    model: Any,
    rule: RuleLike | None = None,
    **keywords: Unpack[TrainingKeywords],
) -> fsdp.Robust:
    """Replaces the mean of gradients in Megatron-Core's DDP by the robust aggregate of `rule`.

        model = megatron.core.distributed.DistributedDataParallel(config, ddp_config, module)
        robust = robustify(model)

    Call it once, on every rank, before the first backward pass. Each data-parallel rank is one
    vote, and the rule selects separately in each of Megatron's buckets. With
    `calculate_per_token_loss` the token counts become weights. If the loop uses none of Megatron's
    schedules, only `config.finalize_model_grads_func` is told them, so `overlap_grad_reduce` has no
    effect. Nor has it on GPUs with CUDA_DEVICE_MAX_CONNECTIONS=1 or NCCL_LAUNCH_ORDER_IMPLICIT=1.

    byzccl.options describes the keywords. The result is the same kind of object as under FSDP,
    with reports that are named "bucket 0", "bucket 1" and so on.

    Raises InvalidArgument for

    - another version of Megatron-Core than 0.16.1, or a model that is robust already
    - any other wrapper, such as Megatron-FSDP
    - tensor, pipeline, context and expert parallelism
    - several instances of the distributed optimizer, and CUDA graphs
    - `check_for_nan_in_grad` and `check_for_large_grads`
    - a rule or an option that byzccl.fsdp.robustify rejects

    `model.finish_grad_sync()` raises Error if other code has replaced the reduction of a bucket.
    A warning names trainable parameters that Megatron does not reduce.
    """
    if not isinstance(model, DistributedDataParallel):
        said = f"model must be Megatron-Core's DistributedDataParallel, got {type_name(model)}"
        raise InvalidArgument(str(refusals.unsupported(said)))
    unknown_rule.check_rule(rule, lambda: model.intra_dp_cp_group)
    arguments = setting.arguments_of(rule, TrainingKeywords, keywords, "Megatron-Core")
    if megatron.core.__version__ != _VERSION:
        raise refusals.unsupported(
            f"byzccl knows where Megatron-Core {_VERSION} reduces gradients, but this is "
            f"Megatron-Core {megatron.core.__version__}"
        )
    if mode := _unsupported_mode(model):
        raise refusals.unsupported(f"byzccl does not support Megatron-Core's {mode}")
    if not model.bucket_groups:
        raise InvalidArgument("the model has no trainable parameters")
    if any(map(_is_guarded, model.bucket_groups)):
        raise InvalidArgument("the gradients of this model are reduced by a rule already")

    group = model.intra_dp_cp_group
    is_per_token = model.config.calculate_per_token_loss
    has_own_weights = (
        arguments["weights"] is not None or arguments["weight_cap"] != StepOptions.weight_cap
    )
    if is_per_token and arguments["threat"] != "attackers" and not has_own_weights:
        arguments["weight_cap"] = WEIGHT_CAP
    reducer = connect(group, model.buffers[0].grad_data.device, arguments)
    is_sharded = model.ddp_config.use_distributed_optimizer
    describe(reducer.robust, model.module, _master_weights, has_shards=is_sharded)
    tokens = Tokens(model, reducer.robust) if is_per_token else None
    first = 0
    for bucket_group in model.bucket_groups:
        bucket_group.start_grad_sync = _Reduction(bucket_group, first, reducer, tokens)
        first += len(bucket_group.buckets)
    _check_steps(model, reducer, tokens)
    return reducer.robust
