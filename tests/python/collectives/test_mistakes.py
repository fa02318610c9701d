# SPDX-License-Identifier: MIT
"""A usage error on one rank promptly raises on every rank, and the next call works."""

import gc
import time
from datetime import timedelta

import pytest
import torch

import byzccl
from ranks import on_ranks

N = 3
WRONG = 1


def goes_on(communicator) -> None:
    x = torch.full((5,), float(communicator.rank))
    communicator.all_reduce(x, "mean").wait()
    assert torch.equal(x, torch.full((5,), 1.0))


def wrong_rule(communicator) -> None:
    communicator.all_reduce(torch.ones(10), "kurm(f=1)").wait()


def wrong_dtype(communicator) -> None:
    communicator.all_reduce(torch.ones(10, dtype=torch.int64), "median").wait()


def wrong_layout(communicator) -> None:
    communicator.begin("median").add(torch.ones(10, 2)[:, 0])


def sparse(communicator) -> None:
    communicator.all_reduce(torch.ones(10).to_sparse(), "median").wait()


def sparse_previous(communicator) -> None:
    previous = torch.ones(10).to_sparse()
    communicator.all_reduce(torch.ones(10), "centered_clipping(tau=1)", previous).wait()


def dropped(communicator) -> None:
    exchange = communicator.begin("median")
    exchange.add(torch.ones(10))
    del exchange
    gc.collect()
    raise byzccl.InvalidArgument("dropped")


MISTAKES = [wrong_rule, wrong_dtype, wrong_layout, sparse, sparse_previous, dropped]


@pytest.mark.parametrize("mistake", MISTAKES)
@on_ranks(N)
def test_a_mistake_of_one_rank_is_reported_to_all(rank, mistake):
    communicator = byzccl.Communicator(timeout=timedelta(seconds=20))
    start = time.monotonic()
    if rank == WRONG:
        with pytest.raises(byzccl.InvalidArgument):
            mistake(communicator)
    else:
        with pytest.raises(byzccl.MismatchError, match=f"rank {WRONG}"):
            communicator.all_reduce(torch.ones(10), "median").wait()
    assert time.monotonic() - start < 10
    goes_on(communicator)
