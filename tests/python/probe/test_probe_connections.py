# SPDX-License-Identifier: MIT
"""The messages of a probe, and what becomes of a job if its store, a rank or a fork interferes."""

import gc
import os
import signal
import subprocess
import sys
import weakref

import pytest
import torch
import torch.distributed as dist
from probed import logged, mlp, only, outcomes, train
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl._collectives import store_meeting
from byzccl._monitor.probe import peers
from ranks import die, on_ranks, same_on_all


@on_ranks(6, limit=150, tcp=True)
def test_messages_reach_all_ranks_over_the_pairs_of_the_communicator(rank, monkeypatch):
    monkeypatch.setattr(store_meeting, "PATIENCE", 60)
    for options in ({}, {"ranks_per_voter": 2}, {"ranks_per_voter": 3}, {"parts": 2}):
        communicator = byzccl.Communicator(**options)
        group = peers.Peers(communicator)
        assert group.gather(torch.tensor([rank, -rank])).tolist() == [[r, -r] for r in range(6)]
        assert group.gather(torch.empty(0)).shape == (6, 0)
        assert group.agree(7) and not group.agree(int(rank == 4))
        for source in range(6):
            group.broadcast(message := torch.arange(200_000) + rank, source)
            assert torch.equal(message, torch.arange(200_000) + source)
        keys = communicator.store.num_keys()
        dist.barrier()
        assert group.meet("step", [])
        dist.barrier()
        assert communicator.store.num_keys() == keys
        dist.barrier()


@pytest.mark.nightly
def test_a_frozen_store_ends_the_probes_and_not_the_training(port):
    def body(rank):
        peers._STORE_LIMIT_MS = 200
        store = dist.TCPStore("127.0.0.1", port)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=3)
        ddp = DistributedDataParallel(mlp())
        robust = byzccl.robustify(ddp, against="faults", probe_every=2)
        dist.barrier()
        if rank == 0:
            os.kill(int(store.get("pid")), signal.SIGSTOP)
        with logged() as said:
            train(ddp, 5)
        dist.barrier()
        return said, robust.state_dict()["steps"]

    (warning,), steps = same_on_all(3, body, init=False, limit=150)
    assert "no more probes run, because the store has failed" in warning and steps == 5


@pytest.mark.nightly
@on_ranks(4, limit=150, lost=[2])
def test_a_rank_that_dies_in_a_probe_is_named_by_the_next_reduction(rank):
    ddp = DistributedDataParallel(mlp())
    robust = byzccl.robustify(ddp, timeout=1000)
    train(ddp, 2)
    with ddp.module.register_forward_hook(lambda *_: die() if rank == 2 else None):
        assert outcomes(robust.probe()) == ["inconclusive"] * 4
    with pytest.raises(RuntimeError, match="TransportError"):
        train(ddp, 1)
    assert robust.error.suspects == (2,)


@pytest.mark.nightly
@on_ranks(3, limit=150, fresh=True)
def test_a_forked_child_may_collect_or_close_the_connections():
    gc.freeze()  # This keeps the collection short.
    ddp = DistributedDataParallel(mlp())
    robust = byzccl.robustify(ddp, probe_every=1)
    train(ddp, 2)
    connections = weakref.ref(robust._probes.prober().site.peers.connect())
    for closes in (False, True):
        if (child := os.fork()) == 0:
            signal.alarm(60)
            if closes:
                robust.communicator.close()
            else:
                ddp = robust = None
                gc.collect()
            os._exit(connections() is not None)
        assert os.waitpid(child, 0)[1] == 0
    assert outcomes(robust.probe()) == only("healthy", n=3)


def test_a_job_that_asks_for_no_probe_does_not_import_it():
    program = """
import sys, torch, torch.distributed as dist, byzccl
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
robust = byzccl.robustify(ddp)
ddp(torch.ones(2)).sum().backward()
print("byzccl._monitor.probe" in sys.modules, byzccl.Replay.__name__)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "False Replay\n"
