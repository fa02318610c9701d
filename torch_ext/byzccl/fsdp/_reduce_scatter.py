# SPDX-License-Identifier: MIT
"""The reduce-scatters that FSDP2 calls in place of its own."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, TypeAlias

import torch
import torch.distributed as dist
from torch.distributed import ReduceOp

from byzccl._collectives.communicator import Communicator
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.fsdp_groups import ParameterGroup, ReduceScatter
from byzccl.errors import InvalidArgument
from byzccl.fsdp._held_gradient import HeldGradient, why_not_hold
from byzccl.fsdp._non_finite import Isolation
from byzccl.fsdp._selections import Selections
from byzccl.fsdp._tensor_parallel import TensorParallel

_ReduceOp: TypeAlias = dist.ReduceOp | dist.ReduceOp.RedOpType


def _factor(op: _ReduceOp, n: int) -> float:
    """Returns the factor that scales the aggregate to what torch would compute with `op`."""
    if op == ReduceOp.AVG:
        return 1
    if op == ReduceOp.SUM:
        return n
    if op == ReduceOp.PREMUL_SUM:
        state: Any = op.__getstate__()
        return n * float(state[1])
    raise InvalidArgument(f"FSDP reduces gradients by a mean or a sum, got {op}")


class RobustReduceScatter(ReduceScatter):
    """FSDP calls this for one parameter group. The gradient of each rank is one vote."""

    def __init__(
        self, name: str, communicator: Communicator, selections: Selections, index: int = 0
    ) -> None:
        """`index` is that of the communicator among the model's."""
        self._index = index
        self._name = name
        self._communicator = communicator
        self._selections = selections

    def allocate(
        self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device
    ) -> torch.Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        op: _ReduceOp,
        async_op: bool = False,
    ) -> None:
        """Returns when the result is ready, on a GPU in the order of the current stream.

        `input_tensor` may be overwritten, because FSDP discards it.
        """
        self._selections.begin(input_tensor)
        self._start(output_tensor, input_tensor, group.rank(), op)()

    def _start(
        self, shard: torch.Tensor, whole: torch.Tensor, rank: int, op: _ReduceOp
    ) -> Callable[[], object]:
        """Returns the function that waits for the result."""
        return self._reduce(shard, whole, rank, op)

    def _reduce(
        self, shard: torch.Tensor, whole: torch.Tensor, rank: int, op: _ReduceOp
    ) -> Callable[[], object]:
        # FSDP frees the input behind an event on this stream, so that the next layer reuses it.
        # After record_stream() each layer that the host is ahead would take a new one.
        return self._selections.start(
            self._name, self._communicator, whole, _factor(op, self._selections.n), shard,
            index=self._index, records_stream=False, discards_input=True, in_series=True,
        )  # fmt: skip


def _runs_in_background(device: torch.device) -> bool:
    """On GPUs it cannot: NCCL needs one launch order on all ranks, with FSDP's all-gathers."""
    return device.type == "cpu"


class GroupReduceScatter(RobustReduceScatter):
    """Overlaps a reduction that needs the hosts with the backward pass of the next group.

    FSDP gets zeros, which the result replaces before the next reduction. On a GPU the exchange only
    starts then, when the next group's kernels are enqueued and keep the device busy.
    """

    def __init__(
        self,
        group: ParameterGroup,
        communicator: Communicator,
        selections: Selections,
        isolation: Isolation,
        index: int = 0,
    ) -> None:
        super().__init__(group.name, communicator, selections, index)
        self._group = group
        self._isolation = isolation
        self._held: HeldGradient | None = None
        self._narrow: torch.dtype | None = None
        if selections.waits_for_hosts:
            group.after_reduction(self._restore_earlier)
            if _runs_in_background(group.device):
                group.before_gather(self._finish_before_gather)

    def expect_gradients(self, narrow: torch.dtype | None) -> None:
        """Call it just before FSDP reduces the group, with Narrowing.dtype_of()."""
        self._narrow = narrow

    def allocate(
        self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device
    ) -> torch.Tensor:
        """FSDP allocates its input first, and only copies the gradients into one of float32."""
        narrow, self._narrow = self._narrow, None
        is_narrow = narrow is not None and dtype == torch.float32
        return torch.empty(*size, dtype=narrow if is_narrow else dtype, device=device)

    def _start(
        self, shard: torch.Tensor, whole: torch.Tensor, rank: int, op: _ReduceOp
    ) -> Callable[[], object]:
        shards = self._selections.n
        gradients = self._isolation.take(self._group, whole, shards)
        if gradients is None:
            return self._reduce(shard, whole, rank, op)
        aside = self._isolation.set_aside([(gradients, whole)], shards)
        wait = self._reduce(shard, whole, rank, op)

        def wait_and_restore() -> None:
            wait()
            self._isolation.restore(aside, gradients.split(shard))

        return wait_and_restore

    def _finish_before_gather(self) -> None:
        """On the CPU, an all-gather blocks this thread too, and would not name a lost rank."""
        if is_in_backward():
            self._selections.passes.finish_deferred()

    def _restore_earlier(self) -> None:
        """An exception in the next group must not lose what earlier passes have accumulated."""
        held, self._held = self._held, None
        if held is not None:
            held.complete()
            held.restore_earlier()

    def _is_ordinary(self, whole: torch.Tensor) -> bool:
        return not self._isolation.expects(self._group) and not whole.dtype.is_complex

    def _may_overlap(self, op: _ReduceOp) -> bool:
        group = self._group
        return self._selections.waits_for_hosts and not (
            why_not_hold(group)
            or group.all_reduce_hook is not None
            or (op == ReduceOp.SUM and group.divides_sums)
        )

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        op: _ReduceOp,
        async_op: bool = False,
    ) -> None:
        selections, index = self._selections, self._index
        ballot = selections.ordinary_ballot(index, input_tensor)
        if ballot is not None and self._is_ordinary(input_tensor):
            factor = _factor(op, selections.n)
            selections.scatter(
                self._name, self._communicator, input_tensor, factor, output_tensor, index, ballot
            )
            return
        selections.begin(input_tensor)
        if not self._may_overlap(op):
            self._start(output_tensor, input_tensor, group.rank(), op)()
            return
        shard = torch.empty_like(output_tensor)  # FSDP reads its output in the meantime.
        held = self._held = HeldGradient(self._group, output_tensor.zero_(), None)
        start = partial(self._start, shard, input_tensor, group.rank(), op)
        started = start() if _runs_in_background(shard.device) else None
        # FSDP's stream for reductions does not wait for the next group's kernels before finish().
        stream = torch.cuda.current_stream(shard.device) if shard.is_cuda else None

        def finish() -> None:
            with torch.no_grad(), nullcontext() if stream is None else torch.cuda.stream(stream):
                wait = started or start()
                wait()
                held.buffer.copy_(shard)
                held.land()
                held.add_to_earlier()
            if stream is not None:  # This stream reuses the input, and reads the gradients.
                torch.cuda.current_stream(shard.device).wait_stream(stream)

        selections.passes.defer(finish)


class SplitReduceScatter(GroupReduceScatter):
    """The reduce-scatter under tensor parallelism. Each tensor-parallel group is one vote."""

    def __init__(
        self,
        group: ParameterGroup,
        communicator: Communicator,
        selections: Selections,
        isolation: Isolation,
        split: TensorParallel,
    ) -> None:
        super().__init__(group, communicator, selections, isolation)
        self._split = split

    def _is_ordinary(self, whole: torch.Tensor) -> bool:
        return False

    def _reduce(
        self, shard: torch.Tensor, whole: torch.Tensor, rank: int, op: _ReduceOp
    ) -> Callable[[], object]:
        factor = _factor(op, self._selections.n)
        packing = self._split.packings[self._group]
        packed = packing.pack(whole, self._selections.n)
        # Vectors in parts have only an all-reduce, of whose result this rank keeps its shard.
        wait = self._selections.start(self._name, self._communicator, packed, in_series=True)

        def wait_and_unpack() -> None:
            if wait():
                packing.unpack(packed[rank], shard)
                shard.mul_(factor)
            else:
                shard.fill_(torch.nan)

        return wait_and_unpack
