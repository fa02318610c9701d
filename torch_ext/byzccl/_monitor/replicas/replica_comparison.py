# SPDX-License-Identifier: MIT
"""The source that compares the replicas in each periodic check."""

from __future__ import annotations

import base64
import hashlib
import json
import os
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from byzccl._base.may_differ import Declaration, matches
from byzccl._base.operands import as_real
from byzccl._C import Confirmation, ReplicaFindings, sketches
from byzccl._monitor.findings import Finding, Notice
from byzccl._monitor.monitor import DETAILS, Inspection, Monitor
from byzccl._monitor.replicas.checksums import checksums_of, digests, in_memory_order, values_of
from byzccl._monitor.replicas.replica_vote import Outcome, Report, Row, Vote, groups_of
from byzccl._torch.autograd import version_of
from byzccl._torch.modules import saved_tensors
from byzccl._torch.tensors import without_torch_function


class Held(NamedTuple):
    """A parameter of this rank."""

    name: str
    parameter: torch.Tensor
    label: str
    """It is equal on replicas. If empty, nothing is compared."""
    is_trained: bool
    state: Mapping[str, torch.Tensor]
    gradient: torch.Tensor | None = None
    is_master: bool = False
    """As in Row."""


def short_hash(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]


def renormed_ids(root: torch.nn.Module) -> set[int]:
    """Returns the ids of the embeddings in which `max_norm` rewrites the rows of each batch."""
    kinds = torch.nn.Embedding, torch.nn.EmbeddingBag
    renormed = (x for x in root.modules() if isinstance(x, kinds) and x.max_norm)
    return {id(each) for module in renormed for each in module.parameters()}


def pack(value: object, details: dict[str, str]) -> str:
    """Adds `value` to the details of a report, and returns its hash, which is its key there."""
    text = base64.b64encode(zlib.compress(json.dumps(value).encode())).decode()
    details[key := short_hash(text)] = text
    return key


def unpack(report: Mapping[str, Any], key: str) -> Any:
    """Returns None if the report's details have not arrived."""
    text = report[DETAILS][key]
    return None if text is None else json.loads(zlib.decompress(base64.b64decode(text)))


class Holders:
    """The ranks that have reported one label. It reads only one of the Reports that are equal."""

    def __init__(self, monitor: Monitor, label: str, reports: Mapping[int, Any]) -> None:
        self._monitor, self._label, self._reports = monitor, label, reports
        self.ranks = tuple(reports)
        self.alike = groups_of({rank: x["labels"][label][0] for rank, x in reports.items()})
        """The ranks whose parameters and states have the same bits."""
        self._known: dict[int, Report] = {}

    def read(self, ranks: Collection[int]) -> dict[int, Report]:
        """Returns nothing unless the Reports of all these ranks have arrived."""
        for rank in (rank for rank in ranks if rank not in self._known):
            report = self._reports[rank]
            if (fields := unpack(report, report["labels"][self._label][1])) is not None:
                rows = {key: Row(*row) for key, row in fields[0].items()}
                self._known[rank] = Report(rows, *fields[1:])
        return {k: self._known[k] for k in ranks} if self._known.keys() >= set(ranks) else {}

    def distinct(self, ranks: Sequence[int]) -> tuple[dict[int, Report], set[int]]:
        """Like read(), with one Report for the ranks that vote alike. Returns the faulty too."""
        faulty = set(filter(self._monitor.verdicts.is_faulty, ranks))
        votes = {k: (self._reports[k]["labels"][self._label][1], k in faulty) for k in ranks}
        copies = {first: others for first, *others in sorted(groups_of(votes))}
        return {k: x._replace(copies=copies[k]) for k, x in self.read(copies).items()}, faulty


class ReplicaComparison(Inspection):
    """A subclass says what this rank holds."""

    name = "replicas"
    is_in_model_check = True
    confirmation: Confirmation

    def __init__(self) -> None:
        self._vote = Vote()
        self._findings = ReplicaFindings()
        self.confirmation = self._findings.confirmation
        self._reported: dict[int, dict[str, tuple[str, int]]] = {}
        """For each check whose outcome is due: the parameters' names and in-place operations."""
        self._agreed_versions: dict[str, int] = {}
        self._began_with: dict[str, int] = {}
        """The `origin` of each Row. It is 0 once the replicas have agreed on the parameter."""
        self._before_load: set[int] = set()
        """The checks whose outcomes are due, and say nothing about the values loaded since."""
        self._compared = self._total = self._damages = 0
        self._unmatched: dict[str, str] = {}
        self.step_in_pass: int | None = None
        """A report of this step is made in a forward pass, and an update can confirm it."""
        self._deferred = Outcome()
        """The outcome that waits for its confirmation."""
        self._is_final: bool | None = None
        """In out_of_turn(), whether a damaged replica has no further chance of a repair."""

    @contextmanager
    def out_of_turn(self, is_final: bool) -> Iterator[None]:
        """Encloses a comparison between two steps, which leaves the checks under way alone."""
        kept, self._reported, self._is_final = self._reported, {}, is_final
        try:
            yield
        finally:
            self._reported, self._is_final = kept, None

    def _held(self, monitor: Monitor) -> dict[str, Held]:
        """Returns the parameters, under keys that are the same on their replicas."""
        raise NotImplementedError

    def _progress(self) -> tuple[int, int | None]:
        """Returns the `position` and the `agreements` of a Report."""
        return 0, None

    def _ruined(self, monitor: Monitor) -> str:
        """Returns the `ruined` of a Report."""
        return ""

    def _compare(self, holders: Holders, out: Outcome) -> set[tuple[int, ...]]:
        """Judges the ranks of one label, unless all have the same bits. Returns their groups."""
        if len(holders.ranks) == 1:
            out.is_partial = True
            return set()
        self._vote.judge(*holders.distinct(holders.ranks), out)
        return {holders.ranks}

    def _learn(self, monitor: Monitor, step: int, out: Outcome) -> None:
        """Gets each outcome before it becomes the vote's last one."""

    def after_load(self) -> None:
        self._began_with, self._before_load = {}, set(self._reported)
        self.confirmation.after_load()

    def metrics(self) -> dict[str, float]:
        return {"damaged_replicas": self._damages}

    def _declared(
        self, keyword: str, declarations: Sequence[Declaration], named: Mapping[str, torch.Tensor]
    ) -> set[int]:
        """Returns the ids of the declared parameters, and notes an entry that matches none."""
        declared = set[int]()
        for each in declarations:
            declared.update(found := [id(named[name]) for name in matches(each, named)])
            if named and not found:
                entry = repr(each) if isinstance(each, str) else "an object"
                self._unmatched = {"keyword": keyword, "entry": entry, "example": min(named)}
        return declared

    def report(self, monitor: Monitor, step: int) -> dict[str, Any]:
        """Each label has a hash of its bits, and the key of its Report among the details."""
        self._unmatched = {}
        every = self._held(monitor)
        held = {key: each for key, each in every.items() if each.label}
        values = {key: values_of(x.parameter) for key, x in held.items()}
        dense = {
            k: in_memory_order(as_real(x)) for k, x in values.items() if x is not None and x.numel()
        }
        self._total = len({id(each.parameter) for each in every.values()})
        saved = {id(x) for root in monitor.modules() for _, x in saved_tensors(root)}
        read = {id(x.parameter): x for k, x in held.items() if values[k] is not None}
        # Master weights must not count in place of a module's buffers.
        of_modules = sum(
            isinstance(x.parameter, torch.nn.Parameter) and not x.is_master for x in read.values()
        )
        is_partial = len(read) < self._total or of_modules < len(saved)
        of_gradient = iter(checksums_of([held[key].gradient for key in dense]))
        states = [in_memory_order(x) for key in dense for x in held[key].state.values()]
        sums = digests([*dense.values(), *states])
        of_state, tables = iter(sums[len(dense) :]), defaultdict[str, dict[str, Row]](dict)
        with without_torch_function():
            versions = {k: version_of(held[k].parameter) for k in dense}
        self._reported[step] = {k: (held[k].name, x) for k, x in versions.items()}
        self._before_load.discard(step)
        for key, checksum, sketch in zip(dense, sums, sketches([*dense.values()]), strict=False):
            name, _, label, is_trained, state, _, is_master = held[key]
            writes = versions[key] - self._agreed_versions.setdefault(key, versions[key])
            tables[label][key] = Row(
                name, dense[key].numel(), checksum, next(of_gradient), sketch,
                {each: next(of_state) for each in state}, writes if is_trained else None,
                self._began_with.setdefault(key, checksum), is_master,
            )  # fmt: skip
        hashes, details, ruined = {}, dict[str, str](), self._ruined(monitor)
        for each, rows in tables.items():
            bits = short_hash(
                [ruined, *((key, row.checksum, row.state) for key, row in rows.items())]
            )
            hashes[each] = bits, pack(Report(rows, *self._progress(), ruined=ruined), details)
        return {
            # The reports of the other replicas stay equal, so that they are parsed only once.
            "nonce": os.urandom(8).hex() if monitor.ranks.speaks() else "",
            "labels": hashes,
            "partial": bool(every) and is_partial,
            "in pass": step == self.step_in_pass,
            DETAILS: details,
        }

    def merge(self, monitor: Monitor, reports: Mapping[int, Any]) -> dict[str, Any]:
        out, labels = Outcome(os.urandom(8).hex()), defaultdict[str, dict[int, Any]](dict)
        for rank, report in reports.items():
            out.nonce = report["nonce"] or out.nonce  # In a probe, every rank merges.
            out.is_partial |= report["partial"]
            out.is_in_pass |= report["in pass"]
            for label in report["labels"]:
                labels[label][rank] = report
        groups = set[tuple[int, ...]]()
        for holders in (Holders(monitor, *each) for each in labels.items()):
            is_equal = len(holders.ranks) > len(holders.alike) == 1
            groups |= {holders.ranks} if is_equal else self._compare(holders, out)
        if any(out.unequal.values()):  # The warning of rounding says that the step is clean.
            out.findings = [each for each in out.findings if each[0] != "rounding"]
        out.groups, out.ranks = len(groups), len(set().union(*groups))
        return {name: value for name, value in vars(out).items() if value}

    def judge(self, monitor: Monitor, step: int, merged: Any) -> Iterator[Finding]:
        out = Outcome(**merged)
        if self._is_final is None and (
            for_now := self.confirmation.defer(step, out, out.is_in_pass)
        ):
            self._deferred = out
            self._reported = {k: each for k, each in self._reported.items() if k >= step}
            yield for_now
        else:
            yield from self._accept(monitor, step, out)

    def confirm(self, monitor: Monitor, merged: Any) -> Iterator[Finding]:
        """Judges the deferred check by a merge() after an update, or with None by itself."""
        out = self._deferred
        if merged is not None and self.confirmation.prefers(later := Outcome(**merged)):
            out = later
        return self._accept(monitor, self.confirmation.step, out)

    def _accept(self, monitor: Monitor, step: int, out: Outcome) -> Iterator[Finding]:
        reported = self._reported.get(step, {})
        self._reported = {k: each for k, each in self._reported.items() if k > step}
        if self._unmatched and self._vote.last.nonce:  # Some optimizer may begin a little later.
            yield Notice("unmatched-declaration", step, self._unmatched)
        self._compared = len({name for name, _ in reported.values()})
        self._agreed_versions |= {k: x for k, (_, x) in reported.items() if not out.unequal.get(k)}
        if step not in self._before_load:
            agreed = (k for k in reported if not out.unequal.get(k) and k not in out.own_state)
            self._began_with |= dict.fromkeys(agreed, 0)
        findings = self._findings.accept(
            monitor.core, step, out, self.can_repair(), bool(self._is_final)
        )
        self._damages += self._findings.damaged_replicas()
        self._learn(monitor, step, out)
        self._vote.remember(out)
        yield from findings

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
