# SPDX-License-Identifier: MIT
"""A malicious rank has only one vote when replicas are compared and repaired."""

from collections.abc import Callable
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import byzccl
from byzccl._collectives.reduction_sequence import ReductionSequence
from byzccl._monitor.replicas.replica_parts import parts_of
from byzccl.attack import inject
from byzccl.errors import Drift
from ranks import on_ranks, run

Lie = Callable[[torch.Tensor], torch.Tensor]
LIES: dict[str, Lie] = {
    "more": lambda x: x + 7,
    "nan": lambda x: x + torch.nan,
    "inf": lambda x: torch.full_like(x, torch.inf),
    "-inf": lambda x: torch.full_like(x, -torch.inf),
    "nothing": torch.zeros_like,
    "noise": lambda x: 1e4 * torch.randn_like(x),
    "its row as the next rank's": lambda x: x.roll(1, 0),
}
N, LIAR, NEW = 5, 0, 3
STEP = 40


def lying(lie: Lie, is_liar: bool):
    """Makes the malicious rank follow the protocol but send lie(input) in every reduction."""
    reduce = ReductionSequence.reduce

    def false(exchanges, tensor, rule, land):
        return reduce(exchanges, lie(tensor), rule, land)

    return mock.patch.object(ReductionSequence, "reduce", false if is_liar else reduce)


def replica(is_new: bool = False) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(is_new)
    model = torch.nn.Linear(3, 2, bias=False)
    model.register_buffer("nothing", torch.empty(0))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    if not is_new:
        model(torch.ones(3)).sum().backward()
        optimizer.step()
    return model, optimizer


def values(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> list[object]:
    return [part.tensor.tolist() for part in parts_of(model, optimizer)]


@on_ranks(3)
def test_a_row_is_its_rank_s_own_or_is_left_out(rank):
    communicator = byzccl.Communicator()
    rows = torch.tensor([[-1, 0], [2**63 - 1, -(2**63)], [5, 2**53 + 1]])
    table, ranks = ReductionSequence(communicator).gather(rows[rank])
    assert ranks == (0, 1, 2) and torch.equal(table, rows)
    for name, lie in LIES.items():
        with lying(lie, rank == LIAR):
            table, ranks = ReductionSequence(communicator).gather(rows[rank])
        assert all(torch.equal(table[r], rows[r]) for r in ranks if r != LIAR), name


@on_ranks(N)
def test_a_liar_neither_hides_a_drift_nor_has_a_right_replica_changed_or_named(rank):
    for name, lie in LIES.items():
        model, optimizer = replica()
        right = values(model, optimizer)
        for drifted in (None, NEW):
            if rank == drifted:
                model.weight.data += 1
            with lying(lie, rank == LIAR):
                found = byzccl.check_replicas(model, optimizer)
            assert values(model, optimizer) == right, name
            assert {one.rank for one in found} <= {LIAR, drifted}, name


@on_ranks(N)
def test_a_liar_that_spoils_all_names_does_not_hide_that_replicas_differ(rank):
    model, _ = replica(rank == NEW)
    with lying(LIES["nan"], rank == LIAR), pytest.raises(byzccl.DriftError) as told:
        byzccl.check_replicas(model, heal=False)
    assert "nobody can be named" in str(told.value) and told.value.drifts == ()


@on_ranks(N)
def test_a_rank_whose_message_is_corrupted_still_refuses_values_that_it_did_not_keep(rank):
    model, _ = replica(rank == NEW)
    with lying(LIES["nan"], rank == LIAR):
        if rank != NEW:
            byzccl.check_replicas(model)
            return
        with (
            mock.patch("byzccl._monitor.replicas.drift.Part.take", lambda part, flat: flat.add_(1)),
            pytest.raises(byzccl.DriftError, match="rank 3 did not keep"),
        ):
            byzccl.check_replicas(model)


@on_ranks(N)
def test_a_rank_whose_message_is_corrupted_still_refuses_the_values_of_other_tensors(rank):
    model, _ = replica(rank == NEW)
    before = model.weight.tolist()
    error = byzccl.MismatchError if rank == NEW else byzccl.TransportError
    with lying(LIES["nan"], rank == LIAR), pytest.raises(error):
        byzccl.check_replicas(torch.nn.Sequential(model) if rank == NEW else model, timeout=3)
    assert model.weight.tolist() == before


@on_ranks(4)
def test_bits_that_most_ranks_do_not_hold_are_not_taken(rank):
    """Only half of the ranks send correct values, so the malicious rank can move the median.

    That median is never written, so it does not matter whether its checksum could be forged.
    """
    model, _ = replica(rank == NEW)
    before = model.weight.tolist()
    healed = (1, model.weight.detach().view(torch.int16).numel())
    with (
        lying(lambda x: x + 1000 if x.shape == healed else x, rank == LIAR),
        pytest.raises(byzccl.DriftError, match="weight, and no majority agrees"),
    ):
        byzccl.check_replicas(model)
    assert model.weight.tolist() == before


def test_one_of_two_ranks_is_no_majority_however_large_its_vote():
    def body(rank):
        exchanges = ReductionSequence(byzccl.Communicator())
        with lying(lambda x: x + 2, rank == LIAR):
            return exchanges.majority(torch.tensor([[STEP]]), lambda _, held: held)

    assert run(2, body) == [[False]] * 2


def join(port: int, rank: int) -> tuple[int, list[object]]:
    store = dist.TCPStore("127.0.0.1", port, is_master=False)
    model, optimizer = replica(rank == NEW)
    rendezvous = byzccl.Rendezvous(store, rank, N, 20)
    return rendezvous.join(model, optimizer, 0 if rank == NEW else STEP), values(model, optimizer)


@pytest.mark.parametrize("name", ["more", "nan"])
@on_ranks(N, init=False)
def test_a_liar_chooses_neither_the_step_nor_the_replica_of_one_that_joins(rank, name, port):
    with lying(LIES[name], rank == LIAR):
        assert join(port, rank) == (STEP, values(*replica()))


@on_ranks(N, init=False)
def test_nor_does_a_rank_that_alters_what_it_combines_or_relays(rank, port):
    """Under `sharded`, the last rank would own all of these small vectors."""
    with inject(deceit="tamper" if rank == N - 1 else "none"):
        assert join(port, rank) == (STEP, values(*replica()))
        model, _ = replica(rank == NEW)
        assert byzccl.check_replicas(model) == (Drift(NEW, "weight", 1),)
    assert torch.equal(model.weight, replica()[0].weight)
