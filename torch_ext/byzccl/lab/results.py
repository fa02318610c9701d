# SPDX-License-Identifier: MIT
"""Loads results from a store and groups them by seed, attack and setting."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass
from functools import cached_property
from typing import Any, TypeVar

import numpy as np

from byzccl.lab.experiment import Experiment
from byzccl.lab.store import Row, Store, text_of

ATTACK = ("attack", "server_attack")
HYPER = ("lr", "momentum", "schedule", "batch", "optimizer_momentum", "weight_decay")
"""The fields chosen for a rule, as ByzFL's benchmark chooses learning rate and momentum."""
TASK = ("data", "model", "workers", "byzantine", "partition", "split_among", "steps", "evaluations")
"""The fields that all results in a comparison must share. The other fields distinguish them."""

Settings = dict[str, Any]
T = TypeVar("T")


@dataclass(frozen=True)
class Result:
    """One run that is done."""

    settings: Settings
    outcome: dict[str, Any]

    @property
    def accuracy(self) -> float:
        """The final accuracy as a fraction; 0 if the run ended early."""
        return 0.0 if self.ended_early else float(self.outcome["accuracy"] or 0.0)

    @property
    def ended_early(self) -> bool:
        return bool(self.outcome.get("failed"))

    @property
    def attack(self) -> str:
        own, servers = self.settings["attack"], self.settings["server_attack"]
        return own if servers in (None, own) else f"{own}, servers {servers}"

    @cached_property
    def experiment(self) -> Experiment:
        return Experiment(**self.settings)

    def without(self, fields: Iterable[str]) -> tuple[tuple[str, Any], ...]:
        """All settings except `fields`, as a key for grouping."""
        left_out = set(fields)
        return tuple((k, v) for k, v in sorted(self.settings.items()) if k not in left_out)


def done(store: Store) -> list[Result]:
    """The completed runs. Of several runs with equal settings, only the newest is kept."""
    defaults = asdict(Experiment())

    def known(row: Row) -> Settings:
        return {name: row.settings.get(name, value) for name, value in defaults.items()}

    rows = (row for row in store.rows() if row.state == "done")
    kept = map(newest, grouped(rows, lambda row: text_of(known(row))).values())
    return [Result(known(row), row.outcome) for row in kept if row.outcome is not None]


def newest(rows: list[Row]) -> Row:
    """The run that ended or was reused last. The id does not tell: a repeat keeps its row."""
    return max(rows, key=lambda row: (max(row.ended or row.begun or 0, row.reused or 0), row.id))


def grouped(results: Iterable[T], key: Callable[[T], Any]) -> dict[Any, list[T]]:
    """Groups results by key, in order of first appearance."""
    groups: dict[Any, list[T]] = {}
    for result in results:
        groups.setdefault(key(result), []).append(result)
    return groups


def differing(settings: Iterable[Settings], fields: Iterable[str]) -> list[str]:
    """Those of the fields that have several values."""
    known = list(settings)
    return [name for name in fields if len({repr(one[name]) for one in known}) > 1]


def telling(settings: Iterable[Settings], fields: Iterable[str]) -> list[str]:
    """A subset of `fields` that distinguishes the settings equally well. Earlier fields win.

    A field that changes only together with earlier ones, such as the graph with the system, is left
    out.
    """
    known = list(settings)
    found: list[str] = []
    count = 1
    for name in fields:
        split = len({repr([one[n] for n in (*found, name)]) for one in known})
        if split > count:
            found, count = [*found, name], split
    return found


def settings_of(results: Iterable[Result]) -> list[Settings]:
    return [result.settings for result in results]


@dataclass(frozen=True)
class Mean:
    """Accuracy over seeds, as fractions."""

    value: float
    deviation: float  # sample standard deviation; 0 for one seed
    seeds: int
    ended_early: int  # the number of runs that ended early

    @property
    def text(self) -> str:
        """The mean and its deviation in percent."""
        error = f" ± {100 * self.deviation:.1f}" if self.seeds > 1 else ""
        return f"{100 * self.value:.1f}{error}"


def mean_of(results: list[Result]) -> Mean:
    """The mean accuracy of runs that differ only in their seed. Every run has equal weight."""
    values = [result.accuracy for result in results]
    deviation = float(np.std(values, ddof=1)) if len(values) > 1 else 0.0
    early = sum(result.ended_early for result in results)
    return Mean(float(np.mean(values)), deviation, len(values), early)


def worst_of(results: list[Result]) -> tuple[str, Mean]:
    """The attack with the lowest mean accuracy over seeds, and that mean."""
    means = {attack: mean_of(some) for attack, some in grouped(results, lambda r: r.attack).items()}
    return min(means.items(), key=lambda item: item[1].value)


def attack_label(attack: str) -> str:
    return "no attack" if attack == "none" else attack


def heterogeneity(partition: str) -> tuple[int, float, str]:
    """A sort key that orders partitions from IID to most skewed."""
    from byzccl.lab.partition import parse

    name, numbers = parse(partition)
    order = ("iid", "gamma", "dirichlet", "per_label", "extreme").index(name)
    return order, -next(iter(numbers.values()), 0.0), partition
