# SPDX-License-Identifier: MIT
"""Measures what the start-up of a large job costs a real TCPStore.

One machine cannot run thousands of ranks. So a sample of them runs the product's code, with the
job's true size, and the store holds the posts of all others. The cost of the sample's ordinary
ranks is scaled to the job. Gloo does not connect, but its addresses have their true layout.
"""

from __future__ import annotations

import hashlib
import itertools
import struct
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import torch
from torch.distributed import PrefixStore, Store

from byzccl import _C
from byzccl._distributed.store_meeting import store_of_attempt, timed
from byzccl._verify.machines import Machines
from byzccl._verify.resumption import Resumption
from byzccl._verify.steps import Steps
from byzccl.machine import Machine

Meter = Callable[[], float]
"""Returns the cost so far, such as the CPU time of the store's process."""
RANKS_PER_NODE = 8


def _machine(rank: int) -> Machine:
    uuid = hashlib.sha256(str(rank).encode()).hexdigest()[:36]
    return Machine(f"node-{rank // RANKS_PER_NODE}", f"GPU-{uuid}")


def _address(rank: int, size: int) -> bytes:
    """Returns a host name, a socket's address, and a number for each peer."""
    host = f"node-{rank}".encode()
    socket = b"\2\0" + hashlib.sha256(host).digest()[:6]
    layout = f"=Q{len(host)}sQ128sq{size}q"
    return struct.pack(layout, len(host), host, 136, socket, -1, *range(size))


def _mock_gloo(store: Store, rank: int, size: int) -> None:
    store.set(f"0/{rank}", _address(rank, size))  # type: ignore[arg-type]
    if store.get(f"0/{size - 1}") != _address(size - 1, size):
        raise RuntimeError("an address has arrived with other bytes")


def _cost(store: Store, meter: Meter, work: Callable[[], object]) -> float:
    store.check(["idle"])  # A TCPStore does not acknowledge a put.
    before = meter()
    work()
    store.check(["idle"])
    return meter() - before


def _meeting(store: Store, meter: Meter, size: int, nodes: set[int]) -> float:
    """Returns the cost of the ranks of `nodes`."""
    played = []
    for rank in range(size):
        node, place = divmod(rank, RANKS_PER_NODE)
        if node in nodes:
            played.append(rank)
            continue
        address = _address(node, size // RANKS_PER_NODE)
        store.set(f"come/{rank}", f"cpu/{RANKS_PER_NODE} {_machine(rank).text}")
        store.set(f"gloo/column/{place}/0/address/{node}", address)  # type: ignore[arg-type]
        store.set(f"met/{rank}", "")

    def meet(rank: int) -> None:
        _C.meet(
            store, rank, size, 600_000, torch.device("cpu"), machine=_machine(rank).text,
            ranks_per_voter=RANKS_PER_NODE, mock_gloo=_mock_gloo,
        )  # fmt: skip

    with ThreadPoolExecutor(len(played)) as pool:
        return _cost(store, meter, lambda: list(pool.map(meet, played)))


def cost_of_meeting(store: Store, meter: Meter, size: int, sample: int = 512) -> float:
    """Returns the cost of the rendezvous of robustify(), for DDP with one voter on each node."""
    nodes = size // RANKS_PER_NODE
    readers = {0, nodes // 2, nodes - 1}
    played = readers.union(range(min(sample // RANKS_PER_NODE, nodes)))
    of_readers = _meeting(PrefixStore(f"readers/{size}", store), meter, size, readers)
    of_played = _meeting(PrefixStore(f"sample/{size}", store), meter, size, played)
    return of_readers + (of_played - of_readers) * (nodes - len(readers)) / len(played - readers)


def cost_of_verify(store: Store, meter: Meter, size: int, sample: int = 512) -> float:
    """Returns the cost of verify() in `byzccl run` until the ranks count steps, without checks."""
    store, sample = PrefixStore("verify", store), min(sample, size)
    optimizer = torch.optim.SGD([torch.zeros(1)])
    ranks: list[tuple[_C.TimedStore, Machines, Steps]] = []
    for rank in range(sample, size):
        store.set(f"{size}/0/machine/{rank}", _machine(rank).text)
    store.add(f"{size}/0/steps/shared/0/count", size - sample)

    def play() -> None:
        for rank in range(sample):
            keys, steps = timed(store_of_attempt(store, rank, size)), Steps()
            steps.connect(keys, rank, size)
            ranks.append((keys, Machines(keys, rank, size, _machine(rank)), steps))
            steps.after_update(optimizer, has_pass=True)
        for keys, _, steps in ranks:
            if steps.after_update(optimizer, has_pass=True) is None:
                raise RuntimeError("the ranks have not agreed on their steps")
            for resumption in 2 * [Resumption()]:
                resumption.after_step(optimizer, keys)

    # In a job, an all-reduce lies between two updates.
    with patch("byzccl._verify.steps.count_communication", itertools.count().__next__):
        of_sample = _cost(store, meter, play)
    return of_sample * size / sample + _cost(store, meter, ranks[0][1].read_all)
