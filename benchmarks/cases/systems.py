# SPDX-License-Identifier: MIT
"""Counts the bytes and the sequential message rounds in one step of each system.

Both engines count the bytes. Rounds are read from a simulated clock on which a message takes one
second and everything else takes no time. The all-reduces instead run on a network that delays every
message, and their rounds are the step time divided by that delay.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial

import torch

import byzccl
from benchmarks.harness.ranks import launch
from benchmarks.harness.results import Row, failure
from benchmarks.harness.turns import take_turns
from byzccl.lab import graph
from byzccl.lab.engines import run_experiment
from byzccl.lab.engines.setup import Setup
from byzccl.lab.engines.simulated import Simulation
from byzccl.lab.experiment import Experiment

FORMULAS = {
    "parameter_server": "2 n d s",
    "byzsgd": "2 n_ps n d s + n_ps (n_ps - 1) d s / T",
    "gossip": "2 E d s",
    "ring": "n (n - 1) d s",
    "sharded": "2 (n - 1) d s",
}
"""Bytes per step over all nodes: n workers, n_ps servers, d parameters of s bytes, E edges, and a
contraction every T steps."""

DELAY_MS = 400
"""The delay of each message when an all-reduce's rounds are counted. It far exceeds all work."""
ROUNDS = {"ring": 10, "sharded": 4}
"""The documented rounds of the all-reduces. Counting them is slow: `make schedules` does it."""

BASE = Experiment(
    data="synthetic", model="mlp", workers=8, byzantine=0, f=1, rule="mda", steps=10, batch=4,
    evaluations=1,
)  # fmt: skip
SYSTEMS = (
    BASE,
    replace(BASE, system="byzsgd", servers=5, f_servers=1, gather_every=5),
    replace(BASE, system="gossip", graph="random(degree=4,seed=1)"),
    replace(BASE, system="ring"),
    replace(BASE, system="sharded"),
)


def bytes_by_formula(e: Experiment, d: int) -> float:
    """Evaluates the system's formula, in which adjacent terms are multiplied."""
    edges = sum(map(len, graph.parse(e.graph, e.workers).neighbours)) // 2
    values = {"n": e.workers, "n_ps": e.servers, "d": d, "s": 4, "T": e.gather_every, "E": edges}
    text = re.sub(r"(?<=[\w)]) (?=[\w(])", " * ", FORMULAS[e.system])
    return float(eval(text, {"__builtins__": {}}, values))


def bytes_counted(e: Experiment) -> float:
    outcome = run_experiment(e)
    assert outcome is not None and outcome.failed is None, outcome
    return outcome.bytes_sent / e.steps


class SecondAMessage(Simulation):
    """A simulation in which a message takes one second and a gradient takes no time."""

    def message_seconds(self) -> float:
        return 1.0


def rounds_of_messages(e: Experiment) -> float:
    simulation = SecondAMessage(e, lambda step, accuracy: None, None)
    outcome = simulation.run()
    assert outcome.failed is None, outcome
    return simulation.recorded / e.steps


def delays_of_all_reduce(e: Experiment, d: int) -> int:
    """Counts the sequential message rounds. Every rank of the default group must call this."""
    with byzccl.attack.inject(delay_ms=DELAY_MS):
        communicator = byzccl.Communicator(algorithm=e.system)
    with closing(communicator):
        variants = {e.system: lambda: communicator.all_reduce(torch.ones(d), e.rule_text).wait()}
        samples = take_turns(variants, turns=1)[e.system]
    return int(samples["real_time"][0].min() / DELAY_MS)


def systems() -> Iterator[Row]:
    """Over processes, the bytes of the all-reduces include headers and distances."""
    torch.set_num_threads(1)  # Ranks are forked after the simulations.
    for e in SYSTEMS:
        d = Setup(e).start.numel()
        if e.system in ROUNDS:
            rounds = launch(e.workers, partial(delays_of_all_reduce, e, d))
        else:
            rounds = rounds_of_messages(e)
        yield {
            "variant": e.system,
            "formula": FORMULAS[e.system],
            "formula_bytes": bytes_by_formula(e, d),
            "simulated_bytes": bytes_counted(e),
            "processes_bytes": bytes_counted(replace(e, engine="processes")),
            "rounds": rounds,
            **failure(rounds != ROUNDS.get(e.system, rounds), f"it takes {rounds} rounds"),
        }
