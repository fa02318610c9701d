# SPDX-License-Identifier: MIT
"""The calls that a training loop repeats leak no Python objects."""

import itertools
import logging

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import byzccl
from footprint import python_objects
from ranks import run

pytestmark = pytest.mark.fresh_ranks  # The test counts objects.

CALLS = 20


def all_reduce(rank):
    communicator = byzccl.Communicator(integrity="audited")

    def call():
        pending = communicator.all_reduce(torch.full((9,), float(rank)), "mda(f=1)")
        pending.wait()
        pending.report()

    return call


def training_step(rank):
    ddp = DistributedDataParallel(torch.nn.BatchNorm1d(2))
    byzccl.robustify(ddp, "mda(f=1)", robust_buffers=True, survive=True)
    return lambda: ddp(torch.rand(4, 2)).square().sum().backward()


def healing(rank):
    model = torch.nn.LayerNorm(2)

    def call():
        model.weight.data += rank == 1
        assert byzccl.check_replicas(model)

    return call


def new_communicator(rank):
    return lambda: byzccl.Communicator().all_reduce(torch.ones(3), "median").wait()


@pytest.mark.parametrize(
    "prepare",
    [all_reduce, training_step, healing, new_communicator],
)
def test_repeated_calls_leave_no_objects(prepare):
    def body(rank):
        logging.disable()  # pytest would keep every log record.
        call = prepare(rank)
        counts = []
        for _ in range(4):
            for _ in range(CALLS):
                call()
            counts.append(python_objects())
        return counts

    for counts in run(3, body, limit=120):
        # Caches grow at first and occasionally later, whereas a leak shows in every round.
        growth = [after - before for before, after in itertools.pairwise(counts)]
        assert min(growth) < CALLS / 2, counts
