# SPDX-License-Identifier: MIT
"""The runs that a sweep would do, and why."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass, fields
from typing import Any

from byzccl.lab import code_version, data, model
from byzccl.lab.checks import checked
from byzccl.lab.experiment import Experiment
from byzccl.lab.store import Row, Store, key_of

NEW = "new"
CHANGED = "code changed"
FAILED = "failed before"
INTERRUPTED = "interrupted before"
RUNNING = "running elsewhere"
DONE = "done"


@dataclass(frozen=True)
class Planned:
    """One run of a sweep."""

    experiment: Experiment
    code: str
    why: str  # one of the constants above

    @property
    def settings(self) -> dict[str, Any]:
        return asdict(self.experiment)

    @property
    def key(self) -> str:
        return key_of(self.settings, self.code)


@dataclass(frozen=True)
class Refused:
    """A combination that cannot be run, such as one that the bound of its rule forbids."""

    experiment: Experiment
    why: str


@dataclass(frozen=True)
class Plan:
    runs: list[Planned]
    refused: list[Refused]

    def to_run(self) -> list[Planned]:
        return [run for run in self.runs if run.why != DONE]


def possible(experiments: Iterable[Experiment]) -> tuple[list[Experiment], list[Refused]]:
    """Splits the experiments into runnable and rejected ones, without duplicates.

    If no combination with some field value can be run, that value is a usage error, and this raises
    ValueError with the reason. It also raises if a data set or model cannot be loaded.
    """
    wanted = list(dict.fromkeys(experiments))
    good: list[Experiment] = []
    refused: list[Refused] = []
    for experiment in wanted:
        try:
            good.append(checked(experiment))
        except ValueError as error:
            refused.append(Refused(experiment, str(error)))
    for field in fields(Experiment):
        alive = {getattr(experiment, field.name) for experiment in good}
        for one in refused:
            if getattr(one.experiment, field.name) not in alive:
                raise ValueError(one.why)
    for name, kind in dict.fromkeys((e.data, e.model) for e in good):
        dataset = data.load(name)
        model.build(kind, dataset.side, 0, dataset.channels, dataset.classes)
    return good, refused


def plan(good: list[Experiment], refused: list[Refused], store: Store | None) -> Plan:
    """Plans a sweep over the result of possible(), given the runs that the store already has."""
    runs = []
    for experiment in good:
        code = code_version.version_of(asdict(experiment))
        earlier = store.of_settings(asdict(experiment)) if store else []
        runs.append(Planned(experiment, code, reason(earlier, code, store)))
    return Plan(runs, refused)


def reason(earlier: list[Row], code: str, store: Store | None) -> str:
    """Why a run with these settings and this code would run."""
    same = [row for row in earlier if row.code == code]
    if not same:
        return CHANGED if earlier else NEW
    (row,) = same
    if row.state != "begun":
        return DONE if row.state == "done" else FAILED
    return RUNNING if store is not None and store.running(row) else INTERRUPTED
