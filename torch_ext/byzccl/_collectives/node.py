# SPDX-License-Identifier: MIT
"""Asynchronous messaging: ranks publish vectors at any time, and collect the first q of a step."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import cached_property
from typing import NoReturn

import torch
import torch.distributed as dist

from byzccl import _C
from byzccl._base.arguments import group_of, integer_of, tensor_of, type_name
from byzccl._base.operands import contiguous
from byzccl._base.timeouts import LONGEST, Timeout, in_seconds, resolve
from byzccl._collectives import jobs
from byzccl._collectives.lifetime import check_process, close_at_exit
from byzccl._torch.c10d import store_host_of, store_of
from byzccl.errors import Error, InvalidArgument


@dataclass(frozen=True)
class Collected:
    """The vectors of a quorum, in rank order."""

    ranks: tuple[int, ...]
    vectors: tuple[torch.Tensor, ...]
    """[count] each, not copied. This rank's vector is the tensor that was passed as `own`."""

    @cached_property
    def rows(self) -> torch.Tensor:
        """[q, count]: a copy, made when you first read it."""
        return torch.stack(self.vectors)


def _ranks_of(value: Sequence[int], name: str) -> list[int]:
    try:
        values = list(value)
    except TypeError:
        raise InvalidArgument(f"{name} must be ranks, got {type_name(value)}") from None
    return [integer_of(rank, name, 32) for rank in values]


class Node:
    """Asynchronous messages over a process group of torch.distributed, with any backend.

    Ranks send each other vectors of `count` elements of one dtype, tagged with a kind and a step.
    publish() never waits for a receiver; collect() waits for the first q vectors of a step. A rank
    that is dead, stopped, slow or malicious costs the others only its vote
    (docs/guide/lab.md#bad-ranks).

    A node has its own Gloo backend, and sends from host memory. All ranks of the group must create
    their nodes in the same order and with the same arguments. Threads may share a node.
    """

    def __init__(
        self,
        group: dist.ProcessGroup | None = None,
        *,
        count: int,
        dtype: torch.dtype = torch.float32,
        timeout: Timeout = None,
        kinds: int = 8,
        kept: int = 4,
        unsent: int = 2,
    ) -> None:
        """Connects to the other ranks of the group. This is a collective operation.

        Raises InvalidArgument for a bad argument, and TransportError if a rank does not connect.

        Args:
            group: None for the default group; the caller must be a member.
            count: the number of elements in every vector, at least 0.
            dtype: float32, float16, bfloat16 or float64.
            timeout: the timeout of the rendezvous, and the default for collect() and flush(): a
                timedelta or seconds, at least 1 ms. Longer values are capped at 24.8 days. None
                means the group's timeout.
            kinds: the number of message kinds, 1 to 64; they are numbered 0 to kinds - 1.
            kept: how many received vectors are buffered for each kind and sender, 1 to 1024.
            unsent: how many outgoing vectors are queued for each kind and receiver, 1 to 1024. When
                the queue is full, a new vector replaces the oldest.
        """
        group = group_of(group)
        count = integer_of(count, "count")
        if not isinstance(dtype, torch.dtype):
            raise InvalidArgument(f"dtype must be a torch.dtype, got {type_name(dtype)}")
        kinds = integer_of(kinds, "kinds", 32)
        kept = integer_of(kept, "kept", 32)
        unsent = integer_of(unsent, "unsent", 32)
        self._timeout = resolve(timeout, group)
        timeout_ms = self._timeout // timedelta(milliseconds=1)
        prefix = f"byzccl/node/{group.group_name}"
        store = _C.next_store(group, store_of(group), prefix)
        self.rank = dist.get_rank(group)
        self.size = dist.get_world_size(group)
        self.count = count
        self.dtype = dtype
        job_ranks = jobs.ranks_in_job(dist.get_process_group_ranks(group))
        met, store = _C.meet(
            store,
            self.rank,
            self.size,
            timeout_ms,
            torch.device("cpu"),
            "node",
            store_host_of(group),
            job_ranks=job_ranks,
        )
        self._core: _C.Node | None = _C.Node(
            met, store, count, dtype, kinds, kept, unsent, job_ranks
        )
        self._maker = os.getpid()
        close_at_exit(self)

    def publish(
        self,
        kind: int,
        step: int,
        tensor: torch.Tensor,
        to: Sequence[int],
        *,
        copy: bool = True,
    ) -> None:
        """Copies `tensor` and returns. Each rank in `to` receives it once it has buffer space.

        `tensor` is on the CPU, dense, of the node's dtype, with `count` elements in any shape. For
        each kind and receiver, steps must increase from call to call. If `unsent` vectors are still
        queued, this one replaces the oldest. Ranks that are gone are skipped.

        With copy=False the node keeps the tensor itself until it has been sent, which saves the
        time and the memory of a copy. Then write to it or resize it only after a flush() that
        returned True, because earlier writes may be sent. A non-contiguous tensor is copied anyway.

        Raises InvalidArgument for a bad argument; nothing is sent then.
        """
        core = self._open()
        source = tensor_of(tensor, "tensor").detach()
        core.publish(
            integer_of(kind, "kind", 32),
            integer_of(step, "step"),
            contiguous(source),
            _ranks_of(to, "to"),
            copy,
        )

    def collect(
        self,
        kind: int,
        step: int,
        q: int,
        timeout: Timeout = None,
        sources: Sequence[int] | None = None,
        own: torch.Tensor | None = None,
    ) -> Collected:
        """Returns the first q vectors of a kind and step, from distinct `sources`, in rank order.

        Collect the steps of each source and kind in increasing order: vectors of earlier steps are
        dropped and counted as late, and so are further vectors of a step whose quorum is complete.

        Raises QuorumError when the timeout expires, as soon as q vectors can no longer arrive, or
        once a quorum has reached a later step without this rank. Signal handlers run promptly
        during the wait; if one raises, the call ends and no vector is lost.

        Args:
            timeout: seconds or a timedelta, at least 0. None means the node's timeout.
            sources: None for all other ranks. This rank may be among them if `own` is given.
            own: this rank's vector, which is then one of the q. It is not copied.
        """
        core = self._open()
        mine = None if own is None else contiguous(tensor_of(own, "own").detach())
        ranks = [] if sources is None else _ranks_of(sources, "sources")
        if sources is not None and not ranks:
            raise InvalidArgument("sources must be at least one rank, got none")
        kind, step, q = (
            integer_of(kind, "kind", 32),
            integer_of(step, "step"),
            integer_of(q, "q", 32),
        )
        found, vectors = core.collect(kind, step, q, ranks, self._milliseconds(timeout), mine)
        return Collected(tuple(found), tuple(vectors))

    def flush(self, timeout: Timeout = None) -> bool:
        """Waits until everything published has arrived at all ranks that are not gone.

        Returns whether that happened within `timeout`; None means the node's timeout. close() drops
        unsent vectors.
        """
        return self._open().flush(self._milliseconds(timeout))

    def late(self) -> tuple[int, ...]:
        """Returns for each rank how many vectors were dropped as older than collect()'s step."""
        return tuple(late for _, _, late, _ in self._open().accounts())

    def replayed(self) -> tuple[int, ...]:
        """Returns for each rank how many vectors were dropped as their step did not increase."""
        return tuple(replayed for _, _, _, replayed in self._open().accounts())

    def gone(self) -> dict[int, str]:
        """Returns the ranks that closed the connection or were disconnected, with the reasons."""
        accounts = enumerate(self._open().accounts())
        return {rank: why for rank, (gone, why, _, _) in accounts if gone}

    @property
    def bytes_sent(self) -> int:
        """Bytes of headers and vectors sent so far."""
        return self._open().bytes_sent

    @property
    def bytes_received(self) -> int:
        """Bytes of headers and vectors received so far."""
        return self._open().bytes_received

    def close(self) -> None:
        """Closes the node at once; waiting calls raise Error. Closing it again does nothing.

        Unsent vectors are dropped, so call flush() first.
        """
        core, self._core = self._core, None
        if core is not None and os.getpid() == self._maker:
            core.close()

    def __enter__(self) -> Node:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __reduce__(self) -> NoReturn:
        raise Error("a node cannot be copied or pickled: make one in each process")

    def _milliseconds(self, timeout: Timeout) -> int:
        seconds = in_seconds(self._timeout if timeout is None else timeout)
        assert seconds is not None
        if math.isnan(seconds) or seconds < 0:
            raise InvalidArgument(f"timeout must not be negative, got {seconds:g} s")
        return math.ceil(min(seconds, LONGEST.total_seconds()) * 1000)

    def _open(self) -> _C.Node:
        check_process(self._maker)
        if self._core is None:
            raise Error("the node is closed")
        return self._core
