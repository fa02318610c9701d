# SPDX-License-Identifier: MIT
"""The machines of the ranks under byzccl.verify(), which they tell each other through the store."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import overload

from byzccl import _C
from byzccl._base.machine import Machine
from byzccl.errors import Error

_UNKNOWN = Machine.parse("")


class Machines(Sequence[Machine]):
    """It reads a machine when that is needed, so in a large job only a few ranks may iterate.

    A request that fails is repeated later, and no method raises Error.
    """

    def __init__(self, store: _C.TimedStore, rank: int, size: int, own: Machine) -> None:
        self._posts = _C.StoreGather(store, "machine", rank, size)
        self._size, self._known = size, {rank: own}
        self._unsent: Machine | None = own
        self._has_failed = False
        self.post()

    def post(self) -> None:
        """Posts this rank's machine, unless that has succeeded before."""
        if self._unsent is not None:
            with suppress(Error):
                self._posts.post(self._unsent.text)
                self._unsent = None

    def read_all(self, expected: Iterable[int] = ()) -> None:
        """It also counts as failed if one of the `expected` ranks has not posted."""
        self._has_failed |= not self._read(range(self._size))
        self._has_failed |= any(rank not in self._known for rank in expected)

    def recover(self, absent: Collection[int]) -> bool:
        """Repeats a read_all() that has failed. Returns True once, when only `absent` are left."""
        if not self._has_failed:
            return False
        self._read(present := set(range(self._size)).difference(absent))
        self._has_failed = not present.issubset(self._known)
        return not self._has_failed

    def _read(self, ranks: Iterable[int]) -> bool:
        unknown = [rank for rank in ranks if rank not in self._known]
        with suppress(Error):
            texts = zip(unknown, self._posts.read(unknown), strict=True)
            self._known.update({rank: Machine.parse(text) for rank, text in texts if text})
            return True
        return False

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[Machine]:
        return iter(self[:])

    @overload
    def __getitem__(self, index: int) -> Machine: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[Machine]: ...
    def __getitem__(self, index: int | slice) -> Machine | Sequence[Machine]:
        chosen = range(self._size)[index]
        ranks: Sequence[int] = [chosen] if isinstance(chosen, int) else chosen
        self._read(ranks)
        machines = [self._known.get(rank, _UNKNOWN) for rank in ranks]
        return machines[0] if isinstance(chosen, int) else machines
