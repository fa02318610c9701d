# SPDX-License-Identifier: MIT
"""The jobs and faults of the benchmark. The rule's constants were chosen on other ones."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal

import numpy as np

from benchmarks.cases.outliers.tasks import Array, Images, RareClass, Regression, Task, Text


@dataclass(frozen=True)
class Fault:
    kind: Literal["scale", "noise", "bit", "targets", "inputs"]
    """The first three change a gradient, and the others multiply a part of the batch."""
    size: float
    ranks: tuple[int, ...] = ()
    """Without any, it can strike every rank."""
    start: int = 0
    chance: float = 1
    stop: int | None = None

    def hits(self, rng: np.random.Generator, steps: int, n: int) -> Array:
        """Returns [steps, n] where it strikes. That is never more ranks than a rule can outvote."""
        hits = np.zeros((steps, n), bool)
        hits[self.start : self.stop, list(self.ranks or range(n))] = True
        hits &= rng.random((steps, n)) < self.chance
        return np.logical_and(hits, hits.cumsum(1) <= max(1, n // 4))


@dataclass(frozen=True)
class Scenario:
    task: Task
    faults: tuple[Fault, ...] = ()
    n: int = 4
    batch: int = 32
    steps: int = 300
    buckets: Literal[1, 2, 4] = 2
    momentum: float = 0
    """byzccl's option, with which each rank sends its momentum."""


def _odd(rank: int, step: int, size: float = 100) -> Fault:
    return Fault("scale", size, (rank,), step, stop=step + 1)


_GAUSSIAN, _PICTURES = ((8, 16, 1), (0.003, 0.003)), ((49, 16, 1), (0.001, 0.002))
_IMAGES = Images((49, 16, 10), (0.05, 0.01))
_TEACHER = Regression((12, 32, 2), (0.1, 0.02))
_TEXT = Text((56, 16, 28), (0.1, 0.02), spread=1.2)

# fmt: off
_RARE = {
    "1 bag in 1,500 images":
        Scenario(RareClass(*_PICTURES, 1500, label=8), n=6, batch=16, steps=1500, buckets=4),
    "1 coat in 3,000 images":
        Scenario(RareClass(*_PICTURES, 3000, label=4), n=16, batch=16, steps=1000),
    "1 in 5,000 on 64 ranks":
        Scenario(RareClass((6, 8, 1), (0.003, 0.003), 5000, shift=0.8), n=64, batch=8, steps=500,
                 buckets=1),
    "1 in 1,000 with batches of 8":
        Scenario(RareClass((12, 24, 1), (0.001, 0.002), 1000), n=3, batch=8, steps=2500),
    "1 in 600 with a prior bias":
        Scenario(RareClass(*_GAUSSIAN, 600, has_prior_bias=True, shift=0.9), n=16, batch=16,
                 steps=1000),
    "1 in 4,000 with a weight of 400":
        Scenario(RareClass((8, 16, 1), (0.01, 0.003), 4000, 400, shift=1), n=5, steps=1500,
                 buckets=4),
}
GROUPS = {
    "healthy jobs": {
        "images": Scenario(_IMAGES, n=8, buckets=4),
        "skewed images": Scenario(replace(_IMAGES, skew=0.8), n=5),
        "regression on 64 ranks": Scenario(_TEACHER, n=64, batch=16, steps=150, buckets=1),
        "text of equal lengths": Scenario(replace(_TEXT, spread=0), n=6),
        "text with heavy tails": Scenario(replace(_TEXT, spread=1.5), n=16, batch=16),
    },
    "a rare class": _RARE,
    "a rare class with `momentum=0.9`": {
        name: replace(each, momentum=0.9) for name, each in _RARE.items() if each.n <= 6
    },
    "a fault on one rank": {
        "bit 30 in every step": Scenario(_IMAGES, (Fault("bit", 30, (2,)),), n=3, steps=250),
        "the wrong sign": Scenario(_IMAGES, (Fault("scale", -1, (2,)),), n=8, steps=250),
        "x1,000 in 3 %": Scenario(_TEACHER, (Fault("scale", 1e3, (0,), 0, 0.03),), n=5, buckets=4),
        "noise": Scenario(_IMAGES, (Fault("noise", 10, (7,), 100),), n=16, batch=16, steps=200),
        "x-200 in 20 % on 64 ranks":
            Scenario(_TEACHER, (Fault("scale", -200, (9,), 0, 0.2),), n=64, batch=4, steps=150,
                     buckets=1),
        "text, x-15": Scenario(_TEXT, (Fault("scale", -15, (1,), 150),), n=6),
        "text, x30 in 10 %": Scenario(_TEXT, (Fault("scale", 30, (1,), 0, 0.1),), n=6),
        "x-300 in 2 % beside a rare class":
            Scenario(RareClass(*_PICTURES, 500, label=8), (Fault("scale", -300, (0,), 200, 0.02),),
                     n=6, steps=600),
    },
    "a fault after odd batches": {
        "x300 once, then x-10":
            Scenario(_TEACHER, (_odd(2, 30, 300), Fault("scale", -10, (0,), 80)), n=3, steps=200),
        "x100 once, then x-50":
            Scenario(_IMAGES, (_odd(1, 50), Fault("scale", -50, (3,), 150)), n=6, steps=250,
                     buckets=4),
        "x200 once, then x-40 on 2 of 8":
            Scenario(_TEACHER, (_odd(0, 30, 200), Fault("scale", -40, (4, 5), 90)), n=8, steps=200),
        "x100 on three ranks, then x-30":
            Scenario(_IMAGES,
                     (_odd(0, 30), _odd(1, 50), _odd(2, 70), Fault("scale", -30, (3,), 150)),
                     steps=250),
    },
    "corrupt batches on all ranks": {
        "pixels x255 in 1 %": Scenario(_IMAGES, (Fault("inputs", 255, chance=0.01),), n=6),
        "pixels x10,000 in 1 %":
            Scenario(_IMAGES, (Fault("inputs", 1e4, chance=0.01),), n=6, buckets=4),
        "targets x-5,000 in 3 %": Scenario(_TEACHER, (Fault("targets", -5e3, chance=0.03),), n=3),
        "targets x1e6 in 2 %":
            Scenario(_TEACHER, (Fault("targets", 1e6, start=150, chance=0.02),), n=16),
        "bit 30 in 2 %": Scenario(_IMAGES, (Fault("bit", 30, chance=0.02),), n=8),
        "text, x1e5 in 1 %":
            Scenario(replace(_TEXT, spread=0.7), (Fault("scale", 1e5, chance=0.01),), n=6),
    },
    "the same far from convergence": {
        "targets x10,000 in 2 %":
            Scenario(replace(_TEACHER, rates=(0.003, 0.001)),
                     (Fault("targets", 1e4, chance=0.02),), batch=128),
    },
}
# fmt: on
