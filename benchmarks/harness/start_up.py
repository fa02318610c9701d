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
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import torch
from torch.distributed import PrefixStore, Store

from byzccl import _C
from byzccl._base.machine import Machine
from byzccl._collectives.store_meeting import store_of_attempt, timed
from byzccl._monitor.verifier.machines import Machines
from byzccl._monitor.verifier.resumption import Resumption
from byzccl._monitor.verifier.steps import Steps

Meter = Callable[[], float]
"""Returns the cost so far, such as the CPU time of the store's process."""
RANKS_PER_NODE = 8
_SECONDS = 600


def _machine(rank: int) -> Machine:
    uuid = hashlib.sha256(str(rank).encode()).hexdigest()[:36]
    return Machine(f"node-{rank // RANKS_PER_NODE}", f"GPU-{uuid}")


def _address(rank: int, size: int) -> bytes:
    """Returns a host name, a socket's address, and a number for each peer."""
    host = f"node-{rank}".encode()
    socket = b"\2\0" + hashlib.sha512(host).digest()  # Gloo does not clear its padding.
    layout = f"=Q{len(host)}sQ128sq{size}q"
    return struct.pack(layout, len(host), host, 136, socket, -1, *range(size))


def _cost(store: Store, meter: Meter, work: Callable[[], object]) -> float:
    store.check(["idle"])  # A TCPStore does not acknowledge a put.
    before = meter()
    work()
    store.check(["idle"])
    return meter() - before


def _meet(store: Store, size: int, ranks: range) -> None:
    barrier = threading.Barrier(len(ranks), timeout=_SECONDS)

    def mock_gloo(addresses: Store, rank: int, peers: int) -> None:
        barrier.wait()  # No rank may finish before all have arrived.
        addresses.set(f"0/{rank}", _address(rank, peers))  # type: ignore[arg-type]
        if addresses.get(f"0/{peers - 1}") != _address(peers - 1, peers):
            raise RuntimeError("an address has arrived with other bytes")

    def meet(rank: int) -> None:
        _C.meet(
            store, rank, size, 1000 * _SECONDS, torch.device("cpu"), machine=_machine(rank).text,
            ranks_per_voter=RANKS_PER_NODE, mock_gloo=mock_gloo,
        )  # fmt: skip

    with ThreadPoolExecutor(len(ranks)) as pool:
        list(pool.map(meet, ranks))


def cost_of_meeting(store: Store, meter: Meter, size: int, sample: int = 128) -> float:
    """Returns the cost of the rendezvous of robustify(), for DDP with one voter on each node.

    One of the three nodes with readers runs first, so the ordinary ranks wait for no straggler.
    """
    store, nodes = PrefixStore(f"meeting/{size}", store), size // RANKS_PER_NODE
    readers = range(size - RANKS_PER_NODE, size)
    ordinary = range(RANKS_PER_NODE, min(RANKS_PER_NODE + sample, nodes // 2 * RANKS_PER_NODE))
    for rank in range(readers.start):
        node, place = divmod(rank, RANKS_PER_NODE)
        address = _address(node, nodes)
        store.set(f"come/{rank}", f"cpu/{RANKS_PER_NODE} {_machine(rank).text}")
        store.set(f"gloo/column/{place}/0/address/{node}", address)  # type: ignore[arg-type]
        store.set(f"met/{rank}", "")
    of_readers = _cost(store, meter, lambda: _meet(store, size, readers))
    for key in "outcome", *(f"come/{rank}" for rank in ordinary):
        store.delete_key(key)
    of_ordinary = _cost(store, meter, lambda: _meet(store, size, ordinary))
    return 3 * of_readers + of_ordinary * (size - 3 * len(readers)) / len(ordinary)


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
    with patch("byzccl._monitor.verifier.steps.count_communication", itertools.count().__next__):
        of_sample = _cost(store, meter, play)
    return of_sample * size / sample + _cost(store, meter, ranks[0][1].read_all)
