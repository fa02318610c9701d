# SPDX-License-Identifier: MIT
"""The reduce-scatters that FSDP2 calls in place of its own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeAlias

import torch
import torch.distributed as dist
from torch.distributed import ReduceOp

from byzccl._torch.fsdp_groups import ParameterGroup, ReduceScatter
from byzccl.communicator import Communicator
from byzccl.errors import InvalidArgument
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
        self._reduce(output_tensor, input_tensor, group.rank(), _factor(op, self._selections.n))

    def _reduce(self, shard: torch.Tensor, whole: torch.Tensor, rank: int, factor: float) -> None:
        # FSDP frees the input behind an event on this stream, so that the next layer reuses it.
        # After record_stream() each layer that the host is ahead would take a new one.
        wait = self._selections.start(
            self._name, self._communicator, whole, factor, shard,
            index=self._index, records_stream=False, discards_input=True,
        )  # fmt: skip
        wait()


class SplitReduceScatter(RobustReduceScatter):
    """The reduce-scatter under tensor parallelism. Each tensor-parallel group is one vote."""

    def __init__(
        self,
        group: ParameterGroup,
        communicator: Communicator,
        selections: Selections,
        split: TensorParallel,
    ) -> None:
        super().__init__(group.name, communicator, selections)
        self._group = group
        self._split = split

    def _reduce(self, shard: torch.Tensor, whole: torch.Tensor, rank: int, factor: float) -> None:
        packing = self._split.packings[self._group]
        packed = packing.pack(whole, self._selections.n)
        # Vectors in parts have only an all-reduce, of whose result this rank keeps its shard.
        wait = self._selections.start(self._name, self._communicator, packed)
        if wait():
            packing.unpack(packed[rank], shard)
            shard.mul_(factor)
        else:
            shard.fill_(torch.nan)
