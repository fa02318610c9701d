# SPDX-License-Identifier: MIT
"""Runs small training steps for hours with periodic faults, and checks that nothing leaks.

    python tests/python/support/soak.py                                 # `make soak`
    python tests/python/support/soak.py --minutes 600 --steps 10000000  # a night
    python tests/python/support/soak.py --integrity none                # the default is "audited"
    python tests/python/support/soak.py --kills 200                     # docs/examples/recover.py

In each period, one randomly chosen rank suffers one of several faults. If it is lost, the others
continue training until it rejoins; a killed process is restarted. The lower half of the ranks is
never killed. Their memory, descriptors and threads, and the keys in the store, must not grow.

With --kills the job is the example of the recovery guide instead, and its processes are killed at
random moments. No step may be lost or applied twice.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import os
import random
import runpy
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from multiprocessing import RawArray, RawValue
from pathlib import Path
from typing import IO
from unittest import mock

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl._collectives.reduction_sequence import ReductionSequence
from footprint import SIZES, growth, sizes
from ranks import die, fork, hosted_store, kill

TIMEOUT = timedelta(minutes=5)
EXAMPLE = Path(__file__).parents[3] / "docs" / "examples" / "recover.py"


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(30, 50), torch.nn.Tanh(), torch.nn.Linear(50, 3)
        )
        # These counters are buffers, so that a restarted process receives them with the model.
        self.register_buffer("periods", torch.tensor(0))
        self.register_buffer("faults", torch.tensor(0))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.layers(x).square().mean()


class Trainer:
    """One process of the job."""

    def __init__(self, rank: int, port: int, options: argparse.Namespace, kept: IO[str]) -> None:
        self.rank, self.options = rank, options
        self.store = dist.TCPStore("127.0.0.1", port, is_master=False)
        self.rendezvous = byzccl.Rendezvous(self.store, rank, options.ranks, TIMEOUT)
        self.model = Model()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01, momentum=0.9)
        self.data = torch.Generator().manual_seed(rank)
        self.start = time.monotonic()
        self.factor = 1.0
        self.fails = False
        self.step = 0
        self.over = False
        self.kept = kept
        """A file with the SIZES of the never-killed ranks per period. A list would leak."""

    # The faults, which are injected before a backward pass.

    def sends_nan(self) -> None:
        self.factor = float("nan")

    def sends_a_huge_gradient(self) -> None:
        self.factor = 1e8

    def is_late(self) -> None:
        time.sleep(0.3)

    def stops_for_a_while(self) -> None:
        os.posix_spawn("/bin/sh", ["sh", "-c", f"sleep 0.3; kill -CONT {os.getpid()}"], os.environ)
        os.kill(os.getpid(), signal.SIGSTOP)

    def holds_other_parameters(self) -> None:
        with torch.no_grad():
            next(self.model.parameters())[0, 0] += 1

    def fails_and_comes_back(self) -> None:
        self.fails = True

    def is_killed(self) -> None:
        die()

    def before_message(self, number: int) -> None:
        if self.fails:
            raise RuntimeError("the disk is full")

    def fault(self) -> tuple[int, str, int]:
        """Returns this period's faulty rank, its fault, and the step before which it occurs."""
        period = int(self.model.periods)
        draw = random.Random(1000 * self.options.seed + period)
        ways = self.options.faults
        way = ways[period] if period < len(ways) else draw.choice(ways)
        first = self.options.ranks // 2 if way == "is_killed" else 0
        return draw.randrange(first, self.options.ranks), way, draw.randrange(self.options.every)

    def run(self) -> None:
        while not self.over:
            self.step = self.rendezvous.join(self.model, self.optimizer, self.step)
            self.fails = False
            try:
                ddp = DistributedDataParallel(self.model, broadcast_buffers=False, init_sync=False)
                with byzccl.attack.inject(before_message=self.before_message):
                    robust = byzccl.robustify(
                        ddp, "mda(f=1)", timeout=TIMEOUT, survive=True,
                        integrity=self.options.integrity,
                    )  # fmt: skip
                byzccl.watch(robust, on_exceed="raise")  # Too many suspects end the run.
                while not self.over and not self.rendezvous.waiting:
                    self.take_step(ddp, robust)
            except byzccl.SuspectError:
                raise  # Only one rank is faulty at a time, which the rule must tolerate.
            except RuntimeError as error:
                print(f"rank {self.rank} meets the others again: {error}", flush=True)
        if self.rank == 0:
            self.kept.seek(0)
            periods = [json.loads(line) for line in self.kept]
            # Skip the periods in which each fault first occurs.
            grown = growth(periods[len(self.options.faults) :])
            assert not grown, grown

    def take_step(self, ddp: DistributedDataParallel, robust: byzccl.ddp.Robust) -> None:
        victim, way, moment = self.fault()
        self.factor = 1.0
        if self.step % self.options.every == moment and self.model.faults == self.model.periods:
            self.model.faults += 1
            if self.rank == victim:
                getattr(self, way)()
        self.optimizer.zero_grad()
        (self.factor * ddp(torch.randn(8, 30, generator=self.data))).backward()
        self.optimizer.step()
        self.step += 1
        if self.step % self.options.every == 0 and self.model.faults > self.model.periods:
            self.end_period(robust, way)

    def end_period(self, robust: byzccl.ddp.Robust, way: str) -> None:
        """Ends the period if all ranks are present. Otherwise it lasts until they are."""
        robust.check_replicas(self.optimizer, heal=way == "holds_other_parameters")
        seconds = int(time.monotonic() - self.start)
        own = torch.tensor([*sizes(self.store), seconds])
        table, there = ReductionSequence(robust.communicator).gather(own)
        if len(there) < self.options.ranks:
            return
        self.model.periods += 1
        longest = int(table[:, -1].max())
        steps = int(self.model.periods) * self.options.every
        self.over = steps >= self.options.steps or longest > 60 * self.options.minutes
        if self.rank == 0:
            rows = table[: self.options.ranks // 2, :-1].tolist()
            print(json.dumps(rows), file=self.kept, flush=True)
            said = ", ".join(f"{x} {what}" for x, what in zip(rows[0], SIZES, strict=True))
            print(f"{seconds} s, step {self.step}, one rank {way}: {said}", flush=True)


WAYS = (
    "sends_nan",
    "sends_a_huge_gradient",
    "is_late",
    "stops_for_a_while",
    "holds_other_parameters",
    "fails_and_comes_back",
    "is_killed",
)


def start(rank: int, port: int, options: argparse.Namespace) -> int:
    """Forks the rank's process and returns its pid."""

    def train() -> None:
        with tempfile.TemporaryFile("w+") as kept:
            Trainer(rank, port, options, kept).run()

    return fork_rank(train)


def fork_rank(work: Callable[[], None]) -> int:
    def main() -> None:
        torch.set_num_threads(1)
        # Torch would keep its last 2,000 collectives, which looks like a leak for a long time.
        os.environ["TORCH_FR_BUFFER_SIZE"] = "0"
        work()

    return fork(main)


def supervise(port: int, options: argparse.Namespace) -> int:
    """Runs all ranks to their end, restarting killed ones. Returns 1 if a rank fails."""
    end = time.monotonic() + 60 * options.minutes + 2 * TIMEOUT.total_seconds()
    running = {start(rank, port, options): rank for rank in range(options.ranks)}
    while running:
        for pid, rank in list(running.items()):
            done, status = os.waitpid(pid, os.WNOHANG)
            if not done:
                continue
            del running[pid]
            if os.WIFSIGNALED(status):
                running[start(rank, port, options)] = rank
            elif status:
                return stop(running, f"rank {rank} failed")
        if time.monotonic() > end:
            return stop(running, f"ranks {sorted(running.values())} did not end")
        time.sleep(0.01)
    return 0


def stop(running: dict[int, int], why: str) -> int:
    for pid in running:
        kill(pid)
    print(f"soak: {why}", flush=True)
    return 1


class KilledExample:
    """One job of the example. A random process is killed in every period of steps, and restarted.

    Every fourth kill follows the one before it within a second, and so often hits a recovery. Two
    processes that have trained are always left alive.
    """

    SIZE, PERIOD = 5, 12

    def __init__(self, port: int, folder: Path, options: argparse.Namespace) -> None:
        self.port, self.folder, self.options = port, folder, options
        self.example = runpy.run_path(str(EXAMPLE))
        self.steps = (options.kills + 1) * self.PERIOD
        self.running: dict[int, int] = {}
        self.ended: list[int] = []
        # Shared with the processes.
        self.allowed = RawValue("q", 0)
        self.begun = RawArray("q", [-1] * self.SIZE)
        self.has_trained = RawArray("b", self.SIZE)

    def train(self, rank: int) -> None:
        train = byzccl.Rendezvous.train

        def checked_train(rendezvous, model, optimizer, take_step, *arguments, **options):
            checked = partial(self.take_step, rank, take_step, optimizer.defaults["lr"])
            train(rendezvous, model, optimizer, checked, *arguments, **options)
            self.check_count(optimizer, self.steps)
            values = [parameter.tolist() for parameter in model.parameters()]
            (self.folder / f"result{rank}").write_text(repr(values))

        arguments = {"rank": rank, "port": self.port, "steps": self.steps}
        arguments |= {"timeout": self.options.timeout, "checkpoint": self.folder / "checkpoint.pt"}
        with (
            mock.patch.object(byzccl.Rendezvous, "train", checked_train),
            contextlib.redirect_stdout(None),
        ):
            self.example["train"](
                self.example["parse"]([f"--{k}={v}" for k, v in arguments.items()])
            )

    def check_count(self, optimizer: torch.optim.Optimizer, step: int) -> None:
        counts = {int(state["step"]) for state in optimizer.state.values()} or {0}
        assert counts == {step}, f"the optimizer has taken {counts} steps before step {step}"

    def take_step(self, rank, take_step, first_rate, ddp, optimizer, step) -> None:
        self.check_count(optimizer, step)
        rate = first_rate * (1 + math.cos(math.pi * step / self.steps)) / 2
        assert math.isclose(optimizer.param_groups[0]["lr"], rate, rel_tol=1e-6), step
        # Some ranks may have completed the step that failed on the others.
        assert step >= max(self.begun) - 1, f"back from step {max(self.begun)} to step {step}"
        self.begun[rank], self.has_trained[rank] = max(step, self.begun[rank]), True
        while step >= self.allowed.value:
            time.sleep(0.002)
        take_step(ddp, optimizer, step)

    def restart(self, rank: int) -> None:
        self.has_trained[rank] = False
        self.running[fork_rank(partial(self.train, rank))] = rank

    def wait_until(self, is_so: Callable[[], bool]) -> None:
        end = time.monotonic() + 20 * self.options.timeout
        while not is_so():
            for pid, rank in list(self.running.items()):
                done, status = os.waitpid(pid, os.WNOHANG)
                if done:
                    del self.running[pid]
                    assert status == 0, f"process {rank} failed with wait status {status}"
                    self.ended.append(rank)
            assert time.monotonic() < end, f"the job is stuck at step {max(self.begun)}"
            time.sleep(0.002)

    def kill(self, number: int, draw: random.Random) -> None:
        self.allowed.value = (number + 1) * self.PERIOD
        follows = number % 4 == 3
        if not follows:
            step = number * self.PERIOD + draw.randrange(self.PERIOD)
            self.wait_until(lambda: max(self.begun) >= step and sum(self.has_trained) > 2)
        time.sleep(draw.uniform(0, 1 if follows else 0.02))
        may_die = [
            pid
            for pid, rank in self.running.items()
            if (sum(self.has_trained) > 2 if self.has_trained[rank] else follows)
        ]
        pid = draw.choice(may_die)
        assert kill(pid) == -signal.SIGKILL
        rank = self.running.pop(pid)
        print(f"kill {number + 1}: process {rank} at step {max(self.begun)}", flush=True)
        self.restart(rank)

    def run(self) -> None:
        draw = random.Random(self.options.seed)
        try:
            for rank in range(self.SIZE):
                self.restart(rank)
            for number in range(self.options.kills):
                self.kill(number, draw)
            self.allowed.value = self.steps
            # A restarted process may not be back before the end.
            self.wait_until(lambda: 2 * len(self.ended) > self.SIZE)
        finally:
            for pid in self.running:
                kill(pid)
        results = {path.read_text() for path in map(self.result_of, self.ended) if path.exists()}
        assert len(results) == 1, results
        print(f"soak: {self.options.kills} kills survived, {self.steps} steps")

    def result_of(self, rank: int) -> Path:
        return self.folder / f"result{rank}"


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, default=8)
    parser.add_argument("--steps", type=int, default=100_000, help="with all ranks")
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--every", type=int, default=200, help="steps from one fault to the next")
    parser.add_argument("--faults", nargs="+", choices=WAYS, default=WAYS, help="only these")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--integrity", choices=("none", "checked", "audited"), default="audited")
    parser.add_argument("--kills", type=int, default=0, help="of the example's processes")
    parser.add_argument("--timeout", type=float, default=10, help="of the example, in seconds")
    options = parser.parse_args(arguments)
    with hosted_store() as port, tempfile.TemporaryDirectory() as folder:
        if not options.kills:
            return supervise(port, options)
        KilledExample(port, Path(folder), options).run()
        return 0


if __name__ == "__main__":
    sys.exit(main())
