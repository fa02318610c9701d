# SPDX-License-Identifier: MIT
"""Validation of an experiment: its field values, its attacks, and the bounds of its system."""

from __future__ import annotations

from contextlib import suppress

import torch

from byzccl import attack as adversaries
from byzccl._base import input_limits as limits
from byzccl._rules.rule import core_rule
from byzccl.lab import graph, partition
from byzccl.lab.adversary import LABEL_FLIP, asks_rule
from byzccl.lab.experiment import ALL_REDUCES, CHOICES, Experiment
from byzccl.lab.named import form, is_function
from byzccl.lab.systems import fault, system_of
from byzccl.lab.systems.nodes import System
from byzccl.lab.systems.requests import Collect, Heard
from byzccl.lab.systems.user_function import ATTACK_KEYWORDS, RULE_KEYWORDS, UserFunction


def checked(e: Experiment) -> Experiment:
    """Returns `e`. Raises ValueError, with the violated bound, if it cannot be run."""
    for name, known in CHOICES.items():
        if getattr(e, name) not in known:
            raise ValueError(f'unknown {name} "{getattr(e, name)}"; known: {", ".join(known)}')
    if e.integrity != "none" and (e.system not in ALL_REDUCES or e.engine != "processes"):
        raise ValueError(
            f"integrity = {e.integrity} is for ring, sharded and sketched with engine = processes, "
            f"got {e.system} with engine = {e.engine}"
        )
    for name in ("workers", "servers", "steps", "batch", "local_steps", "evaluations"):
        _at_least(name, getattr(e, name), 1)
    check_sizes(e)
    for name in ("byzantine", "byzantine_servers", "seed", "gather_every", "lr", "delays"):
        _at_least(name, getattr(e, name), 0)
    if not e.timeout > 0:
        raise ValueError(f"timeout must be above 0 seconds, got {e.timeout}")
    _at_least("weight_decay", e.weight_decay, 0)
    for name in ("momentum", "optimizer_momentum"):
        if not 0 <= (getattr(e, name) or 0) < 1:
            raise ValueError(f"{name} must lie in [0, 1), got {getattr(e, name)}")
    if e.byzantine >= e.workers:
        raise ValueError(f"of {e.workers} workers {e.byzantine} cannot be Byzantine")
    if e.byzantine_servers >= e.servers:
        raise ValueError(f"of {e.servers} servers {e.byzantine_servers} cannot be Byzantine")
    partition.parse(e.partition)
    if not e.graph.startswith("file:"):  # other systems ignore it, but a typing error is reported
        form(e.graph, "graph", graph.FORMS)
    for text in (e.attack, e.attack_of_servers):
        try:
            _check_attack(text)
        except ValueError as error:
            raise ValueError(f"attack {text}: {error}") from None
    if e.server_attack == LABEL_FLIP:
        raise ValueError("servers have no labels to flip: give another server_attack")
    if ":" in e.rule:
        _check_rule_of_user(e)
    if e.history:
        _check_history(e)
    system = system_of(e)
    system.check()
    _try_liars(system)
    return e


def check_sizes(e: Experiment) -> None:
    """Raises ValueError for a size above its limit, before anything of that size is allocated."""
    for name in ("workers", "servers"):
        limits.check_at_most(name, getattr(e, name), limits.MAX_NODES)
    for name in ("steps", "local_steps", "evaluations"):
        limits.check_at_most(name, getattr(e, name), limits.MAX_STEPS)
    limits.check_at_most("batch", e.batch, limits.MAX_BATCH)
    limits.check_at_most("workers * batch", e.workers * e.batch, limits.MAX_BATCHES)
    limits.check_at_most("seed", e.seed, limits.MAX_SEED)


def _check_rule_of_user(e: Experiment) -> None:
    """Raises ValueError if the function is unusable, or if the C++ core would have to call it."""
    try:
        if ":" not in e.rule_text:  # It is registered, and so it is like any rule of byzccl.
            return
        if is_function(e.rule):
            UserFunction(e.rule, RULE_KEYWORDS)
    except ValueError as error:
        raise ValueError(f"rule {error}") from error
    if not is_function(e.rule):
        raise ValueError(
            f"rule {e.rule}: write module:function, without parameters or pre-aggregations"
        )
    if e.system == "sketched" or (e.system in ALL_REDUCES and e.engine == "processes"):
        raise ValueError(
            f"{e.system} with engine = {e.engine} needs a rule of byzccl, got {e.rule}: use "
            "parameter_server, ring with engine = simulated, or byzccl.register_rule"
        )
    if asks_rule(e.attack):
        raise ValueError(f"{e.attack} tries its vectors on a rule of byzccl, got {e.rule}")


def _check_history(e: Experiment) -> None:
    if e.system == "gossip":
        raise ValueError("history is for parameter_server, byzsgd and the all-reduces, got gossip")
    if e.quorum is not None:
        raise ValueError("history compares all workers in every step: leave out quorum")
    if is_function(e.rule_text):
        raise ValueError(f"history needs a rule of byzccl, got {e.rule}")
    name, parameters = core_rule(e.rule_text).terms[-1]
    if "f" not in parameters:
        raise ValueError(f"history needs a rule with an f, got {e.rule}")
    if name == "centered_clipping":
        raise ValueError("history does not give centered_clipping its previous result in the lab")
    if e.exact and e.system == "sharded":
        raise ValueError(
            "the simulated engine sketches whole histories, so it cannot give the bits of "
            "sharded: leave out exact, or use ring"
        )


def _check_attack(text: str) -> None:
    """Raises ValueError if `text` is not an attack."""
    if is_function(text):
        UserFunction(text, ATTACK_KEYWORDS)
        return
    if fault.is_fault(text):
        fault.parse(text)
        return
    if text not in ("none", LABEL_FLIP):
        try:
            adversaries.canonical(text)
        except ValueError as error:
            if text.partition("(")[0] in {info.name for info in adversaries.attacks()}:
                raise
            own = ", ".join((LABEL_FLIP, *fault.FAULTS, "module:function"))
            raise ValueError(f"{error}; the lab also has {own}") from None


def _try_liars(system: System) -> None:
    """Lets a lying worker and a lying server craft their first vector. Raises AttackFailed.

    The vectors are empty, because the model's size is unknown here and no attack refuses d = 0.
    A user's attack might, so it is not tried.
    """
    nodes = system.nodes
    for node in filter(nodes.lies, nodes.byzantine_workers[-1:] + nodes.byzantine_servers[-1:]):
        if is_function(nodes.attack_of(node)):
            continue
        role = system.node(node, torch.zeros(0))
        if isinstance(wanted := next(role), Collect):
            with suppress(StopIteration):
                role.send(Heard(wanted.sources[: wanted.q], torch.zeros(wanted.q, 0)))


def _at_least(name: str, value: float, least: int) -> None:
    if not value >= least:
        raise ValueError(f"{name} must be at least {least}, got {value}")
