# SPDX-License-Identifier: MIT
"""The demo's second part: five systems under one attack, and what contraction does in ByzSGD."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from rich.progress import Progress

from byzccl.lab.checks import checked
from byzccl.lab.demo.runs import DemoSettings
from byzccl.lab.engines.simulated import Simulation
from byzccl.lab.experiment import Experiment
from byzccl.lab.outcome import Outcome

ATTACK = "sign_flip(scale=3)"


def experiments(settings: DemoSettings) -> dict[str, Experiment]:
    """The experiments by their plot label, without those that the settings do not allow."""
    n, f = settings.workers, settings.byzantine
    base = Experiment(
        workers=n, byzantine=f, steps=settings.steps, seed=settings.seed, data=settings.data,
        batch=settings.batch, lr=settings.lr, momentum=settings.momentum, rule="mda",
        attack=ATTACK, evaluations=settings.evaluations,
    )  # fmt: skip
    replicated = replace(
        base, system="byzsgd", servers=5, byzantine_servers=1, quorum=n - f, server_quorum=4,
        delays=0.1,
    )  # fmt: skip
    wanted = {
        "ring all-reduce": replace(base, system="ring"),
        "sharded all-reduce": replace(base, system="sharded"),
        "parameter server": replace(base, system="parameter_server"),
        "gossip, MoNNA": replace(base, system="gossip", rule="monna"),
        "ByzSGD": replicated,
        "ByzSGD without contraction": replace(replicated, gather_every=0),
        "parameter server, plain mean": replace(base, rule="mean"),
    }
    possible = {}
    for name, experiment in wanted.items():
        with suppress(ValueError):
            possible[name] = checked(experiment)
    return possible


def run_all(settings: DemoSettings, bars: Progress) -> dict[str, Outcome]:
    wanted, outcomes = experiments(settings), {}
    every = bars.add_task("systems, simulated", total=len(wanted))
    for name, experiment in wanted.items():
        outcomes[name] = Simulation(experiment, lambda step, accuracy: bars.refresh(), None).run()
        bars.advance(every)
    return outcomes


def caption(settings: DemoSettings) -> str:
    f = settings.byzantine
    return (
        f"The systems of the lab, simulated: {settings.workers} workers, {f} of which "
        f"{'lies' if f == 1 else 'lie'}; ByzSGD has 5 servers, 1 of which lies, waits for the "
        "first 4 models and the first n - f gradients, and contracts every 10 steps. "
        "python -m byzccl lab run does one of them, over real processes if wanted."
    )
