# SPDX-License-Identifier: MIT
"""Compares the replicas in each check of the devices.

Each rank makes a report(), one rank calls merge() on all of them, and each rank passes the result
to apply(). That needs no collective, so it cannot stall ranks that take different numbers of steps.
"""

from __future__ import annotations

import base64
import hashlib
import json
import os
import zlib
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import cache
from typing import NamedTuple

import torch

from byzccl._health.checksums import digests, values_of
from byzccl._health.interrupts import is_interrupt
from byzccl._health.may_differ import Declaration, matches
from byzccl._health.record import Health
from byzccl._health.replica_vote import Outcome, Report, Row, Vote
from byzccl._health.rounding import sketches
from byzccl._inputs.user_input import error_line
from byzccl._torch.autograd import version_of
from byzccl._torch.tensors import without_torch_function

_DECLARE = "If that is intended, declare it with may_differ= or --may-differ"
_UNCLEAN = f"No step counts as clean while that lasts. {_DECLARE}"
_ADVICE = {
    "differs": "It is left alone, because the first rank changes it, does not train it, or has "
    f"taken other steps, as under Join. {_UNCLEAN}",
    "tie": f"No majority agrees, so nothing is healed. {_UNCLEAN}",
    "rounding": f"The difference is within rounding, so steps still count as clean. {_DECLARE}",
}


class Held(NamedTuple):
    """A parameter of this rank."""

    name: str
    parameter: torch.Tensor
    label: str
    """It has the form "set:shard", and is equal on replicas. If empty, nothing is compared."""
    is_trained: bool
    state: Mapping[str, torch.Tensor]


def short_hash(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]


def _in_memory_order(tensor: torch.Tensor) -> torch.Tensor:
    """That order needs no copy of a tensor in channels_last."""
    return tensor if tensor.is_contiguous() else tensor.permute(tensor.dim_order())


def _unpack(text: str) -> Report:
    rows, *rest = json.loads(zlib.decompress(base64.b64decode(text)))
    return Report({key: Row(*row) for key, row in rows.items()}, *rest)


class ReplicaComparison:
    """Implements byzccl._health.record.Replicas. A subclass says what this rank holds."""

    def __init__(self) -> None:
        self._vote = Vote()
        self._rounded: set[int] = set()
        self._first: dict[str, int] = {}
        self._versions: dict[int, dict[str, int]] = {}
        """For each check whose outcome is due, the parameters' counts of in-place operations."""
        self._agreed_versions: dict[str, int] = {}
        self._compared, self._total, self._unmatched = 0, 0, ""

    def _held(self) -> dict[str, Held]:
        """Returns the parameters, under keys that are the same on their replicas."""
        raise NotImplementedError

    def _progress(self, held: list[Held]) -> tuple[int, int | None]:
        """Returns the `position` and the `agreements` of a Report."""
        return 0, None

    def _divide(self, reports: dict[int, Report], out: Outcome) -> list[dict[int, Report]]:
        """Returns the groups of replicas among the ranks of one label."""
        return [reports]

    def _learn(self, health: Health, step: int, out: Outcome) -> None:
        """Gets each outcome before it becomes the vote's last one."""

    def _can_heal(self) -> bool:
        return False

    def heal(self, health: Health, step: int, has_met: bool = False) -> None:
        """There is never a repair to make."""

    def has_sharded_optimizer(self) -> bool:
        return False

    def report(self, step: int, may_differ: Sequence[Declaration]) -> str:
        try:
            return json.dumps([os.urandom(8).hex(), self._pack(step, may_differ)])
        except Exception as error:  # A lack of memory, say, must not end the training.
            if is_interrupt(error):
                raise
            return json.dumps([error_line(error), None])

    def _undeclared(self, may_differ: Sequence[Declaration]) -> dict[str, Held]:
        held, declared = self._held(), set[int]()
        named = {each.name: each.parameter for each in held.values()}
        self._total, self._unmatched = len(held), ""
        for each in may_differ:
            declared.update(found := [id(named[name]) for name in matches(each, named)])
            if named and not found:
                self._unmatched = (
                    f"may_differ has {repr(each) if isinstance(each, str) else 'an object'}, which "
                    f"matches none of this rank's parameters, such as {min(named)}"
                )
        return {k: x for k, x in held.items() if x.label and id(x.parameter) not in declared}

    def _pack(self, step: int, may_differ: Sequence[Declaration]) -> dict[str, tuple[str, str]]:
        """Returns a hash and a Report for each label. Equal hashes spare reading the reports."""
        held = self._undeclared(may_differ)
        values = {key: values_of(x.parameter) for key, x in held.items()}
        dense = {k: _in_memory_order(x) for k, x in values.items() if x is not None and x.numel()}
        states = [_in_memory_order(x) for key in dense for x in held[key].state.values()]
        sums = digests([*dense.values(), *states])
        of_state, tables = iter(sums[len(dense) :]), defaultdict[str, dict[str, Row]](dict)
        with without_torch_function():
            self._versions[step] = versions = {k: version_of(held[k].parameter) for k in dense}
        for key, checksum, sketch in zip(dense, sums, sketches([*dense.values()]), strict=False):
            name, _, label, is_trained, state = held[key]
            writes = versions[key] - self._agreed_versions.setdefault(key, versions[key])
            tables[label][key] = Row(
                name, dense[key].numel(), checksum, self._first.setdefault(key, checksum), sketch,
                {each: next(of_state) for each in state}, writes if is_trained else None,
            )  # fmt: skip
        packed = {}
        for each, rows in tables.items():
            text = json.dumps(Report(rows, *self._progress([held[key] for key in rows])))
            bits = short_hash([(key, row.checksum, row.state) for key, row in rows.items()])
            packed[each] = bits, base64.b64encode(zlib.compress(text.encode())).decode()
        return packed

    def merge(self, health: Health, reports: Mapping[int, str]) -> str:
        out, labels = Outcome(), defaultdict[str, dict[int, tuple[str, str]]](dict)
        for rank, text in sorted(reports.items()):
            out.nonce, packed = json.loads(text) if text else ("none have arrived", None)
            if packed is None:
                return json.dumps(f"{health.ranks.name([rank])} has no checksums: {out.nonce}")
            for label, entry in packed.items():
                labels[label][rank] = entry
        unpack, faulty = cache(_unpack), set(filter(health.is_faulty, reports))
        groups: set[tuple[int, ...]] = set()
        paired = {label.partition(":")[0] for label, each in labels.items() if len(each) > 1}
        for label, entries in labels.items():
            if len(entries) == 1 and label.partition(":")[0] in paired:
                continue  # A lone rank must not make the others stop comparing these parameters.
            if len(entries) > 1 and len({bits for bits, _ in entries.values()}) == 1:
                groups.add(tuple(entries))
                continue
            for group in self._divide({k: unpack(text) for k, (_, text) in entries.items()}, out):
                if len(group) > 1:
                    groups.add(tuple(group))
                    self._vote.judge(group, faulty, out)
        if any(out.unequal.values()):  # The warning of rounding says that the step is clean.
            out.findings = [each for each in out.findings if each[0] != "rounding"]
        out.groups, out.ranks = len(groups), len(set().union(*groups))
        return json.dumps({name: value for name, value in vars(out).items() if value})

    def apply(self, health: Health, step: int, outcome: str) -> bool:
        versions = self._versions.get(step, {})
        self._versions = {k: each for k, each in self._versions.items() if k > step}
        if isinstance(fields := json.loads(outcome), str):
            health.note_uncompared(step, fields)
            return False
        out, heals = Outcome(**fields), health.settings.enforces and self._can_heal()
        if self._unmatched and self._vote.last.nonce:  # Some optimizer may begin a little later.
            health.note_difference(step, "unmatched", self._unmatched)
        self._compared = sum(out.unshared.get(key, True) for key in versions)
        self._agreed_versions |= {k: x for k, x in versions.items() if not out.unequal.get(k)}
        damaged = {}
        lasting = {(kind, groups[0][0]) for kind, groups, _ in self._vote.last.findings}
        lasting |= {("rounding", rank) for rank in self._rounded}
        self._rounded |= {groups[0][0] for kind, groups, _ in out.findings if kind == "rounding"}
        for kind, groups, place in out.findings:
            place = f"in the values of the parameter {place}"
            if kind == "damaged":
                done = "it gets the majority's" if heals else "byzccl.check_replicas() can heal it"
                damaged[groups[0][0]] = (
                    f"the replica of {health.ranks.name(groups[0])} differs from most {place}; "
                    f"{done}. Do not use a checkpoint that it has saved since the last check. "
                    + _DECLARE
                )
            elif not any(k == kind and (k == "tie" or rank == groups[0][0]) for k, rank in lasting):
                shown = [_listed([str(health.ranks.job_ranks[k]) for k in g], ", ") for g in groups]
                said = f"the replicas differ {place} (ranks {_listed(shown, ' | ')})"
                health.note_difference(step, kind, f"{said}. {_ADVICE[kind]}")
        self._learn(health, step, out)
        self._vote.remember(out)
        health.note_replicas(step, is_equal := not any(out.unequal.values()), damaged, heals)
        return is_equal

    def summary(self) -> str:
        last = self._vote.last
        if not last.nonce:
            return "no replicas were compared"
        if not last.groups:
            return "no two ranks are replicas of any parameter, so none are compared"
        return (
            f"the replicas of {last.ranks} ranks were compared"
            + f" in {last.groups} groups" * (last.groups > 1)
            + f", with {self._compared} of this rank's {self._total} parameters"
        )


def _listed(items: list[str], between: str) -> str:
    return between.join(items[:4] + ["..."] * (len(items) > 4))
