# SPDX-License-Identifier: MIT
"""Counts the bytes and the sequential message rounds in one step of each system.

    python -m benchmarks.costs.system_cost            # the table of docs/reference/systems.md
    python -m benchmarks.costs.system_cost --json

Both engines count the bytes. Rounds are read from a simulated clock on which a message takes one
second and everything else takes no time. The all-reduces instead run on a network that delays every
message, and their rounds are the step time divided by that delay.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import re
import tempfile
import time
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.multiprocessing as mp

import byzccl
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


@dataclass(frozen=True)
class Cost:
    """The cost of one step, summed over all nodes."""

    system: str
    formula: str
    expected: float  # bytes, by the formula
    simulated: float  # bytes, counted
    processes: float  # bytes, counted; for the all-reduces this includes headers and distances
    rounds: float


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
    seconds = []
    with byzccl.attack.inject(delay_ms=DELAY_MS):
        communicator = byzccl.Communicator(algorithm=e.system)
    with closing(communicator):
        for _ in range(2):
            dist.barrier()
            begin = time.perf_counter()
            communicator.all_reduce(torch.ones(d), e.rule_text).wait()
            seconds.append(time.perf_counter() - begin)
        dist.barrier()
    return int(1000 * min(seconds) / DELAY_MS)


def reduce_slowly(rank: int, e: Experiment, d: int, where: str) -> None:
    torch.set_num_threads(1)
    dist.init_process_group(
        "gloo", init_method=f"file://{where}/store", rank=rank, world_size=e.workers
    )
    found = delays_of_all_reduce(e, d)
    if rank == 0:
        Path(where, "rounds").write_text(str(found))
    dist.destroy_process_group()


def rounds_of_all_reduce(e: Experiment, d: int) -> float:
    # Importing torch dominates the time, so one process imports it and the ranks are forked.
    multiprocessing.set_forkserver_preload(["byzccl.lab.engines.simulated"])
    with tempfile.TemporaryDirectory() as where:
        mp.start_processes(
            reduce_slowly, (e, d, where), nprocs=e.workers, start_method="forkserver"
        )
        return float(Path(where, "rounds").read_text())


def cost_of(e: Experiment) -> Cost:
    d = Setup(e).start.numel()
    reduces = e.system in ("ring", "sharded")
    return Cost(
        e.system, FORMULAS[e.system], bytes_by_formula(e, d), bytes_counted(e),
        bytes_counted(replace(e, engine="processes")),
        rounds_of_all_reduce(e, d) if reduces else rounds_of_messages(e),
    )  # fmt: skip


def row_of(cost: Cost) -> str:
    """Formats one row of the table in docs/reference/systems.md."""
    counted = (cost.expected, cost.simulated, cost.processes)
    cells = [cost.system, cost.formula, *(f"{count:,.0f}" for count in counted)]
    return f"| {' | '.join(cells)} | {cost.rounds:g} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true")
    as_json = parser.parse_args().json
    costs = [cost_of(e) for e in SYSTEMS]
    if as_json:
        content: list[dict[str, Any]] = [asdict(cost) for cost in costs]
        print(json.dumps(content))
        return
    print("| system | bytes a step | by the formula | simulated | over processes | rounds |")
    print("|---|---|---:|---:|---:|---:|")
    for cost in costs:
        print(row_of(cost))


if __name__ == "__main__":
    main()
