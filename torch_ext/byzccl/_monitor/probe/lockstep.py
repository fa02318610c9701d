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
from functools import partial

import torch.distributed as dist

from byzccl._monitor.probe.peers import Impossible, Peers
from byzccl._torch.autograd import works_for
from byzccl._torch.c10d import before_collectives

_END, _OUTSIDE = -1, -2


class Abandoned(Exception):
    """Another rank has left the pass."""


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
            with before_collectives(call):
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

    def _call(self, name: str, group: dist.ProcessGroup) -> None:
        if works_for(self._thread):  # Another thread may be writing a checkpoint.
            self._check(zlib.crc32(name.encode()), dist.get_process_group_ranks(group))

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
