# SPDX-License-Identifier: MIT
"""`python -m byzccl.lab.engines.launcher`: runs one experiment with a local process per node.

The launcher reads the experiment as one line of JSON from standard input, and writes progress and
the outcome as JSON lines. It loads torch and the data once and then forks. It must therefore be a
separate process: a child of a process in which torch has used threads may hang. The caller keeps
standard input open while it waits for the outcome; closing it stops all nodes.
"""

from __future__ import annotations

import gc
import json
import math
import os
import signal
import sys
import threading
import traceback
from datetime import timedelta
from multiprocessing import get_context
from multiprocessing.process import BaseProcess
from typing import Any

import torch
import torch._dynamo  # torch.func imports it late, which each forked node would repeat.
import torch.distributed as dist
from torch._C._distributed_c10d import TCPStore

from byzccl.lab.engines.processes import run_node
from byzccl.lab.engines.setup import Setup
from byzccl.lab.experiment import Experiment

PORT = 8
"""The number of bytes that encode a port number in the pipe."""


def main() -> int:
    torch.set_num_threads(1)
    e = Experiment.of(json.loads(sys.stdin.readline()))
    setup = Setup(e)
    gc.freeze()  # otherwise garbage collection in the nodes would copy the inherited pages
    alive, ours = os.pipe()
    port, port_writer = os.pipe()
    processes: list[BaseProcess] = []
    for number in setup.nodes.all:
        args = (number, setup, port, alive, ours)
        process: BaseProcess = get_context("fork").Process(target=live, args=args)
        process.start()
        processes.append(process)
    os.close(alive)
    # The launcher hosts the store, so that it remains readable whichever node dies. The store
    # starts threads, so it is created after the last fork.
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    os.write(port_writer, store.port.to_bytes(PORT, "little") * len(processes))
    threading.Thread(target=end_with_input, args=(processes,), daemon=True).start()
    processes[0].join()
    code = processes[0].exitcode
    if code != 0:
        print(json.dumps({"error": f"node 0 ended by {describe(code)}"}), flush=True)
    for process in processes:
        if code != 0:
            process.kill()
        process.join(e.timeout)
        process.kill()
    return int(code != 0)


def describe(code: int | None) -> str:
    if code is not None and code < 0:
        return signal.Signals(-code).name
    return f"exit code {code}"


def end_with_input(processes: list[BaseProcess]) -> None:
    """Once the process that waits for the outcome has gone, ends all nodes and this process."""
    while sys.stdin.readline():
        pass
    for process in processes:
        process.kill()
    os._exit(1)


def live(number: int, setup: Setup, port_pipe: int, alive: int, theirs: int) -> None:
    """The main function of a node. Node 0 prints its progress and finally the outcome.

    The store's port is read from the pipe `port_pipe`. The pipe `alive` closes when the parent
    exits.
    """
    os.close(theirs)
    threading.Thread(target=end_with_parent, args=(alive,), daemon=True).start()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles it

    def progress(step: int, accuracy: float) -> None:
        say({"step": step, "accuracy": None if math.isnan(accuracy) else accuracy})

    try:
        torch.set_num_threads(1)
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")  # whatever the host's name resolves to
        port = int.from_bytes(os.read(port_pipe, PORT), "little")
        store = TCPStore("127.0.0.1", port, is_master=False)
        dist.init_process_group(
            "gloo", store=store, rank=number, world_size=len(setup.nodes.all),
            timeout=timedelta(seconds=max(60.0, setup.e.timeout)),
        )  # fmt: skip
        outcome = run_node(setup, store, progress)
        if outcome is not None:
            say({"outcome": outcome.to_json()})
        code = 0
    except BaseException:
        if number == 0:
            say({"error": traceback.format_exc()})
        else:
            traceback.print_exc()
        code = 1
    sys.stdout.flush()
    os._exit(code)  # no teardown of the group: others may be gone already


def say(line: dict[str, Any]) -> None:
    print(json.dumps(line), flush=True)


def end_with_parent(alive: int) -> None:
    os.read(alive, 1)
    os._exit(1)


if __name__ == "__main__":
    sys.exit(main())
