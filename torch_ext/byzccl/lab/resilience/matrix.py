# SPDX-License-Identifier: MIT
"""Every rule against every adversary: how far the output ends from the honest mean."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import torch

from byzccl._rules import catalog
from byzccl._rules.local import aggregate
from byzccl._rules.rule import core_rule
from byzccl.errors import InvalidArgument
from byzccl.lab.adversary import asks_rule
from byzccl.lab.experiment import Experiment
from byzccl.lab.resilience.adversaries import (
    KIND_OF,
    STEP,
    colluders,
    possible,
    tailored,
)
from byzccl.lab.resilience.bounds import ZERO, bound

SIZES = ((3, 1), (4, 1), (5, 2), (7, 2), (8, 1), (8, 3), (11, 2), (16, 7), (64, 8))
"""n and f: small groups, the edges of the rules' bounds on n, and a large group."""
HONEST = ("iid", "two clusters")
COLUMNS = 16
ROUNDING = 1 + 1e-4
"""A tolerance: the bounds assume exact arithmetic, but the outputs are float32."""

ARGUMENTS = {"centered_clipping": "centered_clipping(tau=2)"}
COMBINED = (
    "nnm+trimmed_mean", "nnm+krum", "nnm+geometric_median", "arc+mda", "clip(tau=2)+median",
    "bucketing(s=2)+trimmed_mean",
)  # fmt: skip
"""Each pre-aggregation before at least one rule."""


def rules() -> tuple[str, ...]:
    """Every rule of the library, and the combinations; without an f they get the true one."""
    return (*(ARGUMENTS.get(info.name, info.name) for info in catalog.rules()), *COMBINED)


@dataclass(frozen=True)
class Cell:
    rule: str
    n: int
    f: int
    honest: str
    attack: str
    distance: float
    """The output's distance from the honest mean, in spreads; inf if it is not finite."""
    bound: float

    @property
    def kind(self) -> str:
        """The kind of its attack."""
        return KIND_OF[self.attack]

    @property
    def holds(self) -> bool:
        return self.distance <= self.bound * ROUNDING


def honest_vectors(kind: str, count: int, seed: int) -> torch.Tensor:
    """Vectors [count, COLUMNS] of spread 1 around a mean of length ZERO."""
    draw = torch.Generator().manual_seed(seed)
    x = torch.randn(count, COLUMNS, generator=draw, dtype=torch.float64)
    if kind == "two clusters":
        x *= 0.1
        x[: count // 2] += torch.randn(COLUMNS, generator=draw, dtype=torch.float64)
    x -= x.mean(0)
    return (x / spread(x) + ZERO / math.sqrt(COLUMNS)).float()


def spread(x: torch.Tensor) -> float:
    """The root mean square distance of the rows from their mean."""
    return float((x - x.mean(0)).square().sum(1).mean().sqrt())


def distances(outputs: list[torch.Tensor], honest: torch.Tensor) -> list[float]:
    """Each output's distance from the honest mean, in spreads; inf if it is not finite."""
    honest = honest.double()
    unit = max(spread(honest), 1e-9)  # signs may all be equal
    off = (torch.stack(outputs).double() - honest.mean(0)).norm(dim=1) / unit
    return [value if math.isfinite(value) else math.inf for value in off.tolist()]


def cells(
    names: Iterable[str], sizes: Iterable[tuple[int, int]] = SIZES, seed: int = 1
) -> list[Cell]:
    """Each rule against every adversary, at each size that its definition allows; rule by rule.

    Raises InvalidArgument if a rule cannot be parsed.
    """
    names = list(dict.fromkeys(names))
    found = [cell for n, f in sizes for cell in _cells(names, n, f, seed)]
    return sorted(found, key=lambda cell: names.index(cell.rule))


def _cells(names: list[str], n: int, f: int, seed: int) -> Iterator[Cell]:
    here = [attack for attack in KIND_OF if possible(attack, n, f)]
    texts = {name: text for name in names if allowed(text := with_f(name, n, f), n)}
    for kind in HONEST:
        earlier, honest = (honest_vectors(kind, n - f, 2 * seed + k) for k in (0, 1))
        # Bad vectors come first, as ties go to the lower rank.
        sent = {
            attack: torch.cat([colluders(attack, honest, earlier, f), honest])
            for attack in here
            if not asks_rule(attack)
        }
        for name, text in texts.items():
            base = core_rule(text).terms[-1][0]
            own = f if base == "monna" else None  # the first honest rank decides
            outputs = []
            for attack in here:
                x = sent.get(attack)
                if x is None:
                    x = torch.cat([tailored(attack, honest, f, text), honest])
                outputs.append(aggregate(x, text, own=own, step=STEP))
            # sign_majority sees only the signs of the vectors.
            seen = honest.sign() if base == "sign_majority" else honest
            most = bound(text, n, f)
            for attack, off in zip(here, distances(outputs, seen), strict=True):
                yield Cell(name, n, f, kind, attack, off, most)


def with_f(rule: str, n: int, f: int) -> str:
    return Experiment(rule=rule, workers=n, byzantine=f).rule_text


def allowed(rule: str, n: int) -> bool:
    """Whether the rule's bound on n holds. Raises InvalidArgument if it cannot be parsed."""
    core = core_rule(rule)
    try:
        core.plan(n)
    except InvalidArgument:
        return False
    return True
