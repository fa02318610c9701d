# SPDX-License-Identifier: MIT
"""Runs ranks as forked processes, on this host or on emulated hosts."""

from __future__ import annotations

import pickle
import tempfile
from collections.abc import Callable, Iterable
from datetime import timedelta
from functools import wraps
from pathlib import Path
from typing import Any, TypeVar

import torch
import torch._dynamo  # DDP imports this slow module. Import it once, before forking.
import torch.distributed as dist
import torch.multiprocessing

from benchmarks.harness.network import Hosts, enter
from benchmarks.harness.results import Row

T = TypeVar("T")


def _rank(
    rank: int, n: int, body: Callable[[], object], hosts: Hosts | None, backend: str, folder: Path
) -> None:
    if hosts is not None:
        enter(hosts, rank, n)
    torch.set_num_threads(1)
    store, timeout = f"file://{folder}/store", timedelta(minutes=5)
    dist.init_process_group(backend, store, timeout, world_size=n, rank=rank)
    result = body()
    if rank == 0:
        (folder / "result").write_bytes(pickle.dumps(result))
    dist.barrier()
    dist.destroy_process_group()


def launch(n: int, body: Callable[[], T], hosts: Hosts | None = None, backend: str = "gloo") -> T:
    """Runs body() on n ranks, each with one thread for torch, and returns the result of rank 0.

    Call this function before torch has run anything in parallel, because the ranks are forked.
    """
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        torch.multiprocessing.start_processes(
            _rank, args=(n, body, hosts, backend, folder), nprocs=n, start_method="fork"
        )
        return pickle.loads((folder / "result").read_bytes())


def on_ranks(case: Callable[..., Iterable[Row]]) -> Callable[..., list[Row]]:
    """Makes a case run on as many ranks as the option `ranks` says, which it does not receive."""

    @wraps(case)
    def launched(ranks: int, **options: Any) -> list[Row]:
        return launch(ranks, lambda: list(case(**options)))

    return launched


def from_all_ranks(value: T) -> list[T]:
    """Returns every rank's value. A process without a process group is the only rank."""
    if not dist.is_initialized():
        return [value]
    values = [value] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def own_normal(*shape: int) -> torch.Tensor:
    """Returns normal values that differ between the ranks and are the same in every run."""
    return torch.randn(shape, generator=torch.Generator().manual_seed(dist.get_rank()))
