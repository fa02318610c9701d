# SPDX-License-Identifier: MIT
"""Robust gradients in a DeepSpeed engine, with ZeRO stages 0 to 3, experts and pipelines.

DeepSpeed has no communication hook, and it sums gradients and norms over the same process group.
The adapter therefore wraps the few methods that sum gradients. While one of them runs, a stand-in
for DeepSpeed's communication backend passes its sums to the rule.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist
from typing_extensions import Unpack

from byzccl import fsdp
from byzccl._base.arguments import type_name
from byzccl._collectives.communicator import Communicator
from byzccl._collectives.zero_padding import clear_padding
from byzccl._monitor import coverage
from byzccl._rules.rule import RuleLike
from byzccl._torch.requirements import require
from byzccl._torch.tensors import copy_all
from byzccl._training import refusals, setting, unknown_rule
from byzccl.errors import Error, InvalidArgument
from byzccl.fsdp._experts import announce, check_vote
from byzccl.integrations._buckets import BucketReducer, before_each_pass, connect, describe
from byzccl.integrations._deepspeed_pipeline import tie_after_reduction, uses_tied_gradients_early
from byzccl.integrations._needs import needs
from byzccl.integrations._wrapping import around
from byzccl.options import TrainingKeywords, shows

with needs("deepspeed"):
    import deepspeed
    from deepspeed.comm import comm
    from deepspeed.moe.utils import is_moe_param
    from deepspeed.runtime.base_optimizer import ZeROOptimizer
    from deepspeed.runtime.zero.stage3 import DeepSpeedZeroOptimizer_Stage3
    from deepspeed.runtime.zero.stage_1_and_2 import DeepSpeedZeroOptimizer

_Ranks = tuple[int, ...]

_VERSION = "0.20."
"""The wrapped methods are private, so another version may sum gradients elsewhere."""


def _unsupported_mode(engine: Any) -> str | None:
    """Returns the engine's feature that the adapter cannot guard, with the reason, or None."""
    split = "the ranks of one replica would select separately"
    bypass = "its gradients would bypass the rule"
    stages = engine.num_stages if engine.pipeline_parallelism else 1
    found = {
        f"quantized ZeRO++: {bypass}": engine.zero_quantized_gradients(),
        f"ZenFlow: {bypass}": engine.zenflow,
        f"DeepCompile: {bypass}": engine.is_deepcompile_active(),
        "tied layers under ZeRO with offloading or Muon: the stages' copies could diverge": (
            uses_tied_gradients_early(engine)
        ),
        f"tensor parallelism: {split}": engine.mp_world_size > stages or engine.autotp_size() > 1,
        "sequence parallelism: its ranks hold parts of one gradient, not votes": (
            engine.sequence_parallel_size > 1
        ),
        "sparse gradients: the rules need dense vectors": any(
            getattr(module, "sparse", False) is True for module in engine.module.modules()
        ),
    }
    return next((mode for mode, is_used in found.items() if is_used), None)


def _ranks_of(group: dist.ProcessGroup | None) -> _Ranks:
    return tuple(dist.get_process_group_ranks(group or dist.group.WORLD))


def _group_of(engine: Any, parameter: Any) -> Any:
    """Returns the process group of the ranks that hold replicas of this parameter."""
    if engine.has_moe_layers and is_moe_param(parameter):
        return engine.expert_data_parallel_group[parameter.group_name]
    return engine.seq_data_parallel_group


def _replicas(engine: Any) -> tuple[dict[_Ranks, dist.ProcessGroup], Counter[_Ranks]]:
    """Returns the group and the trained elements of each set of replicas.

    The first is the largest that is trained.
    """
    n = engine.seq_data_parallel_group.size()
    groups, elements = dict[_Ranks, dist.ProcessGroup](), Counter[_Ranks]()
    for parameter in engine.module.parameters():
        ranks = _ranks_of(group := _group_of(engine, parameter))
        groups.setdefault(ranks, group)
        elements[ranks] += parameter.requires_grad * _size(parameter) * n // len(ranks)
    if all(len(ranks) == n for ranks in groups):
        group = engine.seq_data_parallel_group
        return {_ranks_of(group): group}, elements
    dense = max(groups, key=lambda ranks: (elements[ranks] > 0, len(ranks)))
    return {dense: groups[dense]} | groups, elements


def _connect(engine: Any, arguments: Mapping[str, Any]) -> dict[_Ranks, BucketReducer]:
    """Returns a reducer for each set of replicas, in the order of _replicas()."""
    groups, elements = _replicas(engine)
    dense = next(iter(groups))
    if list(groups) == [_ranks_of(engine.seq_data_parallel_group)]:
        return {dense: connect(groups[dense], engine.device, arguments)}
    check_vote(setting.choose(arguments).step)
    reducers = {dense: connect(groups[dense], engine.device, arguments)}
    robust = reducers[dense].robust
    robust._has_experts, parts = True, [(elements[dense], len(dense), robust.rule)]
    for ranks in (ranks for ranks in groups if set(ranks) < set(dense)):
        rule, options = "mean", vars(robust.communicators[0]._options)
        if len(ranks) > 1:
            communicator = Communicator(groups[ranks], device=engine.device, **options)
            rule = robust._add_experts(communicator).rule
            reducers[ranks] = BucketReducer(robust, len(reducers))
        parts.append((elements[ranks], len(ranks), rule))
    if robust.communicators[0].rank == 0:
        announce(parts)
    return reducers


class _RobustBackend:
    """Replaces DeepSpeed's communication backend while DeepSpeed sums gradients."""

    def __init__(self, reducers: Mapping[_Ranks, BucketReducer]) -> None:
        self._reducers = reducers
        self._plain: Any = None
        self._divisor = 1
        self._padded: Sequence[torch.Tensor] = ()
        self.elements = 0
        """The number of elements, without padding, that the rule has seen since this was reset."""
        self.buckets = 0
        """The number of reductions since the last forward pass or step() of the engine."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._plain, name)

    def intercept(self, owner: object, name: str, divisor: int, *, is_padded: bool = False) -> None:
        """Replaces each sum of n terms in `owner`'s method by n / `divisor` times the aggregate.

        With `is_padded`, the method's first argument lists the parameters that it reduce-scatters.
        """

        @around(owner, name)
        def robust(method: Any, *arguments: Any, **keywords: Any) -> Any:
            self._padded = arguments[0] if is_padded else ()
            self._divisor = divisor
            self._plain, comm.cdb = comm.cdb, self
            try:
                return method(*arguments, **keywords)
            finally:
                comm.cdb, self._padded = self._plain, ()

    def all_reduce(self, tensor: torch.Tensor, op: Any, group: Any, async_op: bool) -> None:
        self._reduce(self._checked(op, group, async_op), tensor.numel(), tensor)

    def reduce(self, tensor: torch.Tensor, dst: int, op: Any, group: Any, async_op: bool) -> None:
        """Every rank needs the report, and only `dst` reads the tensor afterwards."""
        self.all_reduce(tensor, op, group, async_op)

    def reduce_scatter_tensor(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        op: Any,
        group: Any,
        async_op: bool,
    ) -> None:
        among = self._checked(op, group, async_op)
        counts = list(map(_size, self._padded)) or [input_tensor.numel()]
        clear_padding(input_tensor, counts, len(among))
        self._reduce(among, sum(counts), input_tensor, output_tensor)

    def _checked(self, op: Any, group: Any, async_op: bool) -> _Ranks:
        among = _ranks_of(group)
        if op != comm.ReduceOp.SUM or async_op or (len(among) > 1 and among not in self._reducers):
            known = " or ".join(str(list(ranks)) for ranks in self._reducers)
            raise Error(
                f"byzccl guards blocking sums over the ranks {known}, but DeepSpeed reduces "
                f"gradients with {op} and async_op={async_op} over the ranks {list(among)}"
            )
        return among

    def _reduce(
        self, among: _Ranks, elements: int, bucket: torch.Tensor, shard: torch.Tensor | None = None
    ) -> None:
        name, factor = f"bucket {self.buckets}", len(among) / self._divisor
        self.buckets += 1
        self.elements += elements
        if among in self._reducers:
            wait = self._reducers[among].start(name, bucket, factor, shard)
            wait()
        else:  # No other rank has these experts.
            (bucket if shard is None else shard.copy_(bucket)).mul_(factor)


def _after(owner: object, name: str, call: Callable[[], None]) -> None:
    """Makes a method of `owner`, which returns nothing, end with `call`."""

    @around(owner, name)
    def followed(method: Any, *arguments: Any, **keywords: Any) -> None:
        method(*arguments, **keywords)
        call()


def _copy_results_back(optimizer: Any) -> None:
    """Makes ZeRO-1 and ZeRO-2 overwrite all gradients of a bucket with the result.

    They copy back only the slices that a rank owns, but with offloading they look for overflow in
    whole gradients. There they would find the NaN that the rule has left out.
    """

    @around(optimizer, "allreduce_bucket")
    def in_place(reduce: Any, bucket: list[torch.Tensor], *arguments: Any, **keywords: Any) -> Any:
        result = reduce(bucket, *arguments, **keywords)
        copy_all(bucket, optimizer.unflatten(result, bucket))
        return result


def _size(parameter: torch.Tensor) -> int:
    """Returns the number of elements, also while ZeRO-3 has partitioned the parameter."""
    return getattr(parameter, "ds_numel", parameter.numel())


def _stepped(engine: Callable[[], Any], module: torch.nn.Module) -> list[torch.Tensor]:
    groups = getattr(engine().optimizer, "param_groups", ())
    return [parameter for group in groups for parameter in group["params"]]


def _original_groups(optimizer: Any) -> list[list[torch.Tensor]]:
    """Returns the parameters that DeepSpeed has replaced by float32 copies in param_groups."""
    names = ("bit16_groups", "bf16_groups", "fp16_groups")
    return next((getattr(optimizer, name) for name in names if hasattr(optimizer, name)), [])


def _reduced_by(weak: Callable[[], Any], ranks: Sequence[int]) -> set[int]:
    """Returns the ids of the parameters and master weights whose replicas are on `ranks`."""
    engine = weak()
    groups = {id(each): _group_of(engine, each) for each in engine.module.parameters()}
    for index, originals in enumerate(_original_groups(engine.optimizer)):
        masters = engine.optimizer.param_groups[index]["params"]
        own = [_group_of(engine, each) for each in originals]
        if len(masters) < len(own):  # One flat tensor has them all.
            own = [min(own, key=dist.get_world_size)]
        groups.update(zip(map(id, masters), own, strict=False))
    wanted = {group for group in set(groups.values()) if _ranks_of(group) == tuple(ranks)}
    return {key for key, group in groups.items() if group in wanted}


class _Steps:
    """Runs the watch between steps, and refuses to apply gradients that no rule has seen.

    DeepSpeed's buckets do not say which parameters they hold. So whenever it has reduced all of
    them, the rule must have seen at least as many elements as the new gradients have.
    """

    def __init__(self, engine: Any, backend: _RobustBackend, reducer: BucketReducer) -> None:
        self._engine, self._backend, self._robust = engine, backend, reducer.robust
        optimizer = engine.optimizer
        self._groups = _original_groups(optimizer)
        is_zero = isinstance(optimizer, ZeROOptimizer)
        reduced = list(chain(*self._groups) if is_zero else engine.module.parameters())
        coverage.guard(engine, reduced, reducer.reductions)
        self._coverage = coverage.Coverage([engine.module], "deepspeed")
        sizes: dict[int, int] = {}  # The hooks must not keep the engine alive.
        for parameter in (p for p in reduced if p.requires_grad):
            hook = parameter.register_post_accumulate_grad_hook(
                lambda p: sizes.update({id(p): _size(p)})
            )
            weakref.finalize(engine, hook.remove)
        self._sizes = sizes
        """The size of each gradient that has changed since the last comparison."""
        self._reduced = self._missed = 0
        around(engine, "_take_model_step")(self._checked_step)
        if engine.pipeline_parallelism:
            around(engine, "train_batch")(self._train_batch)
        else:
            _after(engine, "step", self._begin_step)
            before_each_pass(engine, self._begin_step)
        _after(engine, "buffered_allreduce_fallback", self._compare)
        if hasattr(optimizer, "independent_gradient_partition_epilogue"):
            _after(optimizer, "independent_gradient_partition_epilogue", self._compare)

    def _train_batch(self, train: Any, *arguments: Any, **keywords: Any) -> Any:
        self._begin_step()
        return train(*arguments, **keywords)

    def _begin_step(self) -> None:
        self._backend.buckets = 0
        self._robust._begin_step()

    def _compare(self) -> None:
        reduced, self._backend.elements = self._backend.elements, 0
        self._reduced += reduced
        self._missed += max(0, sum(self._sizes.values()) - reduced)
        self._sizes.clear()

    def _checked_step(self, step: Any, *arguments: Any, **keywords: Any) -> None:
        self._compare()
        reduced, missed, self._reduced, self._missed = self._reduced, self._missed, 0, 0
        if missed or not reduced:
            mode = _unsupported_mode(self._engine)
            raise Error(
                "no rule has reduced "
                + (f"{missed:,} elements of " if reduced else "")
                + "the gradients of this step"
                + ("" if mode is None else f", because the engine now uses {mode}")
            )
        self._coverage.check()
        if self._groups:  # Only the first step checks them, because they never change.
            coverage.warn_of_strays(self._engine.optimizer, self._groups)
            self._groups = []
        step(*arguments, **keywords)


@shows(TrainingKeywords, unsupported=True)
def robustify(
    engine: Any,
    rule: RuleLike | None = None,
    **keywords: Unpack[TrainingKeywords],
) -> fsdp.Robust:
    """Replaces the mean of a DeepSpeed engine's gradients by the robust aggregate of `rule`.

        engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
        robust = robustify(engine)

    Call it once, on every rank, before the first backward pass. Each data-parallel rank is one
    vote, and the rule selects separately in each of DeepSpeed's buckets. byzccl.options describes
    the keywords. The result is the same kind of object as under FSDP, with reports that are named
    "bucket 0", "bucket 1" and so on.

    Experts are reduced among the ranks that hold their replicas (docs/guide/training.md). Each
    stage of a pipeline selects separately, and the gradients of tied layers are added after that.

    DeepSpeed waits for each result. Stages 2 and 3 reduce every micro-batch separately, and stage 3
    divides gradients by n first, so the radius of `clip` is n times larger there.

    Naming the backend "byzccl" protects nothing, because DeepSpeed creates groups of its own. A
    robust group that is passed through `mpu` works, but gives no reports.

    Raises InvalidArgument for

    - another version of DeepSpeed than 0.20, or an engine that is robust already
    - quantized ZeRO++, ZenFlow, DeepCompile and sparse gradients
    - tensor and sequence parallelism
    - tied layers in a pipeline under ZeRO, together with offloading or Muon
    - a rule or an option that byzccl.fsdp.robustify rejects

    `engine.step()` raises Error if some gradients of that step have bypassed the rule. It logs a
    warning that names trainable parameters that DeepSpeed does not reduce.
    """
    if not isinstance(engine, deepspeed.DeepSpeedEngine):
        raise InvalidArgument(f"engine must be a DeepSpeedEngine, got {type_name(engine)}")
    unknown_rule.check_rule(rule, lambda: next(iter(_replicas(engine)[0].values())))
    arguments = setting.arguments_of(rule, TrainingKeywords, keywords, "DeepSpeed")
    if not deepspeed.__version__.startswith(_VERSION):
        raise refusals.unsupported(
            f"byzccl knows where DeepSpeed {_VERSION}x sums gradients, but this is DeepSpeed "
            f"{deepspeed.__version__}"
        )
    require(engine, "_take_model_step allreduce_bucket buffered_allreduce_fallback", "deepspeed")
    if "allreduce_bucket" in vars(engine):
        raise InvalidArgument("the gradients of this engine are reduced by a rule already")
    if mode := _unsupported_mode(engine):
        raise refusals.unsupported(f"byzccl does not support DeepSpeed's {mode}")

    reducers = _connect(engine, arguments)
    reducer = next(iter(reducers.values()))
    is_zero = isinstance(engine.optimizer, ZeROOptimizer)
    stepped = partial(_stepped, weakref.ref(engine))
    reduced_by = partial(_reduced_by, weakref.ref(engine)) if engine.has_moe_layers else None
    describe(reducer.robust, engine.module, stepped, has_shards=is_zero, reduced_by=reduced_by)
    backend = _RobustBackend(reducers)
    # The aggregate is a mean already. Without DeepSpeed's division, only that of experts is scaled,
    # whose sum it also divides by the number of all data-parallel ranks.
    divisor = engine.seq_data_parallel_group.size() if engine.gradient_average else 1
    engine.gradient_average = False
    backend.intercept(engine, "allreduce_bucket", divisor)
    optimizer = engine.optimizer
    if isinstance(optimizer, DeepSpeedZeroOptimizer):
        optimizer.gradient_average = False
        backend.intercept(optimizer, "allreduce_bucket", divisor)
        if optimizer.cpu_offload:
            _copy_results_back(optimizer)
        backend.intercept(optimizer, "gradient_reduction_w_predivide", divisor)
    elif isinstance(optimizer, DeepSpeedZeroOptimizer_Stage3):
        private = "_DeepSpeedZeroOptimizer_Stage3__"
        backend.intercept(optimizer, private + "avg_scatter_contiguous_grads", 1)
        backend.intercept(optimizer, private + "avg_scatter_grads", 1, is_padded=True)
    if engine.pipeline_parallelism:
        tie_after_reduction(engine)
    _Steps(engine, backend, reducer)
    return reducer.robust
