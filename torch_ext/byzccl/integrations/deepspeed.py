# SPDX-License-Identifier: MIT
"""Robust gradients in a DeepSpeed engine, with ZeRO stages 0 to 3.

DeepSpeed has no communication hook, and it sums gradients and norms over the same process group.
The adapter therefore wraps the few methods that sum gradients. While one of them runs, a stand-in
for DeepSpeed's communication backend passes its sums to the rule.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist

from byzccl import fsdp
from byzccl._compatibility import WrongType
from byzccl._inputs.arguments import type_name
from byzccl._inputs.timeouts import Timeout
from byzccl._torch.requirements import require
from byzccl._torch.tensors import copy_all
from byzccl._training import coverage, setting
from byzccl._training.zero_padding import clear_padding
from byzccl.errors import Error, InvalidArgument
from byzccl.integrations._buckets import BucketReducer, before_each_pass, connect, describe
from byzccl.integrations._needs import needs
from byzccl.integrations._wrapping import around
from byzccl.options import DEFAULT_RULE, CommunicatorOptions, StepOptions, TrainingKeywords, shows
from byzccl.rule import RuleLike

with needs("deepspeed"):
    import deepspeed
    from deepspeed.comm import comm
    from deepspeed.runtime.base_optimizer import ZeROOptimizer
    from deepspeed.runtime.zero.stage3 import DeepSpeedZeroOptimizer_Stage3
    from deepspeed.runtime.zero.stage_1_and_2 import DeepSpeedZeroOptimizer

_VERSION = "0.20."
"""The wrapped methods are private, so another version may sum gradients elsewhere."""


def _unsupported_mode(engine: Any) -> str | None:
    """Returns the engine's feature that the adapter cannot guard, with the reason, or None."""
    split = "the ranks of one replica would select separately"
    bypass = "its gradients would bypass the rule"
    found = {
        f"quantized ZeRO++: {bypass}": engine.zero_quantized_gradients(),
        f"ZenFlow: {bypass}": engine.zenflow,
        f"DeepCompile: {bypass}": engine.is_deepcompile_active(),
        f"pipeline parallelism: {split}": engine.pipeline_parallelism,
        f"tensor parallelism: {split}": engine.mp_world_size > 1 or engine.autotp_size() > 1,
        "sequence parallelism: its ranks hold parts of one gradient, not votes": (
            engine.sequence_parallel_size > 1
        ),
        "mixtures of experts: experts are reduced over other groups": engine.has_moe_layers,
        "sparse gradients: the rules need dense vectors": any(
            getattr(module, "sparse", False) is True for module in engine.module.modules()
        ),
    }
    return next((mode for mode, is_used in found.items() if is_used), None)


class _RobustBackend:
    """Replaces DeepSpeed's communication backend while DeepSpeed sums gradients."""

    def __init__(self, group: dist.ProcessGroup, reducer: BucketReducer) -> None:
        self._ranks = dist.get_process_group_ranks(group)
        self._reducer = reducer
        self._plain: Any = None
        self._factor = 1
        self._padded: Sequence[torch.Tensor] = ()
        self.elements = 0
        """The number of elements, without padding, that the rule has seen since this was reset."""
        self.buckets = 0
        """The number of reductions since the last forward pass or step() of the engine."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._plain, name)

    def intercept(self, owner: object, name: str, factor: int, *, is_padded: bool = False) -> None:
        """Replaces all sums in a method of `owner` by `factor` times the aggregate.

        With `is_padded`, the method's first argument lists the parameters that it reduce-scatters.
        """

        @around(owner, name)
        def robust(method: Any, *arguments: Any, **keywords: Any) -> Any:
            self._padded = arguments[0] if is_padded else ()
            self._factor = factor
            self._plain, comm.cdb = comm.cdb, self
            try:
                return method(*arguments, **keywords)
            finally:
                comm.cdb, self._padded = self._plain, ()

    def all_reduce(self, tensor: torch.Tensor, op: Any, group: Any, async_op: bool) -> None:
        self._check(op, group, async_op)
        wait = self._reducer.start(self._next_bucket(tensor.numel()), tensor, self._factor)
        wait()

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
        self._check(op, group, async_op)
        counts = list(map(_size, self._padded)) or [input_tensor.numel()]
        clear_padding(input_tensor, counts, len(self._ranks))
        name = self._next_bucket(sum(counts))
        wait = self._reducer.start(name, input_tensor, self._factor, output_tensor)
        wait()

    def _check(self, op: Any, group: Any, async_op: bool) -> None:
        among = dist.get_process_group_ranks(group or dist.group.WORLD)
        if op != comm.ReduceOp.SUM or async_op or among != self._ranks:
            raise Error(
                f"byzccl guards blocking sums over the ranks {self._ranks}, but DeepSpeed reduces "
                f"gradients with {op} and async_op={async_op} over the ranks {among}"
            )

    def _next_bucket(self, elements: int) -> str:
        """Counts a reduction, and returns the name of its bucket."""
        self.buckets += 1
        self.elements += elements
        return f"bucket {self.buckets - 1}"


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


class _Steps:
    """Runs the watch between steps, and refuses to apply gradients that no rule has seen.

    DeepSpeed's buckets do not say which parameters they hold. So whenever it has reduced all of
    them, the rule must have seen at least as many elements as the new gradients have.
    """

    def __init__(self, engine: Any, backend: _RobustBackend, reducer: BucketReducer) -> None:
        self._engine, self._backend, self._robust = engine, backend, reducer.robust
        optimizer = engine.optimizer
        # DeepSpeed's optimizers replace the entries of param_groups with float32 copies.
        names = ("bit16_groups", "bf16_groups", "fp16_groups")
        self._groups: list[list[torch.Tensor]] = next(
            (getattr(optimizer, name) for name in names if hasattr(optimizer, name)), []
        )
        is_zero = isinstance(optimizer, ZeROOptimizer)
        reduced = list(chain(*self._groups) if is_zero else engine.module.parameters())
        coverage.guard(engine, reduced, reducer.reductions)
        self._coverage = coverage.Coverage(
            [engine.module], "ZeRO reduces only those that its optimizer trained from the start"
        )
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
        _after(engine, "step", self._begin_step)
        before_each_pass(engine, self._begin_step)
        _after(engine, "buffered_allreduce_fallback", self._compare)
        if hasattr(optimizer, "independent_gradient_partition_epilogue"):
            _after(optimizer, "independent_gradient_partition_epilogue", self._compare)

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


# tests/released/check.py reads the released keywords from this source. Later ones need no line.
@shows(TrainingKeywords, unsupported=True)
def robustify(
    engine: Any,
    rule: RuleLike = DEFAULT_RULE,
    *,
    against: str | None = StepOptions.against,
    algorithm: str = CommunicatorOptions.algorithm,
    timeout: Timeout = CommunicatorOptions.timeout,
    integrity: str = CommunicatorOptions.integrity,
    audit_rate: float | None = CommunicatorOptions.audit_rate,
    sketch_seed: int | None = CommunicatorOptions.sketch_seed,
    planned: bool = CommunicatorOptions.planned,
    fused: str = CommunicatorOptions.fused,
    weights: float | None = StepOptions.weights,
    participating: bool = StepOptions.participating,
    weight_cap: float = StepOptions.weight_cap,
    enforce: bool = StepOptions.enforce,
    **unsupported: object,
) -> fsdp.Robust:
    """Replaces the mean of a DeepSpeed engine's gradients by the robust aggregate of `rule`.

        engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
        robust = robustify(engine, against="faults")

    Call it once, on every rank, before the first backward pass. Each data-parallel rank is one
    vote, and the rule selects separately in each of DeepSpeed's buckets. byzccl.options describes
    the keywords. The result is the same kind of object as under FSDP, with reports that are named
    "bucket 0", "bucket 1" and so on.

    DeepSpeed waits for each result. Stages 2 and 3 reduce every micro-batch separately, and stage 3
    divides gradients by n first, so the radius of `clip` is n times larger there.

    Naming the backend "byzccl" protects nothing, because DeepSpeed creates groups of its own. A
    robust group that is passed through `mpu` works, but gives no reports.

    Raises InvalidArgument for

    - another version of DeepSpeed than 0.20, or an engine that is robust already
    - quantized ZeRO++, ZenFlow, DeepCompile, mixtures of experts and sparse gradients
    - tensor, pipeline and sequence parallelism
    - a rule or an option that byzccl.fsdp.robustify rejects

    `engine.step()` raises Error if some gradients of that step have bypassed the rule. It logs a
    warning that names trainable parameters that DeepSpeed does not reduce.
    """
    named = {k: v for k, v in dict(locals()).items() if k in TrainingKeywords.__annotations__}
    arguments = setting.arguments_of(rule, TrainingKeywords, named | unsupported, "DeepSpeed")
    if not isinstance(engine, deepspeed.DeepSpeedEngine):
        raise WrongType(f"engine must be a DeepSpeedEngine, got {type_name(engine)}")
    if not deepspeed.__version__.startswith(_VERSION):
        raise InvalidArgument(
            f"byzccl knows where DeepSpeed {_VERSION}x sums gradients, but this is DeepSpeed "
            f"{deepspeed.__version__}"
        )
    require(engine, "_take_model_step allreduce_bucket buffered_allreduce_fallback", "deepspeed")
    if "allreduce_bucket" in vars(engine):
        raise InvalidArgument("the gradients of this engine are reduced by a rule already")
    if mode := _unsupported_mode(engine):
        raise InvalidArgument(f"byzccl does not support DeepSpeed's {mode}")

    group = engine.seq_data_parallel_group
    reducer = connect(group, engine.device, arguments)
    is_zero = isinstance(engine.optimizer, ZeROOptimizer)
    stepped = partial(_stepped, weakref.ref(engine))
    describe(reducer.robust, engine.module, stepped, has_shards=is_zero)
    backend = _RobustBackend(group, reducer)
    # The aggregate is a mean already. Without DeepSpeed's division, nothing has to scale it.
    factor = 1 if engine.gradient_average else group.size()
    engine.gradient_average = False
    backend.intercept(engine, "allreduce_bucket", factor)
    optimizer = engine.optimizer
    if isinstance(optimizer, DeepSpeedZeroOptimizer):
        optimizer.gradient_average = False
        backend.intercept(optimizer, "allreduce_bucket", factor)
        if optimizer.cpu_offload:
            _copy_results_back(optimizer)
        backend.intercept(optimizer, "gradient_reduction_w_predivide", factor)
    elif isinstance(optimizer, DeepSpeedZeroOptimizer_Stage3):
        private = "_DeepSpeedZeroOptimizer_Stage3__"
        backend.intercept(optimizer, private + "avg_scatter_contiguous_grads", group.size())
        backend.intercept(optimizer, private + "avg_scatter_grads", group.size(), is_padded=True)
    _Steps(engine, backend, reducer)
    return reducer.robust
