# SPDX-License-Identifier: MIT
"""The runs that a sweep would do, and why."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import nullcontext
from dataclasses import asdict, dataclass, fields
from functools import cache
from pathlib import Path
from typing import Any

from byzccl.lab import code_version, data, model
from byzccl.lab.checks import checked
from byzccl.lab.experiment import Experiment
from byzccl.lab.store import Store, key_of

WHY = {
    "done": "done",
    "failed": "failed before",
    "interrupted": "interrupted before",
    "running": "running elsewhere",
}
"""What a plan says about a run that the store has, by the state of that run."""


@dataclass(frozen=True)
class Planned:
    """One run of a sweep."""

    experiment: Experiment
    code: str
    why: str  # "new", "code changed", or a value of WHY

    @property
    def settings(self) -> dict[str, Any]:
        return asdict(self.experiment)

    @property
    def key(self) -> str:
        return key_of(self.settings, self.code)


@dataclass(frozen=True)
class Plan:
    runs: list[Planned]
    refused: dict[Experiment, str]  # why a combination cannot be run, such as its rule's bound

    def to_run(self) -> list[Planned]:
        return [run for run in self.runs if run.why != "done"]


def possible(experiments: Iterable[Experiment]) -> tuple[list[Experiment], dict[Experiment, str]]:
    """Splits the experiments into runnable and rejected ones, without duplicates.

    If no combination with some field value can be run, that value is a usage error, and this raises
    ValueError with the reason. It also raises if a data set or model cannot be loaded.
    """
    good: list[Experiment] = []
    refused: dict[Experiment, str] = {}
    for experiment in dict.fromkeys(experiments):
        try:
            good.append(checked(experiment))
        except ValueError as error:
            refused[experiment] = str(error)
    for field in fields(Experiment):
        alive = {getattr(experiment, field.name) for experiment in good}
        for experiment, why in refused.items():
            if getattr(experiment, field.name) not in alive:
                raise ValueError(why)
    for name, kind in dict.fromkeys((e.data, e.model) for e in good):
        dataset = data.load(name)
        model.build(kind, dataset.shape, 0, dataset.classes)
    return good, refused


def plan(experiments: Iterable[Experiment], path: Path) -> Plan:
    """Plans a sweep, given the runs in the store at `path`, if there is one. Raises ValueError."""
    good, refused = possible(experiments)
    code_of = cache(code_version.own_code)
    with Store(path) if path.is_file() else nullcontext() as store:
        return Plan([_planned(experiment, store, code_of) for experiment in good], refused)


def _planned(
    experiment: Experiment, store: Store | None, code_of: Callable[[str], bytes]
) -> Planned:
    code = code_version.version_of(asdict(experiment), code_of)
    if store is None or not (earlier := store.of_settings(asdict(experiment))):
        return Planned(experiment, code, "new")
    states = {row.code: store.state_of(row) for row in earlier}
    return Planned(experiment, code, WHY[states[code]] if code in states else "code changed")
