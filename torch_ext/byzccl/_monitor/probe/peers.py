# SPDX-License-Identifier: MIT
"""The messages between the ranks of a probe.

They travel between the hosts, over a second set of the communicator's connections. So they need no
place in the order of the job's collectives, also in the middle of a backward pass, and their
failure leaves the reductions intact.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.distributed import PrefixStore

from byzccl import _C
from byzccl._base.input_limits import MIB
from byzccl._collectives import store_meeting
from byzccl._collectives.communicator import Communicator
from byzccl.errors import Error

_STORE_LIMIT_MS = 30_000
_MAX_JSON = 16 * MIB


class Impossible(Error):
    """No probe of this job can succeed any more. The message gives the reason."""


class Peers:
    """All methods but meet() must be called on all ranks, and raise Impossible if one is lost."""

    def __init__(self, communicator: Communicator) -> None:
        self.rank, self.size = communicator.rank, communicator.size
        self._communicator = communicator
        # A rank that waits for the store must be back before the others' reduction times out.
        limit = min(_STORE_LIMIT_MS, (communicator._timeout_ms + 1) // 2)
        self._store = _C.TimedStore(PrefixStore("probe", communicator.store), limit)
        # A rank is connected only to the members of its voter and to its counterparts.
        width = communicator.ranks_per_voter * communicator._options.parts
        voter, member = divmod(self.rank, width)
        self._members = range(voter * width, (voter + 1) * width)
        self._counterparts = range(member, self.size, width)
        self._connections: _C.Connections | None = None
        self._failure = ""
        communicator._dependents.add(self)

    def connect(self) -> _C.Connections:
        """Connects, unless that is done. Raises TransportError, as a new communicator does."""
        self._communicator._open()
        if self._connections is None:
            self._connections = self._communicator._connect_again("probe")
        return self._connections

    def meet(self, key: str, interrupts: list[Exception]) -> bool:
        """Returns whether all ranks are here, as store_meeting.meet() describes."""
        with self._closing_on_error("the store has failed"):
            has_met = store_meeting.meet(self._store, key, self.rank, range(self.size), interrupts)
            if has_met:
                self.agree(0)  # All ranks have read the answer.
                if self.rank == 0:
                    self._store.remove([key])
        return has_met

    def agree(self, number: int) -> bool:
        """Returns whether all ranks give the same number."""
        return bool((self.gather(torch.tensor(number, device="cpu")) == number).all())

    def gather(self, own: torch.Tensor) -> torch.Tensor:
        """Returns `own` [...] of all ranks, as [n, ...] on the CPU."""
        of_voter = self._gather_among(self._members, own)
        return self._gather_among(self._counterparts, of_voter).flatten(0, 1)

    def _gather_among(self, ranks: range, own: torch.Tensor) -> torch.Tensor:
        """Bruck's all-gather: each round doubles the rows that a rank has, starting at its own."""
        n, place = len(ranks), ranks.index(self.rank)
        table = torch.empty(n, *own.shape, dtype=own.dtype, device="cpu")
        table[0] = own.detach()
        for known in _powers_of_two(n):
            new = table[known : 2 * known]
            to, source = ranks[place - known], ranks[(place + known) % n]
            self._exchange({to: table[: len(new)]}, {source: new})
        return table.roll(place, 0)

    def gather_json(self, own: object) -> list[Any]:
        """Returns each rank's value, which consists of the types of JSON."""
        text = json.dumps(own).encode()
        size = max(self.gather_sizes(len(text), _MAX_JSON))
        table = self.gather(torch.frombuffer(bytearray(text.ljust(size)), dtype=torch.uint8))
        return [json.loads(bytes(row)) for row in table.tolist()]

    def gather_sizes(self, own: int, limit: int) -> list[int]:
        sizes: list[int] = self.gather(torch.tensor([own], device="cpu")).flatten().tolist()
        if not 0 <= min(sizes) <= max(sizes) <= limit:
            raise Impossible(f"a rank has announced a message of more than {limit:,} bytes")
        return sizes

    def broadcast(self, message: torch.Tensor, source: int) -> None:
        """Overwrites `message`, a contiguous tensor on the CPU, with that of `source`."""
        voter, member = divmod(source, len(self._members))
        if source in self._counterparts:
            self._broadcast_among(self._counterparts, message, voter)
        self._broadcast_among(self._members, message, member)

    def _broadcast_among(self, ranks: range, message: torch.Tensor, root: int) -> None:
        """Sends along a binomial tree from `ranks[root]`."""
        order = [*ranks[root:], *ranks[:root]]
        place = order.index(self.rank)
        for reached in _powers_of_two(len(order)):
            if place < min(reached, len(order) - reached):
                self._exchange({order[place + reached]: message}, {})
            elif reached <= place < 2 * reached:
                self._exchange({}, {order[place - reached]: message})

    def close(self, reason: str = "the communicator is closed") -> None:
        """Closes the connections, so that no other rank waits for this one."""
        self._connections, self._failure = None, self._failure or reason

    def _exchange(self, sends: dict[int, torch.Tensor], receives: dict[int, torch.Tensor]) -> None:
        with self._closing_on_error("the ranks cannot reach each other"):
            self.connect().exchange(sends, receives)

    @contextmanager
    def _closing_on_error(self, what: str) -> Iterator[None]:
        if self._failure:
            raise Impossible(self._failure)
        try:
            yield
        except Error as error:  # The next reduction names a rank that is lost.
            self.close(f"{what}: {error}")
            raise Impossible(self._failure) from None


def _powers_of_two(end: int) -> list[int]:
    return [2**exponent for exponent in range((end - 1).bit_length())]
