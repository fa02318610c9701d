# SPDX-License-Identifier: MIT
"""Against faults, HSDP connects only along the rows and columns of its mesh."""

from unittest import mock

import pytest
import torch
import torch.distributed as dist

import byzccl
from byzccl.options import CommunicatorOptions
from ranks import die, on_ranks
from shards import mesh_of, sharded, train


@on_ranks(6, limit=60)
def test_a_rank_hears_only_from_its_row_and_column_and_gets_the_same_bits(rank):
    mesh = mesh_of(3, 2)

    def gradients_and_peers():
        model = sharded(mesh=mesh)
        robust = byzccl.robustify(model, against="faults")
        gradients = train(model, rank, 3)
        waits = robust.communicators[0].all_reduce(torch.ones(9), "mean").report().waits
        return gradients, {rank, *waits.nonzero().flatten().tolist()}

    gradients, peers = gradients_and_peers()
    assert peers == {k for k in range(6) if k // 2 == rank // 2 or k % 2 == rank % 2}
    with mock.patch.object(CommunicatorOptions, "_row_length", return_value=1):
        expected, peers = gradients_and_peers()
    assert peers == set(range(6))
    torch.testing.assert_close(gradients, expected, rtol=0, atol=0)


@on_ranks(4)
def test_ranks_that_would_connect_differently_learn_which_option_differs(rank):
    for name, odd in (("parts", 1), ("integrity", "checked"), ("algorithm", "sharded")):
        options = {"algorithm": "sketched", "parts": 2} | ({name: odd} if rank == 3 else {})
        communicator = byzccl.Communicator(**options)
        with pytest.raises(byzccl.MismatchError, match=f"ranks disagree on {name}"):
            communicator.all_reduce(torch.ones(9), "mean").wait()


@on_ranks(6, lost=[3], limit=60)
def test_a_dead_rank_is_named_also_by_the_ranks_that_have_no_connection_to_it(rank):
    communicator = byzccl.Communicator(algorithm="sketched", parts=2, timeout=20)
    store = dist.group.WORLD.get_group_store()
    store.set(f"connected/{rank}", "!")
    if rank == 3:
        store.wait([f"connected/{k}" for k in range(6)])
        die()
    with pytest.raises(byzccl.TransportError) as caught:
        communicator.all_reduce(torch.ones(9), "mean").wait()
    assert caught.value.suspects == (3,)
