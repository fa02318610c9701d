# SPDX-License-Identifier: MIT
"""The settings of one experiment."""

from __future__ import annotations

import itertools
import math
from dataclasses import dataclass, fields, replace
from functools import cache
from typing import Any

from byzccl._rules import catalog, registered
from byzccl._rules.rule import core_rule
from byzccl.errors import InvalidArgument
from byzccl.lab.named import with_registered_name

ALL_REDUCES = ("ring", "sharded", "sketched")
"""The systems that are algorithms of byzccl.Communicator."""
SYSTEMS = ("parameter_server", "byzsgd", "gossip", *ALL_REDUCES)
CHOICES = {
    "system": SYSTEMS,
    "engine": ("simulated", "processes"),
    "schedule": ("constant", "linear", "cosine"),
    "integrity": ("none", "checked", "audited"),
    "optimizer": ("sgd", "adamw"),
    "split_among": ("all", "honest"),
}
"""The fields whose value is one of a few names."""


def name_of_rule(text: str) -> str:
    """The catalogue's name for an alias such as brute. Other text is returned as it is."""
    try:
        return core_rule(f"{text}(f=1)").terms[0][0] if text.isidentifier() else text
    except InvalidArgument:
        return text


def registered_function(rule: str) -> registered.RuleFunction | None:
    """The function of a rule that is written with its registered name."""
    name = rule.rpartition("+")[2].partition("(")[0].strip()
    return registered.functions.get(name_of_rule(name))


@cache
def _rules_with_f() -> set[str]:
    return {info.name for info in catalog.rules() for p in info.parameters if p.name == "f"}


def _takes_f(rule: str) -> bool:
    name = name_of_rule(rule)
    return name in _rules_with_f() or name in registered.functions


@dataclass(frozen=True)
class Experiment:
    """All settings of one run.

    The same experiment gives the same result, unless nodes run as real processes and use the first
    answers that arrive. The outcome then records whose vectors each node used, and that record can
    be replayed.

    Nodes are numbered from 0, servers first; the Byzantine ones are the last of the servers and
    the last of the workers. The names of the fields are those of the flags of `lab run`.
    """

    system: str = "parameter_server"
    engine: str = "simulated"
    workers: int = 10
    byzantine: int = 2  # Byzantine workers
    servers: int = 1  # used by parameter_server and byzsgd
    byzantine_servers: int = 0
    graph: str = "complete"  # used by gossip
    rule: str = "mda"  # a name without parameters gets the declared f
    f: int | None = None  # declared to the rule; defaults to `byzantine`
    f_servers: int | None = None  # declared for servers; defaults to `byzantine_servers`
    attack: str = "none"  # the attack of Byzantine workers
    server_attack: str | None = None  # the attack of Byzantine servers; defaults to `attack`
    steps: int = 100
    seed: int = 1
    data: str = "auto"
    model: str = "mlp"
    partition: str = "iid"
    batch: int = 32
    lr: float = 0.1
    schedule: str = "constant"
    momentum: float = 0.0  # per worker: m = momentum m + (1 - momentum) gradient
    local_steps: int = 1  # steps of SGD that a worker takes before it answers (FedAvg)
    quorum: int | None = None  # workers (gossip: neighbours) to wait for; default: all
    server_quorum: int | None = None  # servers' models to wait for; default: all
    gather_every: int = 10  # byzsgd: steps from one contraction to the next; 0: never
    filters: bool = False  # synchronous byzsgd: workers read and check one server per step
    learn: bool = False  # gossip: LEARN, with gradients and rounds of agreement
    integrity: str = "none"  # all-reduces: how thoroughly nodes check each other's messages
    evaluations: int = 10
    exact: bool = False  # simulated: compute node by node, bitwise identical to processes
    delays: float = 0.0  # simulated: mean random delay of a message or gradient, in seconds
    timeout: float = 30.0  # seconds that a node waits for others
    optimizer: str = "sgd"  # of each node that holds a model
    optimizer_momentum: float | None = None  # SGD's momentum (default 0) or AdamW's beta1 (0.9)
    weight_decay: float = 0.0
    history: bool = False  # each receiver puts a byzccl.HistoryFilter in front of the rule
    split_among: str = "all"  # the workers that get a share of the data

    @property
    def declared_f(self) -> int:
        return self.byzantine if self.f is None else self.f

    @property
    def declared_f_servers(self) -> int:
        return self.byzantine_servers if self.f_servers is None else self.f_servers

    @property
    def attack_of_servers(self) -> str:
        return self.attack if self.server_attack is None else self.server_attack

    @property
    def shares(self) -> int:
        """How many workers get a share of the data. Without an attack, all of them are honest."""
        if self.split_among == "all" or self.attack == "none":
            return self.workers
        return self.workers - self.byzantine

    @property
    def rule_text(self) -> str:
        """The rule with the declared f, where it takes one and is written without parameters."""
        *steps, rule = (part.strip() for part in with_registered_name(self.rule).split("+"))
        # A pre-aggregation without an f takes the f of the rule that follows it.
        return "+".join([*steps, f"{rule}(f={self.declared_f})" if _takes_f(rule) else rule])

    def lr_at(self, step: int) -> float:
        """The learning rate of step `step`, from 0."""
        if self.schedule == "linear":
            return self.lr * (1 - step / self.steps)
        if self.schedule == "cosine":
            return self.lr * (1 + math.cos(math.pi * step / self.steps)) / 2
        return self.lr

    @classmethod
    def of(cls, values: dict[str, Any]) -> Experiment:
        """Builds an experiment from a JSON or TOML table. Raises ValueError for an unknown key."""
        known = {field.name for field in fields(cls)}
        if unknown := sorted(set(values) - known):
            raise ValueError(f"unknown: {', '.join(unknown)}; known: {', '.join(sorted(known))}")
        return cls(**values)


def grid(base: Experiment, **lists: list[Any]) -> list[Experiment]:
    """Every combination of the values, the last field varying fastest."""
    return [
        replace(base, **dict(zip(lists, chosen, strict=True)))
        for chosen in itertools.product(*lists.values())
    ]
