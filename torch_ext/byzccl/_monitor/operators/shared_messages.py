# SPDX-License-Identifier: MIT
"""Compares the messages and collectives between the groups of different robustified models.

A group's check sees only some ranks of such a call, so the rank that merges it shares their digests
through the job's store. In each group, one rank compares what all have shared, and all judge its
results. Where the ends of a link differ, it reads the details of those two ranks.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, TypeAlias

from byzccl import _C
from byzccl._base.ranks import Ranks
from byzccl._monitor.advice import Moment
from byzccl._monitor.findings import Finding, Missed, NotCovered, Revoked
from byzccl.errors import Error

_CHECKS = 4
"""So many of a group's latest checks are compared."""
_SLOTS, _EXTRA_STEPS = 2 * _CHECKS, 64
"""A group overwrites its keys in turn, because removing one could block its reader. It has further
keys for the checks of so many steps, which a large group may merge before it posts again."""
_UNDECIDED = "messages between the groups differ, and some of their records are missing"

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
    improbable: str = ""
    """It describes a sum that has exceeded only the statistical limit for rounding."""
    lacks_details: bool = False
    asked: Sequence[int] = ()
    """The ranks of this group whose details it lacks."""


class SharedMessages:
    def __init__(self, store: _C.TimedStore, first_rank: int, every: int) -> None:
        self._store, self._first_rank, self._every = store, first_rank, every
        self.shared = deque[tuple[int, str]](maxlen=_CHECKS)
        self.verified = Counter[str]()
        """The calls of all groups so far."""
        self.wrong_steps: set[int] = set()
        self._compared: Mapping[int, _Comparison] = {}
        self._judged: Mapping[int, _Comparison] = {}
        self._was_undecided = False
        self._job_ranks: Sequence[int] = ()
        self._job_rank = -1
        self._written: dict[str, _C.StoreGather] = {}
        self._unposted = deque[tuple[int, bytes]](maxlen=_CHECKS)
        self._asked_in: set[int] = set()
        """The first steps whose details this rank was asked for."""
        self._cleans = deque[Moment](maxlen=_SLOTS)

    def _slot(self, step: int) -> int:
        return step // self._every % (_SLOTS + _EXTRA_STEPS // self._every)

    def _write(self, key: str, value: bytes) -> None:
        if key not in self._written:
            self._written[key] = _C.StoreGather(self._store, key, 0, 1)
        self._written[key].post(b64encode(value).decode())

    def _read(self, key: str) -> bytes:
        return b64decode(_C.StoreGather(self._store, key, 0, 1).read([0])[0] or "")

    def _key_of_details(self, step: int, job_rank: int) -> str:
        return f"messages/details/{job_rank}/{self._slot(step)}"

    def share(self, step: int, digests: bytes) -> str:
        """Returns the key, which all ranks of the group must add(). Raises Error."""
        self._write(key := f"messages/{self._first_rank}/{self._slot(step)}", digests)
        return key

    def add(self, step: int, key: str, details: bytes, ranks: Ranks) -> None:
        """Takes a check that the group has shared, and this rank's records of its messages."""
        self.shared.append((step, key))
        self._job_ranks, self._job_rank = ranks.job_ranks, ranks.job_ranks[ranks.own]
        self._unposted.append((step, details))
        # A link that lags by many messages needs the details of every check.
        if len(ranks.job_ranks) <= _C.MOST_WAITING_RANKS or len(self._asked_in) > 1:
            self._post_details()

    def _post_details(self) -> None:
        with suppress(Error):  # The next reading asks again.
            while self._unposted:
                step, details = self._unposted[0]
                self._write(self._key_of_details(step, self._job_rank), details)
                self._unposted.popleft()

    def restart(self) -> None:
        self.shared.clear()
        self._unposted.clear()
        self._cleans.clear()
        self._compared = self._judged = {}

    def compare(self, others: Sequence[Shared]) -> list[_Comparison]:
        """Includes earlier results, because the group may have missed them. Raises Error."""
        keys = defaultdict[int, set[str]](set)
        for step, key in (each for several in (self.shared, *others) for each in several):
            keys[step].add(key)
        for step, known in self._compared.items():
            judged = self._judged.get(step)
            if known.lacks_details or judged is None or judged.lacks_details:
                keys[step].update(known.keys)
        self._compared = {step: self._compare(step, sorted(keys[step])) for step in sorted(keys)}
        return list(self._compared.values())

    def _compare(self, step: int, keys: list[str]) -> _Comparison:
        known = self._compared.get(step)
        if known and known.lacks_details:
            if len(self.shared) == self.shared.maxlen and step < self.shared[0][0]:
                return known._replace(is_undecided=True, lacks_details=False)
        elif known and set(keys) <= set(known.keys):
            return known
        found = _C.judge_shared_messages(
            b"".join(map(self._read, keys)), lambda k: self._read(self._key_of_details(step, k))
        )
        wrong, improbable, missing = found[5:]
        fields = None if wrong is None else [getattr(wrong, name) for name in WrongCall._fields]
        reason = "" if improbable is None else improbable.reason
        asked = sorted(missing.intersection(self._job_ranks))
        return _Comparison(step, keys, *found[:5], fields, reason, bool(missing), asked)

    def are_judged(self) -> bool:
        """Returns whether the latest check that this group has shared was compared."""
        last = self._judged.get(self.shared[-1][0]) if self.shared else _Comparison(0)
        return last is not None and not last.lacks_details

    def compared_until(self, clean: Moment | None) -> Moment | None:
        """Returns the group's `clean` step, or an earlier one while compare() lacks details."""
        if clean is None:
            return None
        if clean not in self._cleans:
            self._cleans.append(clean)
        end = min([clean.step + 1, *(k for k, x in self._compared.items() if x.lacks_details)])
        return next((x for x in (clean, *reversed(self._cleans)) if x.step < end), None)

    def judge(self, compared: Sequence[Sequence[Any]]) -> Iterator[Finding]:
        """Takes the result of compare(), on every rank."""
        results = [_Comparison(*each) for each in compared]
        judged, self._judged = self._judged, {each.step: each for each in results}
        if asked_in := {each.step for each in results if self._job_rank in each.asked}:
            self._asked_in = set(sorted(self._asked_in | asked_in)[:2])
            self._post_details()
        for newest in [each for each in results if not each.lacks_details][-1:]:
            what = "" if newest.covers_all_links else "some messages to and from other groups"
            yield NotCovered(what, key="messages")
            missing = (x for k, x in newest.unverified.items() if not k.startswith("send:"))
            what = "some collectives with other groups" if sum(missing) > newest.excused else ""
            yield NotCovered(what, key="collectives")
            if any(key.endswith(_C.WITHIN_ROUNDING) for key in newest.unverified):
                yield NotCovered(_C.ROUNDED_SUMS)
        for each in results:
            step, before = each.step, judged.get(each.step, _Comparison(each.step))
            if each.wrong or each.improbable or each.is_undecided:
                self._cleans = deque((x for x in self._cleans if x.step != step), _SLOTS)
            self.verified += Counter(each.verified) - Counter(before.verified)
            if each.wrong is not None and step not in self.wrong_steps:
                call = WrongCall(*each.wrong)._replace(step=step, recurs=bool(self.wrong_steps))
                self.wrong_steps.add(step)
                yield Revoked(step)
                yield _C.wrong_collective(call)
            elif each.improbable and not before.improbable:
                yield Revoked(step)
                yield _C.improbable_sum(step, each.improbable)
            elif each.is_undecided and not before.is_undecided:
                yield Revoked(step)
                if self._was_undecided:  # No first check has the step before it.
                    yield Missed(step, _UNDECIDED, "messages")
                self._was_undecided = True
