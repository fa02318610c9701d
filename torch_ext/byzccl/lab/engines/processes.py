# SPDX-License-Identifier: MIT
"""The engine that runs each node as a process, started locally or by torchrun."""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
from dataclasses import asdict

import torch.distributed as dist
from torch._C._distributed_c10d import Store
from torch.distributed import distributed_c10d as c10d

from byzccl.lab.engines.evaluation import answer, evaluate
from byzccl.lab.engines.member import Member
from byzccl.lab.engines.setup import Setup
from byzccl.lab.experiment import Experiment
from byzccl.lab.outcome import Outcome, Progress


def run_processes(e: Experiment, progress: Progress) -> Outcome | None:
    """Returns the outcome. Under torchrun, every rank but 0 returns None."""
    if dist.is_torchelastic_launched():
        return _under_torchrun(e, progress)
    launcher = subprocess.Popen(
        [sys.executable, "-m", "byzccl.lab.engines.launcher"],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    assert launcher.stdin and launcher.stdout
    outcome, error = None, "the processes ended without a word"
    try:
        launcher.stdin.write(json.dumps(asdict(e)) + "\n")
        launcher.stdin.flush()
        for text in launcher.stdout:
            line = json.loads(text)
            if "outcome" in line:
                outcome = Outcome.of(line["outcome"])
            elif "error" in line:
                error = line["error"]
            else:
                accuracy = line["accuracy"]
                progress(line["step"], math.nan if accuracy is None else accuracy)
    finally:
        launcher.stdin.close()
        launcher.wait()
    return outcome or Outcome(e, failed=error)


def _under_torchrun(e: Experiment, progress: Progress) -> Outcome | None:
    setup = Setup(e)
    nodes, world = len(setup.nodes.all), int(os.environ["WORLD_SIZE"])
    if nodes != world:
        raise ValueError(
            f"{e.system} has {nodes} nodes here ({len(setup.nodes.servers)} servers and "
            f"{len(setup.nodes.workers)} workers), and torchrun has started {world} processes"
        )
    dist.init_process_group("gloo")
    try:
        return run_node(setup, c10d._get_default_store(), progress)
    finally:
        dist.destroy_process_group()


def run_node(setup: Setup, store: Store, progress: Progress) -> Outcome | None:
    """Runs the node of this process's rank. The default process group must be initialized.

    Node 0 returns the outcome, the others None.
    """
    member = Member(setup, progress)
    try:
        member.run()
        if member.number == 0:
            return evaluate(member, store, progress)
        answer(member, store)
        return None
    finally:
        member.close()
