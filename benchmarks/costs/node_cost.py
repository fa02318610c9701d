# SPDX-License-Identifier: MIT
"""The cost of collecting from all ranks, compared with a blocking all-to-all of the same bytes.

    python -m benchmarks.costs.node_cost  # 4 processes, 25 MB to each other, over loopback
    python -m benchmarks.costs.node_cost --json

Each round runs every case in turn: every rank sends its vector to all others and receives theirs.
The all-to-all posts all of torch's isend and irecv calls over Gloo at once. Like
publish(copy=False), they use the sender's vector in place until they complete; publish() copies it
first. A round takes as long as its slowest rank, and each case reports its fastest round, because
other load only adds time. CPU time is summed over all ranks and threads; it is the more reliable
figure on a busy machine.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial

import torch
import torch.distributed as dist
import torch.multiprocessing as mp

import byzccl

GOAL = 1.15
CASES = ("all_to_all", "collect", "collect_copied")


def all_to_all(x: torch.Tensor, into: list[torch.Tensor]) -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    others = [peer for peer in range(size) if peer != rank]
    works = [dist.irecv(into[peer], peer) for peer in others]
    works += [dist.isend(x, peer) for peer in others]
    for work in works:
        assert work is not None
        work.wait()


def measured(act: Callable[[], object]) -> tuple[float, float]:
    """Returns the wall time of `act` on the slowest rank, and the CPU time of all ranks."""
    dist.barrier()
    start, used = time.perf_counter(), time.process_time()
    act()
    took = torch.tensor([time.perf_counter() - start], dtype=torch.float64)
    dist.barrier()  # The other ranks may need this rank's threads until here.
    spent = torch.tensor([time.process_time() - used], dtype=torch.float64)
    dist.all_reduce(took, dist.ReduceOp.MAX)
    dist.all_reduce(spent, dist.ReduceOp.SUM)
    return float(took), float(spent)


def measure(rank: int, size: int, count: int, rounds: int, where: str, out: str) -> None:
    torch.set_num_threads(1)
    dist.init_process_group(
        "gloo", init_method=where, rank=rank, world_size=size, timeout=timedelta(seconds=120)
    )
    x = torch.full((count,), float(rank))
    into = [torch.zeros(count) for _ in range(size)]
    others = [peer for peer in range(size) if peer != rank]
    times: dict[str, list[tuple[float, float]]] = {name: [] for name in CASES}
    with byzccl.Node(count=count) as node:

        def collect(step: int, copy: bool) -> None:
            node.publish(0, step, x, others, copy=copy)
            vectors = node.collect(0, step, size, own=x).vectors
            assert [float(vector[-1]) for vector in vectors] == list(range(size))

        for step in range(0, 2 * rounds, 2):
            times["all_to_all"].append(measured(lambda: all_to_all(x, into)))
            times["collect"].append(measured(partial(collect, step, False)))
            times["collect_copied"].append(measured(partial(collect, step + 1, True)))
        dist.barrier()
    if rank == 0:
        with open(out, "w") as file:
            json.dump(times, file)
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--bytes", type=int, default=25_000_000)
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        where, out = f"file://{folder}/store", f"{folder}/times"
        arguments = (options.ranks, options.bytes // 4, options.rounds, where, out)
        mp.spawn(measure, arguments, nprocs=options.ranks)
        with open(out) as file:
            times = json.load(file)
    best = {
        name: [min(column) for column in zip(*(rounds[1:] or rounds), strict=True)]
        for name, rounds in times.items()
    }
    plain = best["all_to_all"]
    ratios = {
        name: [a / b for a, b in zip(figures, plain, strict=True)] for name, figures in best.items()
    }
    said = {
        "ranks": options.ranks,
        "bytes": options.bytes,
        "rounds": options.rounds,
        "seconds": {name: seconds for name, (seconds, _) in best.items()},
        "processor_seconds": {name: processor for name, (_, processor) in best.items()},
        "ratios": {name: ratio for name, (ratio, _) in ratios.items()},
        "goal": GOAL,
        "cores": os.cpu_count(),
        "load": os.getloadavg()[0],
    }
    if options.json:
        print(json.dumps(said))
        return
    print(f"{options.ranks} ranks, {options.bytes} bytes to each other, best of {options.rounds}:")
    for name, (seconds, processor) in best.items():
        wall, work = ratios[name]
        print(
            f"  {name:<15} {1e3 * seconds:8.1f} ms, ratio {wall:.2f}; "
            f"processor time {1e3 * processor:8.1f} ms, ratio {work:.2f}"
        )
    print(f"  goal {GOAL}; load {said['load']:.1f} on {said['cores']} cores")


if __name__ == "__main__":
    main()
