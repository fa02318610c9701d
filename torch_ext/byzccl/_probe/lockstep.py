# SPDX-License-Identifier: MIT
"""Keeps a rank that fails in a probe from leaving the others in one of the model's collectives.

FSDP, tensor parallelism, SyncBatchNorm and contrastive losses communicate inside a pass. Before
each such collective, and at the end of the pass, the ranks compare what they are about to do. If
that differs, all of them abandon the pass, so every collective that has begun has begun on all.
"""

from __future__ import annotations

import threading
import weakref
import zlib
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist

from byzccl._probe.peers import Impossible, Peers
from byzccl._training.backward_pass import is_in_backward

_END, _OUTSIDE = -1, -2


class Abandoned(Exception):
    """Another rank has left the pass."""


@cache
def _collectives() -> dict[str, Any]:
    """Returns the operators through which every call of a process group is dispatched."""
    names = torch._C._dispatch_get_all_op_names()
    found = [name.removeprefix("c10d::") for name in names if name.startswith("c10d::")]
    return {name: getattr(torch.ops.c10d, name).default for name in found if "." not in name}


class Lockstep:
    """Guards the collectives of one pass."""

    def __init__(self, peers: Peers, global_ranks: Collection[int]) -> None:
        self._peers = peers
        self._members = frozenset(global_ranks)
        self._thread = threading.get_ident()
        self._left: Exception | None = None
        self.communicates = False
        """Whether the pass has run a collective."""

    @contextmanager
    def guarding(self) -> Iterator[None]:
        # torch keeps an operator's last kernel for good, which must not keep the connections open.
        call = partial(Lockstep._call, weakref.proxy(self))
        try:
            with torch.library._scoped_library("c10d", "IMPL") as library:
                for name, operator in _collectives().items():
                    kernel = partial(call, zlib.crc32(name.encode()), operator)
                    library.impl(name, kernel, "BackendSelect", with_keyset=True)
                yield
        except Exception:
            self._end()
            raise
        self._end()

    def _end(self) -> None:
        if self._left is None:
            self._peers.agree(_END)
        elif isinstance(self._left, Impossible):  # The model may have caught it.
            raise self._left

    def _call(self, number: int, operator: Any, keys: Any, /, *args: Any, **kwargs: Any) -> Any:
        # Another thread may be writing a checkpoint. Autograd has threads of its own for GPUs.
        if threading.get_ident() == self._thread or is_in_backward():
            group = next(arg for arg in args if isinstance(arg, torch.ScriptObject))
            self._check(number, dist.get_process_group_ranks(dist.ProcessGroup.unbox(group)))
        return operator.redispatch(keys.remove(torch._C.DispatchKey.BackendSelect), *args, **kwargs)

    def _check(self, number: int, ranks: Collection[int]) -> None:
        is_outside = not self._members.issuperset(ranks)
        if self._left is None:
            if not self._peers.agree(_OUTSIDE if is_outside else number):
                self._left = Abandoned()
            elif is_outside:
                self._left = Impossible(
                    "the model communicates with ranks that robustify does not cover"
                )
        if self._left is not None:
            raise self._left
        self.communicates = True
