# SPDX-License-Identifier: MIT
"""Compares the replicas in each check of the devices.

Unlike check_replicas(), the comparison runs no collective: its checksums travel with the check's
other results. So it cannot stall a job whose ranks take different numbers of passes.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import filterfalse
from typing import NamedTuple

import torch

from byzccl import _C
from byzccl._health.checksums import digests, values_of
from byzccl._health.record import Health
from byzccl._health.replica_vote import Checksums, Key, Vote, Writes, is_intended
from byzccl._torch.autograd import version_of
from byzccl._torch.tensors import without_torch_function

Tensors = dict[Key, torch.Tensor]

_MOST_DETAILS, _LEAST_PER_COLUMN = 64, 3
"""The distinct replicas that a check examines, the most common first. That bounds its time."""
_OTHER_STEPS = (
    "some ranks seem to have taken other steps than most, as under Join, so their replicas are not "
    "compared, and the last clean step says nothing about them"
)


def timed(store: torch.distributed.Store) -> _C.TimedStore:
    """Returns the store as checks use it: with a timeout, and over torch's own connection."""
    return _C.TimedStore(store, 5000, may_connect=False)


def short_hash(value: object) -> str:
    """The mark lets byzccl._verify.shared_reading find a hash in a text."""
    return "#" + hashlib.sha256(repr(value).encode()).hexdigest()[:16]


class Replica(NamedTuple):
    """What this rank compares."""

    parameters: Mapping[str, torch.Tensor]
    optimizers: Sequence[torch.optim.Optimizer]
    trained: Collection[int] = ()
    """The ids of the parameters to which a gradient has been applied, if that is known."""

    def tensors(self) -> Tensors:
        """Returns the local values of the parameters, and of what the optimizers keep for them."""
        found = {}
        for name, parameter in self.parameters.items():
            held = {"": parameter}
            for optimizer in self.optimizers:
                # Use get(), because indexing this defaultdict would create an entry.
                if isinstance(state := optimizer.state.get(parameter), Mapping):
                    held |= {str(key): value for key, value in state.items()}
            for key, value in sorted(held.items()):
                if isinstance(value, torch.Tensor) and (values := values_of(value)) is not None:
                    found[Key(name, key, values.nbytes)] = values
        return found

    def versions(self) -> dict[str, int]:
        with without_torch_function():  # A lazy parameter refuses most calls.
            return {name: version_of(each) for name, each in self.parameters.items()}

    def untrained(self) -> list[str]:
        """Returns none unless some other parameter is known to be trained."""
        others = {name: p for name, p in self.parameters.items() if id(p) not in self.trained}
        if len(others) == len(self.parameters):
            return []
        states = [optimizer.state for optimizer in self.optimizers]
        return [name for name, p in others.items() if all(p not in state for state in states)]


class _Details(NamedTuple):
    checksums: Checksums
    writes: Writes


def _parse(text: str) -> _Details:
    """The text is untrusted. Raises ValueError and TypeError."""
    rows, writes = json.loads(text)
    return _Details(
        {Key(str(name), str(state), int(size)): str(sum_) for name, state, size, sum_ in rows},
        {str(name): None if count is None else int(count) for name, count in writes},
    )


def positions(summaries: Mapping[int, str]) -> dict[int, str]:
    """Returns what ReplicaComparison._position() gave on each rank."""
    return {rank: summary.partition("-")[0] for rank, summary in summaries.items()}


class Repair(NamedTuple):
    source: int
    damaged: Mapping[int, Sequence[Key]]
    shared: Sequence[Key]
    """All tensors that should be equal."""
    intended: Mapping[int, Sequence[str]]
    """The parameters that each rank keeps, because its program changes them."""


def _odd_tensors(
    health: Health, step: int, vote: Vote, table: Mapping[int, _Details]
) -> dict[int, list[Key]]:
    """Returns the tensors in which each rank differs from most, and records a tie."""
    sums = {rank: each.checksums for rank, each in table.items()}
    shared = [key for key in sums[min(sums)] if not key.state and vote.is_shared(key)]
    odd = vote.damaged(sums, set(filter(health.is_faulty, sums)))
    if len(sums) == 2 and not all(map(vote.is_shared, shared)):
        health.note_tie(step, sums)
    return odd


def _differs_widely(own: _Details, odd: Sequence[Key]) -> bool:
    trained = sum(count is not None for count in own.writes.values())
    return 2 * len({key.parameter for key in odd}) > trained


def _repair_of(
    health: Health,
    step: int,
    vote: Vote,
    table: Mapping[int, _Details],
    odd: Mapping[int, Sequence[Key]],
    out_of_step: Collection[int],
) -> Repair:
    """Leaves out the differences that the program explains, except on a confirmed device."""
    source = min(rank for rank in table if rank not in odd and not health.is_faulty(rank))
    damaged, intended = {k: keys for k, keys in odd.items() if k not in out_of_step}, {}
    for rank in filterfalse(health.is_faulty, list(damaged)):
        own, usual = table[rank].writes, table[source].writes
        names = dict.fromkeys(key.parameter for key in odd[rank])
        intended[rank] = [k for k in names if is_intended(own.get(k, 0), usual.get(k, 0))]
        health.note_intended(step, rank, intended[rank])
        damaged[rank] = [key for key in odd[rank] if key.parameter not in intended[rank]]
    shared = list(filter(vote.is_shared, table[source].checksums))
    return Repair(source, {k: keys for k, keys in damaged.items() if keys}, shared, intended)


class ReplicaComparison:
    """Implements byzccl._health.record.Replicas. Only subclasses can heal."""

    def __init__(
        self, replica: Callable[[], Replica], rank: int, columns: Sequence[Sequence[int]]
    ) -> None:
        """The ranks of each column hold the same part of the model."""
        self._replica, self._rank = replica, rank
        self._versions = replica().versions()
        """Those of the parameters at the last checksums()."""
        self._agreed_versions = dict(self._versions)
        """Those at the last check in which the replicas agreed on each parameter."""
        self._agreements: Counter[tuple[int, int]] = Counter()
        """By rank and number of resumptions: the checks in which its replica agreed with most."""
        self._repair: Repair | None = None
        """What the last comparison has left to heal in this rank's column."""
        self._arrange(columns)

    def _arrange(self, columns: Sequence[Sequence[int]]) -> None:
        self._columns, self._votes = columns, [Vote() for _ in columns]
        self._own = next(index for index, ranks in enumerate(columns) if self._rank in ranks)

    def has_sharded_optimizer(self) -> bool:
        return False

    def _tensors(self, replica: Replica) -> Tensors:
        return replica.tensors()

    def _position(self) -> int:
        """Returns a number that is equal on ranks that have taken the same steps."""
        return 0

    def _may_join(self, summaries: Mapping[int, str]) -> Collection[int]:
        """Returns the ranks of a column that may have had more or fewer batches than most."""
        return ()

    def _hashes(self, column: Sequence[int], summaries: Mapping[int, str]) -> dict[int, str]:
        """Returns a hash of the values of each replica in the column that is compared."""
        present = filter(summaries.__contains__, column)
        return {rank: summaries[rank].partition("-")[2].partition("-")[0] for rank in present}

    def checksums(self) -> tuple[str, str]:
        replica, vote = self._replica(), self._votes[self._own]
        tensors, self._versions = self._tensors(replica), replica.versions()
        # The order of memory needs no copy of a tensor in channels_last.
        flat = [t if t.is_contiguous() else t.permute(t.dim_order()) for t in tensors.values()]
        sums = list(zip(tensors, map(short_hash, digests(flat)), strict=True))
        writes: dict[str, int | None] = {
            name: version - self._agreed_versions.setdefault(name, version)
            for name, version in self._versions.items()
        }
        writes |= dict.fromkeys(replica.untrained())
        values = short_hash([each for each in sums if vote.is_shared(each[0])])
        # Equal replicas may differ in their writes, and details are stored under their summary.
        summary = "-".join(
            [str(self._position()), values, short_hash(writes), *self._samples(sums)]
        )
        return summary, json.dumps([[(*key, value) for key, value in sums], list(writes.items())])

    def _samples(self, sums: Sequence[tuple[Key, str]]) -> list[str]:
        """Returns further hashes for the summary."""
        return []

    def differ(self, summaries: Mapping[int, str]) -> list[int]:
        columns = [self._hashes(column, summaries) for column in self._columns]
        columns = [hashes for hashes in columns if len(set(hashes.values())) > 1]
        needed: list[int] = []
        for hashes in columns:
            most = max(_LEAST_PER_COLUMN, _MOST_DETAILS // len(columns))
            counts = Counter(summaries[rank] for rank in hashes)
            # Among equal replicas, one with the usual writes comes last, and so stands for all.
            usual = {hashes[k]: k for k in sorted(hashes, key=lambda k: counts[summaries[k]])}
            needed += (usual[own] for own, _ in Counter(hashes.values()).most_common(most))
        return needed

    def compare(
        self, health: Health, step: int, summaries: Mapping[int, str], details: Mapping[int, str]
    ) -> bool:
        self._repair = None
        try:
            parsed = {rank: _parse(text) for rank, text in details.items()}
        except (ValueError, TypeError, OverflowError, RecursionError):
            health.note_uncompared(step, "the checksums of one could not be read")
            return False
        repairs, is_partial = [], False
        for column, vote in zip(self._columns, self._votes, strict=True):
            hashes = self._hashes(column, summaries)
            read = {own: parsed[rank] for rank, own in hashes.items() if rank in parsed}
            table = {rank: read[own] for rank, own in hashes.items() if own in read}
            odd = _odd_tensors(health, step, vote, table) if table else {}
            self._agreements.update((k, health.resumptions) for k in (table or hashes).keys() - odd)
            out_of_step = self._out_of_step(health, summaries, table, odd) if odd else []
            if out_of_step or any(rank in summaries and rank not in hashes for rank in column):
                health.ended(step, _OTHER_STEPS)
            if 0 < len(table) < len(hashes):
                is_partial = True
            elif self._rank in column:
                self._note_agreement([each.checksums for each in read.values()])
            # A minority of the replicas can only show which tensors are each rank's own.
            if odd and 2 * len(table) > len(hashes):
                repairs.append(_repair_of(health, step, vote, table, odd, out_of_step))
        repairs = [each for each in repairs if each.damaged]
        if is_partial and not repairs:
            health.note_uncompared(step, "too many differ, so it takes several checks to learn why")
            return False
        self._record(health, step, repairs)
        return not repairs

    def _out_of_step(
        self,
        health: Health,
        summaries: Mapping[int, str],
        table: Mapping[int, _Details],
        odd: Mapping[int, Sequence[Key]],
    ) -> list[int]:
        """A Join explains a wide difference, and one in the state that an optimizer has loaded.

        The first check does not see that state, because no optimizer has stepped yet.
        """
        return [
            rank
            for rank in odd.keys() & self._may_join({k: summaries[k] for k in table})
            if not health.is_faulty(rank)
            if _differs_widely(table[rank], odd[rank])
            or (self._agreements[rank, health.resumptions] < 2 and any(k.state for k in odd[rank]))
        ]

    def _note_agreement(self, distinct: Sequence[Checksums]) -> None:
        odd = {key.parameter for each in distinct for key, _ in each.items() - distinct[0].items()}
        self._agreed_versions |= {k: count for k, count in self._versions.items() if k not in odd}

    def _record(self, health: Health, step: int, repairs: Sequence[Repair]) -> None:
        heals, places = health.settings.enforces and self._can_heal(), {}
        for repair in repairs:
            for rank, keys in repair.damaged.items():
                places[rank] = f"{keys[0]}" + f" and {len(keys) - 1} more" * (len(keys) > 1)
            if heals and repair.source in self._columns[self._own]:
                self._repair = repair
        health.note_replicas(step, places, heals)

    def _can_heal(self) -> bool:
        return False

    def heal(self, health: Health, step: int, has_met: bool = False) -> None:
        """There is never a repair to make."""
