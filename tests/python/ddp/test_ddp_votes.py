# SPDX-License-Identifier: MIT
"""Ranks under DDP that have different numbers of samples, or none."""

import pytest
import torch
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl.attack import inject
from ranks import listen, on_ranks
from replicas import SMALL_BUCKETS, WIDTH, Net, gradients, model, once

TOKENS = [12, 9, 14, 10, 11]


def linear() -> torch.nn.Module:
    """Returns a model without BatchNorm, whose statistics would depend on the rank's samples."""
    torch.manual_seed(4)
    return torch.nn.Sequential(
        torch.nn.Linear(WIDTH, WIDTH), torch.nn.Tanh(), torch.nn.Linear(WIDTH, 3)
    )


def samples(rank: int) -> torch.Tensor:
    return torch.randn(TOKENS[rank], WIDTH, generator=torch.Generator().manual_seed(rank))


@pytest.mark.quick
@on_ranks(5)
def test_weighted_gradients_are_those_of_all_samples_together(rank):
    alone = linear()
    alone(torch.cat([samples(r) for r in range(5)])).square().mean().backward()
    expected = gradients(alone)
    ddp = DistributedDataParallel(linear(), **SMALL_BUCKETS)
    robust = byzccl.ddp.robustify(ddp, "guarded_mean(f=1)", weights=1)
    for _ in range(2):  # Buckets are rebuilt after the first step.
        ddp.zero_grad()
        robust.weights = TOKENS[rank]
        ddp(samples(rank)).square().mean().backward()
        torch.testing.assert_close(gradients(ddp), expected, rtol=1e-4, atol=1e-6)
    weights = torch.tensor(TOKENS).double() / sum(TOKENS)
    torch.testing.assert_close(robust.report().weights, weights)


@pytest.mark.parametrize("algorithm", ["sharded", "ring"])
@on_ranks(4)
def test_against_attackers_most_ranks_decide_whether_there_are_weights(rank, algorithm):
    def trained(weights):
        ddp, lines = DistributedDataParallel(linear(), **SMALL_BUCKETS), listen()
        options = {"algorithm": algorithm, "audit_rate": 1, "weights": weights[rank]}
        byzccl.robustify(ddp, against="attackers", **options)
        for _ in range(2):
            ddp.zero_grad()
            ddp(samples(rank)).square().mean().backward()
        return gradients(ddp).tolist(), [line.split(",")[0] for line in lines]

    unweighted, weighted = trained([None] * 4)[0], trained([9, 14, 12, 12])[0]
    assert unweighted != weighted
    assert trained([None, 8, None, None]) == (
        unweighted,
        ["[mixed-weights] rank 1 gave a weight"] * (rank == 0),
    )
    assert trained([9, 14, None, 12]) == (
        weighted,
        ["[mixed-weights] rank 2 gave no weight"] * (rank == 0),
    )
    with pytest.raises(RuntimeError, match="ranks 0, 3 gave a weight, unlike the others: either"):
        trained([9, None, None, 12])


@pytest.mark.parametrize("shared", ["ranks_per_voter", "parts"])
@on_ranks(6)
def test_one_rank_of_a_shared_vote_cannot_fail_a_checked_reduction_by_its_weight(rank, shared):
    communicator, lines = byzccl.Communicator(integrity="checked", **{shared: 2}), listen()

    def mean(weights):
        x = torch.full((8,), float(rank // 2))
        communicator.all_reduce(x, "mean", weights=weights[rank]).wait()
        return x[0].item()

    assert mean([None, None, None, None, None, 50]) == pytest.approx(1)
    if rank == (0 if shared == "parts" else 4):
        assert [line.split(",")[0] for line in lines] == ["[mixed-weights] rank 5 gave a weight"]
    last = 4 if shared == "parts" else 2  # It is the other part's weight, or the lower median.
    assert mean([2, 2, 3, 3, None, 4]) == pytest.approx((3 + 2 * last) / (5 + last))


@on_ranks(3)
def test_without_integrity_checks_a_missing_weight_is_an_error_that_names_the_rank(rank):
    with pytest.raises(byzccl.InvalidArgument, match="rank 2 gave no weight, unlike the others"):
        byzccl.all_reduce(torch.ones(4), "mean", weights=None if rank == 2 else 5)


@on_ranks(4)
def test_a_rank_without_data_has_no_vote(rank):
    ddp = model()
    robust = byzccl.ddp.robustify(ddp, "krum(f=0)")
    robust.participating = rank != 1
    loss = ddp(torch.full((4, WIDTH), torch.nan) if rank == 1 else torch.ones(4, WIDTH))
    loss.square().mean().backward()
    assert gradients(ddp).isfinite().all()
    assert robust.report().participating == (0, 2, 3) and 1 not in robust.report().excluded
    assert robust.excluded[1] == 0
    robust.participating = rank == 0
    with pytest.raises(RuntimeError, match="not participating: 1, 2, 3"):
        once(ddp, rank, 1)
    assert isinstance(robust.error, byzccl.InvalidArgument)
    robust.participating = True
    once(ddp, rank, 2)
    assert robust.report().participating == (0, 1, 2, 3)
    return gradients(ddp)


@on_ranks(4)
def test_ranks_that_have_joined_can_stay_out_of_the_vote(rank):
    ddp = model()
    robust = byzccl.ddp.robustify(ddp, "median")
    with Join([ddp]):
        for step in range(2 + rank):
            ddp.zero_grad()
            once(ddp, rank, step)
            assert gradients(ddp).count_nonzero() > 0, "zeros have won"
        robust.participating = False
    assert robust.report().participating == (3,)


def train_unevenly(ddp, rank, **options):
    """Returns the gradients of each step. One rank after the other runs out of data."""
    found = []
    with Join([ddp], **options):
        for step in range(2 + 2 * rank):
            ddp.zero_grad()
            x = torch.randn(4096, WIDTH, generator=torch.Generator().manual_seed(9 * step + rank))
            ddp(x).square().mean().backward()
            found.append(gradients(ddp))
    return found


@pytest.mark.parametrize(
    "options",
    [
        {"against": "faults"},
        {"against": "attackers"},
        {"against": "faults", "ranks_per_voter": 2},
        {"rule": "guarded_mean(f=1)", "weights": 3},
        {"rule": "clipped_mean(f=1)", "algorithm": "sketched"},
        {"rule": "krum(f=1)", "algorithm": "ring"},
        {"rule": "multi_krum(f=1, m=4)", "survive": True},
        {"rule": "nnm+trimmed_mean(f=2)"},
        {"rule": "bucketing(s=2)+median"},
        {"rule": "centered_clipping(tau=100)"},
        {"rule": "bulyan(f=0)", "enforce": False},
    ],
    ids=lambda options: "-".join(map(str, options.values())),
)
@on_ranks(6, limit=90)
def test_ranks_that_have_joined_are_no_voters_and_the_scale_is_that_of_plain_ddp(rank, options):
    heard = listen()
    plain, ddp = (DistributedDataParallel(linear(), **SMALL_BUCKETS) for _ in range(2))
    robust = byzccl.robustify(ddp, **options)
    for divides in True, False:
        expected = train_unevenly(plain, rank, divide_by_initial_world_size=divides)
        found = train_unevenly(ddp, rank, divide_by_initial_world_size=divides)
        for step, (ours, theirs) in enumerate(zip(found, expected, strict=True)):
            # The last rank is alone for two steps. Before that, a rule may select some ranks.
            assert (ours - theirs).norm() < (1e-5 if step >= 10 else 0.3) * theirs.norm()
        assert robust.report().participating == (robust.report().n - 1,)
    assert robust.suspects() == () and not any("suspect" in line for line in heard)


@on_ranks(5)
def test_under_join_the_rule_still_outvotes_a_bad_rank_and_an_ignored_one_stays_out(rank):
    ddp = DistributedDataParallel(linear())
    with inject(tamper=(lambda gradient: gradient.mul_(1e6)) if rank == 4 else None):
        robust = byzccl.robustify(ddp, "mda(f=1)")
    byzccl.watch(robust, policy="ignore")
    assert all(each.norm() < 10 for each in train_unevenly(ddp, rank))
    assert [each.rank for each in robust.suspects()] == [4]


@on_ranks(5)
def test_ignored_ranks_take_their_part_of_f_along(rank):
    ddp = model()
    robust = byzccl.ddp.robustify(ddp, "krum(f=1)")
    robust._hook.ignore([2])
    once(ddp, rank, 0)
    assert robust.report().participating == (0, 1, 3, 4)
    robust._hook.ignore([2, 3])
    with pytest.raises(RuntimeError, match="tolerates f = 1, but 2 ranks are ignored"):
        once(ddp, rank, 1)


@on_ranks(2)
def test_mistakes():
    ddp = DistributedDataParallel(Net())
    for options, said in (
        ({"weights": "many"}, "weights must be a number, got str"),
        ({"participating": 1}, "participating must be True or False, got int"),
        ({"momentum": 1.0}, r"momentum must be in \[0, 1\), got 1"),
    ):
        with pytest.raises(byzccl.InvalidArgument, match=said):
            byzccl.ddp.robustify(ddp, "mean", **options)
