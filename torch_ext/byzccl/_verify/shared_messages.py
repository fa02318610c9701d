# SPDX-License-Identifier: MIT
"""Compares the messages and collectives between the groups of different robustified models.

A group's check sees only some ranks of such a call, so the rank that merges it shares their records
through the job's store. In each group, one rank compares what all have shared, and all judge its
results.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

from byzccl import _C
from byzccl._health.findings import Finding, Missed, NotCovered, Notice, Revoked, WrongCollective

_SLOTS = 8
"""A group overwrites so many keys in turn, because removing one could block its reader."""
_UNDECIDED = "messages between the groups differ, and those of the step before were not recorded"

Shared: TypeAlias = Sequence[tuple[int, str]]
"""The steps of a group's latest periodic checks, each with its key in the store."""


class WrongCall(NamedTuple):
    """A _C.WrongCollective that can travel as JSON."""

    step: int
    name: str
    reason: str
    job_ranks: Sequence[int]
    group: str
    dtype: str
    elements: int
    recurs: bool
    sender: int | None


def wrong_collective(call: _C.WrongCollective | WrongCall) -> WrongCollective:
    code = "wrong-collective-again" if call.recurs else "wrong-collective"
    fields = {x: getattr(call, x) for x in ("group", "dtype", "elements", "recurs", "sender")}
    notice = Notice(code, call.step, {"reason": call.reason}, fields)
    return WrongCollective(
        call.step, call.name, call.reason, notice, call.job_ranks, stops=call.recurs
    )


class _Comparison(NamedTuple):
    step: int
    keys: Sequence[str] = ()
    verified: Mapping[str, int] = {}
    unverified: Mapping[str, int] = {}
    excused: int = 0
    """The unverified calls that are no sums, or not finite."""
    covers_all_links: bool = False
    is_undecided: bool = False
    wrong: Sequence[Any] | None = None
    """The fields of a WrongCall."""


class SharedMessages:
    def __init__(self, store: _C.TimedStore, first_rank: int, every: int) -> None:
        self._store, self._first_rank, self._every = store, first_rank, every
        self.shared = deque[tuple[int, str]](maxlen=_SLOTS // 2)
        self.verified = Counter[str]()
        """The calls of all groups so far."""
        self.wrong_steps: set[int] = set()
        self._compared: Mapping[int, _Comparison] = {}
        self._judged: Mapping[int, _Comparison] = {}
        self._was_undecided = False

    def share(self, step: int, ends: bytes) -> str:
        """Returns the key, which all ranks of the group must add to `shared`. Raises Error."""
        self._store.put(key := f"messages/{self._first_rank}/{step // self._every % _SLOTS}", ends)
        self._store.has([key])  # A TCPStore does not acknowledge a put.
        return key

    def restart(self) -> None:
        self.shared.clear()
        self._compared = self._judged = {}

    def compare(self, others: Sequence[Shared]) -> list[_Comparison]:
        """Includes earlier results, because the group may have missed them. Raises Error."""
        keys = defaultdict[int, list[str]](list)
        for step, key in sorted((step, key) for x in (self.shared, *others) for step, key in x):
            keys[step].append(key)
        self._compared = {step: self._compare(step, several) for step, several in keys.items()}
        return list(self._compared.values())

    def _compare(self, step: int, keys: list[str]) -> _Comparison:
        if (known := self._compared.get(step)) and set(keys) <= set(known.keys):
            return known
        ends = b"".join(self._store.get(key) or b"" for key in keys)
        verified, unverified, excused, covers_links, is_undecided, wrong = _C.judge_shared_messages(
            ends
        )
        fields = None if wrong is None else [getattr(wrong, name) for name in WrongCall._fields]
        return _Comparison(
            step, keys, verified, unverified, excused, covers_links, is_undecided, fields
        )

    def judge(self, compared: Sequence[Sequence[Any]]) -> Iterator[Finding]:
        """Takes the result of compare(), on every rank."""
        results = [_Comparison(*each) for each in compared]
        judged, self._judged = self._judged, {each.step: each for each in results}
        for newest in results[-1:]:
            what = "" if newest.covers_all_links else "some messages to and from other groups"
            yield NotCovered(what, key="messages")
            missing = (x for k, x in newest.unverified.items() if not k.startswith("send:"))
            what = "some collectives with other groups" if sum(missing) > newest.excused else ""
            yield NotCovered(what, key="collectives")
        for each in results:
            step, before = each.step, judged.get(each.step, _Comparison(each.step))
            self.verified += Counter(each.verified) - Counter(before.verified)
            if each.wrong is not None and step not in self.wrong_steps:
                call = WrongCall(*each.wrong)._replace(step=step, recurs=bool(self.wrong_steps))
                self.wrong_steps.add(step)
                yield Revoked(step)
                yield wrong_collective(call)
            elif each.is_undecided and not before.is_undecided:
                yield Revoked(step)
                if self._was_undecided:  # No first check has the step before it.
                    yield Missed(step, _UNDECIDED, "messages")
                self._was_undecided = True
