# SPDX-License-Identifier: MIT
"""Plays the start-up and the checks of thousands of ranks against a real TCPStore.

Four ranks run the product's checks with the job's true size: the first, an ordinary one, a damaged
one, and the one that merges. Each request of the ordinary rank is replayed for all the others. The
times are CPU times, so they exclude the network's latency. A merge is assumed to take less than a
step. For the start-up, some of the ranks run with the job's true size, and their cost is scaled.
"""

from __future__ import annotations

import multiprocessing
import struct
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks.harness.results import Row, failure
from benchmarks.harness.start_up import cost_of_meeting, cost_of_verify
from byzccl._base.machine import Machine
from byzccl._base.ranks import Ranks
from byzccl._base.settings import settings_of
from byzccl._collectives.store_meeting import host_on_loopback
from byzccl._monitor.model import WeakModel
from byzccl._monitor.monitor import KnownFaults, Monitor, Step
from byzccl._monitor.sources.checks import Checks
from byzccl._monitor.sources.finite_values import FiniteValues
from byzccl._monitor.sources.kept_sums import KeptSums
from byzccl._monitor.sources.observed_replicas import ObservedReplicas

EVERY, ORDINARY, DAMAGED = 10, 1, 2
LAYERS, WIDTH = 66, 16
"""A transformer of 795 tensors. A check's traffic does not depend on their sizes."""


class _Usage(NamedTuple):
    seconds: float
    received: int
    sent: int


def _serve(pipe: Connection) -> None:
    store = host_on_loopback(dist.default_pg_timeout)
    pipe.send(store.port)
    while pipe.recv():
        counts = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
        pipe.send(_Usage(time.process_time(), int(counts["rchar"]), int(counts["wchar"])))


class _Server:
    """A TCPStore in a process of its own."""

    def __init__(self) -> None:
        self._pipe, other = multiprocessing.Pipe()
        context = multiprocessing.get_context("fork")
        self._process = context.Process(target=_serve, args=(other,), daemon=True)
        self._process.start()
        self.client = dist.TCPStore("127.0.0.1", self._pipe.recv())

    def usage(self) -> _Usage:
        self.client.check(["idle"])  # A TCPStore does not acknowledge a put.
        self._pipe.send(True)
        return _Usage(*self._pipe.recv())

    def close(self) -> None:
        self._pipe.send(False)
        self._process.join()


class _Recorder(dist.Store):
    """Passes requests on, and keeps them."""

    def __init__(self, store: dist.Store) -> None:
        super().__init__()
        self._store = store
        self.requests: list[tuple[Any, ...]] = []

    def _ask(self, method: str, *arguments: Any) -> Any:
        self.requests.append((method, *arguments))
        return getattr(self._store, method)(*arguments)

    def set(self, key: str, value: Any) -> None:
        self._ask("set", key, value)

    def get(self, key: str) -> Any:
        return self._ask("get", key)

    def check(self, keys: list[str]) -> Any:
        return self._ask("check", keys)

    def compare_set(self, key: str, expected_value: Any, desired_value: Any) -> Any:
        return self._ask("compare_set", key, expected_value, desired_value)


def _as_rank(post: bytes, rank: int, size: int) -> Any:
    """Turns the records of float32 all-reduces in a group of one into those of `rank`."""
    fields = struct.Struct("iiIBBBb")  # those of a CollectiveRecord from `rank` to `roundings`
    return post.replace(fields.pack(0, 1, 0, 0, 6, 0, 0), fields.pack(rank, size, 0, 0, 6, 0, 0))


class _Job:
    def __init__(self, server: _Server, size: int) -> None:
        torch.manual_seed(0)
        layers = (nn.TransformerEncoderLayer(WIDTH, 2, 4 * WIDTH, 0) for _ in range(LAYERS))
        net = nn.Sequential(nn.Embedding(256, WIDTH), *layers, nn.Linear(WIDTH, 256))
        self._model = DistributedDataParallel(net, bucket_cap_mb=0.004)  # type: ignore[arg-type]
        self._optimizer = torch.optim.SGD(net.parameters(), foreach=True)
        self._server, self._size, self._recorder = server, size, _Recorder(server.client)
        self._posts = ""
        """The key of a post without its rank."""
        self._played = {rank: self._start(rank) for rank in (0, ORDINARY, DAMAGED, size - 1)}
        for _ in range(2):  # DDP rebuilds its buckets in the second step.
            self._train()

    def _start(self, rank: int) -> tuple[Monitor, Checks]:
        ranks = Ranks([Machine("node", "")] * self._size, range(self._size), rank)
        monitor = Monitor(ranks, settings_of({"verify_every": EVERY}))
        monitor.describe(WeakModel(self._model))
        monitor.optimizers.note(self._optimizer)
        checks, replicas = Checks(monitor), ObservedReplicas()
        for source in KeptSums(), FiniteValues(), KnownFaults(), replicas, checks:
            monitor.add(source)
        replicas.connect(self._size)
        store = self._recorder if rank == ORDINARY else self._server.client
        checks.core.connect(store, rank, self._size)
        return monitor, checks

    def _train(self) -> None:
        self._optimizer.zero_grad()
        loss = self._model(torch.randint(256, (4, 1))).square().mean()
        loss.backward()
        dist.all_reduce(loss.detach())
        self._optimizer.step()

    def _verify(self, step: int, has_damage: bool) -> None:
        for _, checks in self._played.values():
            checks.begin_step(step)
        self._train()
        for _, checks in self._played.values():
            checks.end_step()
        element = next(self._model.parameters()).data[0, 0]
        for rank, (_, checks) in self._played.items():
            element *= (sign := -1 if has_damage and rank == DAMAGED else 1)
            with patch.object(dist, "get_process_group_ranks", lambda _: range(self._size)):
                checks.attach(checks.inspect(step))
            element *= sign

    def _replay(self, only_posts: bool) -> None:
        store, size = self._server.client, self._size
        requests, self._recorder.requests = self._recorder.requests, []
        for method, *arguments in requests:
            for rank in range(DAMAGED + 1, size - 1):
                if method == "set":
                    self._posts = arguments[0].removesuffix(str(ORDINARY))
                    store.set(f"{self._posts}{rank}", _as_rank(arguments[1], rank, size))
                elif not only_posts:
                    getattr(store, method)(*arguments)
        for rank in self._played:
            store.set(key := f"{self._posts}{rank}", _as_rank(store.get(key), rank, size))

    def check(self, first: int, has_damage: bool) -> Row:
        """Plays the period that begins with the step `first`."""
        *others, (merger, merging) = self._played.values()
        before, cost = self._server.usage(), defaultdict[str, float](float)
        checked, calls = merger.reporter.checks, sum(merging.verified().collectives.values())
        self._verify(first, has_damage)
        for step in range(first, first + EVERY):
            for _, checks in self._played.values() if step > first else ():
                checks.begin_step(step)
            for monitor, _ in others:
                monitor.after_step(Step(step))
            self._replay(only_posts=first == 0)
            sent, process, thread = (
                self._server.usage().sent,
                time.process_time(),
                time.thread_time(),
            )
            merger.after_step(Step(step))
            cost["training_thread_seconds"] += time.thread_time() - thread
            if step > first:
                merging.core.end_step(True)  # The merge is assumed to take less than a step.
            cost["merger_seconds"] += time.process_time() - process
            cost["merger_megabytes"] += (self._server.usage().sent - sent) / 1e6
            cost["steps"] += merger.reporter.checks == checked
        seconds, received, sent = (a - b for a, b in zip(self._server.usage(), before, strict=True))
        verified, metrics = merging.verified(), merger.reporter.metrics()
        outcome = metrics["byzccl/last_clean_step"], metrics["byzccl/damaged_replicas"]
        is_wrong = outcome != (first - EVERY * has_damage, has_damage)
        return {
            **cost,
            "store_seconds": seconds,
            "store_megabytes": (received + sent) / 1e6,
            "collectives": (sum(verified.collectives.values()) - calls) / self._size,
            **failure(is_wrong or bool(verified.unverified_collectives), "the outcome was wrong"),
        }

    def close(self) -> None:
        for monitor, _ in self._played.values():
            monitor.finish()
            monitor.close()


def large_jobs(ranks: int) -> Iterator[Row]:
    if ranks < 128 or ranks % 8:
        raise ValueError(f"ranks must be a multiple of 8 and at least 128, got {ranks}")
    torch.set_num_threads(1)
    with closing(_Server()) as server:
        for name, cost_of in ("robustify", cost_of_meeting), ("verify", cost_of_verify):
            seconds = cost_of(server.client, lambda: server.usage().seconds, ranks)
            yield {"variant": f"start-up of {name}", "store_seconds": seconds}
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        with closing(_Job(server, ranks)) as job:
            job.check(0, has_damage=False)  # The first check also agrees on the store's keys.
            yield {"variant": "healthy check", **job.check(EVERY, has_damage=False)}
            yield {"variant": "damaged replica", **job.check(2 * EVERY, has_damage=True)}
        dist.destroy_process_group()
