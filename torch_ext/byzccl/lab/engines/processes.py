# SPDX-License-Identifier: MIT
"""The engine that runs each node as a process, started locally or by torchrun."""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import sys
from dataclasses import replace
from multiprocessing.connection import Connection
from typing import cast

import torch
import torch.distributed as dist

from byzccl.lab.engines.evaluation import answer, evaluate
from byzccl.lab.engines.launcher import RankFailed, Team, end_with_parent, launch, serve
from byzccl.lab.engines.member import Member
from byzccl.lab.engines.setup import Setup
from byzccl.lab.experiment import Experiment, registered_function
from byzccl.lab.outcome import Outcome, Progress


def run_processes(e: Experiment, progress: Progress) -> Outcome | None:
    """Returns the outcome. Under torchrun, every rank but 0 returns None.

    Raises RankFailed if node 0 dies or raises, which says nothing about the rule or the attack.
    """
    if dist.is_torchelastic_launched():
        return _under_torchrun(e, progress)
    return in_new_interpreter(e, progress)


def in_new_interpreter(e: Experiment, progress: Progress) -> Outcome:
    """Calls fork_nodes() in a new process, because torch may have used threads in this one."""
    e = _with_importable_rule(e)
    ours, theirs = multiprocessing.Pipe()
    command = [sys.executable, "-m", __name__, str(theirs.fileno()), str(os.getpid())]
    with ours, subprocess.Popen(command, pass_fds=[theirs.fileno()]) as host:
        theirs.close()
        try:
            found: Outcome | RankFailed = Team([ours]).call(e, progress)
        finally:
            host.kill()
    if isinstance(found, RankFailed):
        raise found
    return found


def _with_importable_rule(e: Experiment) -> Experiment:
    """Writes a registered rule as module:function, which a new interpreter can register again."""
    if (function := registered_function(e.rule)) is None:
        return e
    module, name = function.__module__, getattr(function, "__name__", "")
    if module == "__main__" or getattr(sys.modules.get(module), name, None) is not function:
        raise ValueError(
            f"rule {e.rule}: new processes must import its function, so define and register that "
            "at the top level of a module other than the script"
        )
    steps, plus, rule = e.rule_text.rpartition("+")
    return replace(e, rule=f"{steps}{plus}{module}:{name}({rule.partition('(')[2]}")


def fork_nodes(e: Experiment, progress: Progress) -> Outcome:
    setup = Setup(e)

    def handle(request: Experiment, progress: Progress) -> Outcome | None:
        return run_node(setup, progress)

    with launch(len(setup.nodes.all), lambda: handle, max(60.0, e.timeout)) as pipes:
        return cast(Outcome, Team(pipes, needs_all=False).call(e, progress))


def _host(e: Experiment, progress: Progress) -> Outcome | RankFailed:
    """Returns a node's failure, because serve() would report it as one of this process."""
    try:
        return fork_nodes(e, progress)
    except RankFailed as error:
        return error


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
        return run_node(setup, progress)
    finally:
        dist.destroy_process_group()


def run_node(setup: Setup, progress: Progress) -> Outcome | None:
    """Runs the node of this process's rank. The default process group must be initialized.

    Node 0 returns the outcome, the others None.
    """
    assert dist.group.WORLD is not None
    member, store = Member(setup, progress), dist.group.WORLD.get_group_store()
    try:
        member.run()
        if member.number == 0:
            return evaluate(member, store, progress)
        answer(member, store)
        return None
    finally:
        member.close()


if __name__ == "__main__":  # The process of in_new_interpreter().
    torch.set_num_threads(1)
    end_with_parent(int(sys.argv[2]))
    serve(lambda: _host, Connection(int(sys.argv[1])))
