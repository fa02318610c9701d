# SPDX-License-Identifier: MIT
"""Puts a function between the operators of torch's collectives and their backends."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves, tree_map

from byzccl._torch.requirements import require

OPERATORS = {
    "all_reduce": "allreduce_ allreduce_coalesced_",
    "reduce_scatter": "reduce_scatter_ _reduce_scatter_base_ reduce_scatter_tensor_coalesced_",
    "all_gather": "allgather_ _allgather_base_ allgather_coalesced_ "
    "allgather_into_tensor_coalesced_",
    "broadcast": "broadcast_",
    "all_to_all": "alltoall_ alltoall_base_",
    "send": "send",
}
"""The operators of each collective. The functional collectives call them too."""

Alter = Callable[[list[torch.Tensor]], None]


@contextmanager
def unobserved() -> Iterator[None]:
    """Hides this thread's operators from the verifier and from autograd."""
    torch._C._autograd._enable_record_function(False)
    try:
        with torch.no_grad():
            yield
    finally:
        torch._C._autograd._enable_record_function(True)


@dataclass
class CollectiveCall:
    """A call that has not reached its backend. Exactly one of the run methods must continue it."""

    collective: str
    _args: list[Any]
    _proceed: Callable[..., Any]

    @property
    def _input_index(self) -> int:
        return 0 if self.collective in ("all_reduce", "broadcast", "send") else 1

    @property
    def inputs(self) -> list[torch.Tensor]:
        return tree_leaves(self._args[self._input_index])

    @property
    def group(self) -> dist.ProcessGroup:
        return dist.ProcessGroup.unbox(self._args[self._input_index + 1])

    @property
    def ranks(self) -> list[int]:
        """The global ranks of the group, or that of a send's receiver."""
        ranks = dist.get_process_group_ranks(self.group)
        return [ranks[self._args[2]]] if self.collective == "send" else ranks

    def run(self) -> Any:
        return self._proceed(*self._args)

    def run_with_altered_inputs(self, alter: Alter) -> Any:
        """The caller's inputs change only if the collective works in place."""
        with unobserved():
            if (index := self._input_index) == 1 or self.collective == "send":
                self._args[index] = tree_map(torch.clone, self._args[index])
            alter(self.inputs)
        return self.run()

    def run_with_altered_results(self, alter: Alter) -> Any:
        """Waits for the call, even if it is asynchronous."""
        outputs = self._args[0]
        if self.collective == "reduce_scatter":  # Gloo writes this output again in every wait().
            with unobserved():
                self._args[0] = tree_map(torch.empty_like, outputs)
        returned = self.run()
        work = returned[1] if isinstance(returned, tuple) else returned
        with unobserved():
            # NCCL has no work for a synchronous call, which runs on the current stream.
            if work is not None and (pending := dist.Work.unbox(work)) is not None:
                pending.wait()
            alter(results := tree_leaves(self._args[0]))
            for output, result in zip(tree_leaves(outputs), results, strict=True):
                if output is not result:
                    output.data.copy_(result)
        return (outputs, work) if isinstance(returned, tuple) else work


@contextmanager
def around_collectives(
    collectives: Collection[str], run: Callable[[CollectiveCall], Any]
) -> Iterator[None]:
    """Hands these collectives of all threads to `run`, after the dispatcher's observers."""
    require(torch, "_C._autograd._enable_record_function library._scoped_library")

    def kernel(collective: str, operator: Any, keys: Any, /, *args: Any) -> Any:
        below = keys.remove(torch._C.DispatchKey.BackendSelect)
        return run(CollectiveCall(collective, list(args), partial(operator.redispatch, below)))

    with torch.library._scoped_library("c10d", "IMPL") as library:
        for collective in collectives:
            for name in OPERATORS[collective].split():
                bound = partial(kernel, collective, getattr(torch.ops.c10d, name).default)
                library.impl(name, bound, "BackendSelect", with_keyset=True)
        yield
