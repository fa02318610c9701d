# SPDX-License-Identifier: MIT
"""The reduce-scatters that FSDP2 calls in place of its own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeAlias

import torch
import torch.distributed as dist
from torch.distributed import ReduceOp
from torch.distributed.fsdp._fully_shard._fsdp_api import ReduceScatter

from byzccl.communicator import Communicator
from byzccl.errors import InvalidArgument
from byzccl.fsdp._groups import ParameterGroup
from byzccl.fsdp._selections import Selections
from byzccl.fsdp._tensor_parallel import TensorParallel
from byzccl.pending import Pending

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
        """Returns when the result is ready, on a GPU in the order of the current stream."""
        selections = self._selections
        selections.begin(input_tensor)

        def start(rule: str) -> Pending:
            ballot = selections.ballot(self._index)
            return self._communicator._reduce_scatter(output_tensor, input_tensor, rule, ballot)

        def measure(rule: str) -> Pending:
            unused = torch.empty_like(output_tensor)
            return self._communicator.reduce_scatter(unused, input_tensor, rule)

        # FSDP frees the input behind an event on this stream, so that the next layer reuses it.
        # After record_stream() each layer that the host is ahead would take a new one.
        if selections.select(self._name, start, measure, records_stream=False):
            output_tensor.mul_(_factor(op, selections.n))
        else:
            output_tensor.fill_(torch.nan)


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

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        op: _ReduceOp,
        async_op: bool = False,
    ) -> None:
        selections, packing = self._selections, self._split.packings[self._group]
        selections.begin(input_tensor)
        packed = packing.pack(input_tensor, selections.n)

        # Vectors in parts have only an all-reduce, of whose result this rank keeps its shard.
        def start(rule: str) -> Pending:
            return self._communicator._all_reduce(packed, rule, None, selections.ballot())

        def measure(rule: str) -> Pending:
            return self._communicator.all_reduce(packing.pack(input_tensor, selections.n), rule)

        if selections.select(self._name, start, measure):
            packing.unpack(packed[group.rank()], output_tensor)
            output_tensor.mul_(_factor(op, selections.n))
        else:
            output_tensor.fill_(torch.nan)
