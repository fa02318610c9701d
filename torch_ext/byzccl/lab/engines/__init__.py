# SPDX-License-Identifier: MIT
"""The two engines that run an experiment: real processes, and a single-process simulation."""

from __future__ import annotations

from byzccl.lab.checks import checked
from byzccl.lab.experiment import Experiment
from byzccl.lab.outcome import HeardBy, Outcome, Progress


def run_experiment(
    e: Experiment,
    progress: Progress = lambda step, accuracy: None,
    replay: list[HeardBy] | None = None,
) -> Outcome | None:
    """Runs an experiment. Raises ValueError if it is invalid; `failed` explains an early end.

    Under torchrun, every rank but 0 returns None. `replay` is the `heard` record of an earlier
    outcome: each node then uses exactly those senders. Only the simulated engine can replay.
    """
    e = checked(e)
    if e.engine == "simulated":
        from byzccl.lab.engines.simulated import Simulation

        return Simulation(e, progress, replay).run()
    if replay is not None:
        raise ValueError("the simulated engine replays records: set engine = simulated")
    from byzccl.lab.engines.processes import run_processes

    return run_processes(e, progress)
