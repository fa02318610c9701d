# SPDX-License-Identifier: MIT
"""Tells torch_ext/csrc/replicas/replica_inspection.hpp which tensors this rank holds."""

from __future__ import annotations

import base64
import hashlib
import json
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from byzccl import _C
from byzccl._base.may_differ import Declaration, matches
from byzccl._monitor.findings import Finding, Notice
from byzccl._monitor.monitor import DETAILS, Inspection, Monitor
from byzccl._monitor.replicas.checksums import values_of
from byzccl._monitor.replicas.replica_repair import Buffers
from byzccl._torch.modules import saved_tensors


class Held(NamedTuple):
    """A parameter of this rank, as in torch_ext/csrc/replicas/held_parameter.hpp."""

    name: str
    parameter: torch.Tensor
    label: str
    is_trained: bool
    state: Mapping[str, torch.Tensor]
    gradient: torch.Tensor | None = None
    is_master: bool = False
    is_learnt: bool = False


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


def unpack(report: Mapping[str, Any], field: str) -> Any:
    """Returns the value whose key is in that field, or None if the details have not arrived."""
    text = report[DETAILS][report[field]]
    return None if text is None else json.loads(zlib.decompress(base64.b64decode(text)))


class ReplicaComparison(Inspection):
    """A subclass says what this rank holds."""

    name = "replicas"
    is_in_model_check = True
    confirmation: _C.Confirmation
    _has_masters = False
    """Whether master weights are among the parameters, but not marked."""

    def __init__(
        self, parameters: Sequence[tuple[str, torch.Tensor]] = (), keys_vary: bool = False
    ) -> None:
        self._core = _C.ReplicaInspection(parameters, keys_vary)
        self.confirmation = self._core.confirmation
        self._total = 0
        self._nonce = ""
        """That of the last outcome that has decided a check."""
        self._unmatched: dict[str, str] = {}
        self.step_in_pass: int | None = None
        """A report of this step is made in a forward pass, and an update can confirm it."""

    @contextmanager
    def out_of_turn(self, is_final: bool) -> Iterator[None]:
        self._core.begin_out_of_turn(is_final)
        try:
            yield
        finally:
            self._core.end_out_of_turn()

    def _held(self, monitor: Monitor) -> dict[str, Held]:
        """Returns the parameters, under keys that are the same on their replicas."""
        raise NotImplementedError

    def _described(
        self, monitor: Monitor
    ) -> list[tuple[str, Held, torch.Tensor | None, torch.Tensor | None]]:
        """Adds the readable values of each parameter that is compared, and of its gradient."""
        return [
            (key, x, values_of(x.parameter) if x.label else None, values_of(x.gradient))
            for key, x in self._held(monitor).items()
        ]

    def _buffers(self) -> Buffers:
        """Returns those that a repair may replace."""
        return ()

    def _progress(self) -> tuple[int, int | None]:
        """Returns the `position` and the `agreements` of torch_ext/csrc/replicas/vote.hpp."""
        return 0, None

    def _learn(self, monitor: Monitor, step: int, outcome: Mapping[str, Any]) -> None:
        """Gets each outcome that has decided a check."""

    def after_load(self) -> None:
        self._core.after_load()

    def metrics(self) -> dict[str, float]:
        return {"damaged_replicas": self._core.damaged_replicas}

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
        self._unmatched, details = {}, dict[str, str]()
        described = self._described(monitor)
        held = {id(each.parameter): each for _, each, _, _ in described}.values()
        self._total = len(held)
        saved = {id(x) for root in monitor.modules() for _, x in saved_tensors(root)}
        # Master weights must not count in place of a module's buffers.
        own = sum(isinstance(x.parameter, torch.nn.Parameter) and not x.is_master for x in held)
        hashes, rows = self._core.report(
            monitor.core, step, described, self._buffers(), bool(held) and own < len(saved),
            self._has_masters, step == self.step_in_pass, *self._progress(),
        )  # fmt: skip
        return {"hashes": hashes, "rows": pack(rows, details), DETAILS: details}

    def merge(self, monitor: Monitor, reports: Mapping[int, Any]) -> Any:
        hashes = {rank: report["hashes"] for rank, report in reports.items()}
        return self._core.merge(monitor.core, hashes, lambda rank: unpack(reports[rank], "rows"))

    def judge(self, monitor: Monitor, step: int, merged: Any) -> Iterator[Finding]:
        found = self._core.judge(monitor.core, step, merged, self.can_repair())
        return self._conclude(monitor, step, found)

    def confirm(self, monitor: Monitor, merged: Any) -> Iterator[Finding]:
        """Judges the deferred check by a merge() after an update, or with None by itself."""
        found = self._core.confirm(monitor.core, merged, self.can_repair())
        return self._conclude(monitor, self.confirmation.step, found)

    def _conclude(self, monitor: Monitor, step: int, found: list[Finding]) -> Iterator[Finding]:
        if (outcome := self._core.last)["nonce"] != self._nonce:
            if self._unmatched and self._nonce:  # Some optimizer may begin a little later.
                yield Notice("unmatched-declaration", step, self._unmatched)
            self._nonce = outcome["nonce"]
            self._learn(monitor, step, outcome)
        yield from found

    def summary(self) -> str:
        groups, ranks = (int(self._core.last[key]) for key in ("groups", "ranks"))
        if not self._nonce:
            return "no replicas were compared"
        if not groups:
            return "no two ranks are replicas of any parameter, so none are compared"
        return (
            f"the replicas of {ranks} ranks were compared"
            + f" in {groups} groups" * (groups > 1)
            + f", with {self._core.compared} of this rank's {self._total} parameters"
        )
