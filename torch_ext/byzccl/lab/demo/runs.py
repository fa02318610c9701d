# SPDX-License-Identifier: MIT
"""The settings and the result of one training run."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field

from byzccl import _C
from byzccl._base.verdict import Verdict
from byzccl._rules import catalog
from byzccl._rules.rule import core_rule
from byzccl.errors import InvalidArgument
from byzccl.lab.experiment import name_of_rule

# Plain DistributedDataParallel: torch's own all-reduce, no byzccl in the path.
BASELINE = "mean"
# These names stand for `against=`, which chooses the rule and the algorithm.
RECIPES = ("faults", "attackers")
# The run with a faulty device is short, so it is checked more often than a real job.
VERIFY_EVERY = 15
DEFECT_RATE = 0.25
# The faulty link damages one step in so many.
LINK_PERIOD = 10


@dataclass(frozen=True)
class DemoSettings:
    """The settings that all runs of an experiment share."""

    workers: int = 8
    byzantine: int = 2
    steps: int = 60
    batch: int = 64
    lr: float = 0.1
    momentum: float = 0.9
    model: str = "cnn"
    algorithm: str = "sharded"
    seed: int = 1
    evaluations: int = 10
    data: str = "auto"
    device: str = "cpu"


@dataclass(frozen=True)
class Run:
    """One rule under one attack. The Byzantine ranks are the last ones."""

    rule: str
    attack: str
    byzantine: list[int]
    faulty: int | None = None  # the rank whose kernels go wrong after a third of the steps
    link: int | None = None  # the rank whose link damages all-reduces from then on

    def rule_text(self, workers: int) -> str:
        """The rule, which for a recipe depends on the number of ranks."""
        return _C.rule_against(self.rule, workers) if self.rule in RECIPES else self.rule


@dataclass
class DemoResult:
    """The result of one run. Accuracies are fractions of the test images."""

    rule: str
    attack: str
    byzantine: list[int]
    workers: int
    curve: list[tuple[int, float]] = field(default_factory=list)  # (step, accuracy)
    accuracy: float = 0.0  # after the last step
    # Net share of each rank, [steps][workers]; empty for rules that decide per coordinate.
    weights: list[list[float]] = field(default_factory=list)
    # [workers] steps in which a rank had weight 0.
    excluded: list[int] = field(default_factory=list)
    failed_steps: int = 0  # steps in which the rule failed closed
    bytes_sent: int = 0  # by rank 0
    seconds: float = 0.0  # training time, without evaluation
    replicas_identical: bool = True  # bitwise, ignoring ranks that alter messages
    losses: list[float] = field(default_factory=list)  # rank 0's loss at each step
    faulty: int | None = None
    wrong_steps: list[int] = field(default_factory=list)  # in which a device or link went wrong
    named: list[Verdict] = field(default_factory=list)  # the first "device" verdict of each rank
    link: int | None = None
    discarded_steps: list[int] = field(default_factory=list)

    def honest(self) -> list[int]:
        return [rank for rank in range(self.workers) if rank not in self.byzantine]

    def exclusion(self, ranks: list[int]) -> float:
        """Mean fraction of the steps in which these ranks had no weight."""
        if not ranks or not self.weights:
            return 0.0
        return sum(self.excluded[rank] for rank in ranks) / len(ranks) / len(self.weights)

    def byzantine_share(self) -> float:
        """Mean share of the update that the Byzantine ranks had."""
        if not self.weights:
            return 0.0
        total = sum(step[rank] for step in self.weights for rank in self.byzantine)
        return total / len(self.weights)


def fit(name: str, workers: int, byzantine: int) -> tuple[str, int]:
    """The rule `name` with the largest f <= byzantine that its bound on n allows, and that f.

    A recipe, or a rule written with parameters, is left unchanged and faces all Byzantine ranks,
    even if they outnumber its f.
    """
    if name in (BASELINE, *RECIPES) or "(" in name:
        return name, byzantine
    known = [rule.name for rule in catalog.rules()]
    if name_of_rule(name) not in known:
        raise ValueError(f'unknown rule "{name}"; known: {", ".join(known)}')
    for f in range(byzantine, 0, -1):
        with suppress(InvalidArgument):
            core_rule(f"{name}(f={f})").plan(workers)
            return f"{name}(f={f})", f
    core_rule(f"{name}(f=0)").plan(workers)  # Its error names the bound.
    return f"{name}(f=0)", 0
