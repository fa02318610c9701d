# SPDX-License-Identifier: MIT
"""The history filter under robustify."""

import io
import itertools
import logging

import pytest
import torch
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
import shards
from ranks import die, listen, on_ranks

BAD = 2
RULE = "arc+nnm+geometric_median(f=1)"
SKETCHED = {"algorithm": "sketched", "history": True}


class Echo(torch.nn.Module):
    """Its gradient is its input."""

    def __init__(self):
        super().__init__()
        self.parts = torch.nn.ParameterList(torch.zeros(1200) for _ in range(3))

    def forward(self, x):
        return torch.cat(list(self.parts)) @ x


def ddp():
    """DDP rebuilds its one bucket into several after the first step."""
    return DistributedDataParallel(Echo(), bucket_cap_mb=0.004)


def rows(step, n=4):
    """The bad rank sends the same vector in every step, which is no outlier in any of them."""
    x = torch.randn(n, 3600, generator=torch.Generator().manual_seed(step))
    x[BAD] = 1
    return x


def reduce(model, x):
    model.zero_grad()
    model(x).backward()
    return shards.gradients(model)


@pytest.mark.quick("False-{}", "True-{}")
@pytest.mark.parametrize(
    ("is_sharded", "options"),
    [(False, {}), (False, {"algorithm": "ring"}), (True, {}), (False, SKETCHED), (True, SKETCHED)],
    ids=str,
)
@on_ranks(4)
def test_a_steady_bias_is_left_out_also_after_a_restart(rank, is_sharded, options):
    def start():
        model = fully_shard(Echo()) if is_sharded else ddp()
        return model, byzccl.robustify(model, against="attackers", **options)

    model, robust = start()
    for step in range(16):
        gradient = reduce(model, rows(step)[rank])
        if step < 3:
            torch.testing.assert_close(gradient, rows(step).mean(0))
    assert [bool(count) for count in robust.excluded] == [False, False, True, False]
    torch.save(robust.state_dict(), file := io.BytesIO())
    model, robust = start()
    robust.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    for step in range(16, 30):
        torch.testing.assert_close(reduce(model, rows(step)[rank]), rows(step)[[0, 1, 3]].mean(0))
    robust.watch.look()
    assert [suspect.rank for suspect in robust.suspects()] == [BAD]
    return robust.state_dict()["histories"]


@pytest.mark.parametrize(
    "options", [{}, {"static_graph": True}, {"gradient_as_bucket_view": True}], ids=str
)
@on_ranks(4)
def test_a_step_has_one_round_of_headers_once_its_buckets_repeat(rank, options):
    model = DistributedDataParallel(Echo(), bucket_cap_mb=0.004, **options)
    robust = byzccl.robustify(model, against="attackers")
    rounds = []
    for step in range(5):
        x = rows(step, 7)[3:]
        torch.testing.assert_close(reduce(model, x[rank]), x.mean(0))
        rounds.append(sum(span.phase == "headers" for span in robust.report().spans))
    assert sorted(rounds) == [1, 1, 1, 2, 4]  # One step has three new buckets.


@on_ranks(4)
def test_the_watch_names_a_rank_that_a_budget_never_sees(rank):
    robust = byzccl.robustify(model := shards.sharded(), "guarded_mean(f=1)", history=True)
    for step in range(4):
        model(shards.batch(rank, step)).square().mean().mul(1000 if rank == BAD else 1).backward()
    robust.watch.look()
    assert [(each.rank, each.only_warns) for each in robust.suspects()] == [(BAD, False)]


@on_ranks(4)
def test_one_warning_says_that_the_filter_keeps_standing_aside(rank):
    robust, lines = byzccl.robustify(model := ddp(), against="attackers"), listen()
    for step in range(65):
        reduce(model, (rows(step, 7) + rows(1000, 7))[3 + rank])
        assert step < 10 or robust.report().filter_stood_aside
    found = [line for line in lines if "the history filter was inactive in 50 of" in line]
    assert len(found) == (rank == 0)


@on_ranks(4)
def test_a_wider_limit_is_logged_once_more_than_f_ranks_repeat_outliers(rank):
    robust, lines = byzccl.robustify(model := ddp(), against="attackers"), listen(logging.INFO)
    for rare, expected in ({1}, 0), ({0, 1}, rank == 0):
        for step in range(24):
            scale = 100 if rank in rare and step % 6 == rank + 2 else 1
            reduce(model, scale * rows(100 * len(rare) + step, 7)[3 + rank])
        robust.watch.look()
        assert sum("limit has widened" in line for line in lines) == expected, lines


@pytest.mark.parametrize("rule", [RULE, "krum(f=1)", "mda(f=1)", "clipped_mean(f=1)"])
@on_ranks(5)
def test_on_sketches_a_seeded_job_repeats_and_its_sums_are_checked(rank, rule):
    def train():
        robust = byzccl.robustify(model := ddp(), rule, history_seed=3, **SKETCHED)
        for step in range(20):
            reduce(model, rows(step, 5)[rank])
            assert robust.report().check.finding == "correct"
        assert robust.report().filtered == (BAD,)
        robust.watch.look()
        return robust.state_dict()["histories"]

    assert train() == train()


@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("against", ["faults", "attackers"])
@on_ranks(4)
def test_outliers_of_more_than_f_ranks_get_a_warning_or_a_higher_ceiling(rank, against, is_sharded):
    lines = listen()
    for rare, ceiling in itertools.product([{1}, {0, 1, 2}], [None, 1e6]):
        model = fully_shard(Echo()) if is_sharded else ddp()
        robust = byzccl.robustify(model, against=against, ceiling=ceiling)
        lines.clear()
        for step in range(29):
            x = rows(step, 7)[3:]
            x[[each for each in rare if step % 6 == 4 - (each + 2) % 3]] *= 1e4
            gradient = reduce(model, x[rank])
        robust.watch.look()
        assert torch.allclose(gradient, x.mean(0), atol=1e-2) == bool(ceiling and len(rare) > 1)
        found = [line for line in lines if "[above-ceiling]" in line and "ceiling=" in line]
        assert len(found) == (not ceiling and len(rare) > 1 and rank == 0), lines


@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("against", ["faults", "attackers"])
@on_ranks(4)
def test_more_than_f_huge_gradients_in_one_step_get_a_warning(rank, against, is_sharded):
    lines = listen()
    for huge, ceiling in (1, None), (2, None), (2, 1e6):
        model = fully_shard(Echo()) if is_sharded else ddp()
        robust = byzccl.robustify(model, against=against, ceiling=ceiling)
        lines.clear()
        for step in range(11):
            reduce(model, rows(step, 7)[3 + rank] * (1e4 if step == 8 and rank < huge else 1))
        robust.watch.look()
        found = ["step 8" in line for line in lines if "[too-many-above-ceiling]" in line]
        assert found == [True] * (huge == 2 and not ceiling and rank == 0), lines


@on_ranks(3)
def test_a_ceiling_that_cannot_apply_is_refused(rank):
    for ceiling in (0, 9, float("inf"), float("nan"), "high", True):
        with pytest.raises(byzccl.InvalidArgument, match="ceiling must be"):
            byzccl.robustify(ddp(), against="faults", ceiling=ceiling)
    for options in (
        {"rule": RULE},
        {"against": "faults", "rule": RULE},
        {"against": "attackers", "momentum": 0.5},
    ):
        with pytest.raises(byzccl.InvalidArgument, match="ceiling needs the history filter"):
            byzccl.robustify(ddp(), ceiling=1e6, **options)


@pytest.mark.parametrize("options", [{}, SKETCHED], ids=str)
@on_ranks(5, lost=[1])
def test_the_survivors_keep_their_histories(rank, options):
    robust = byzccl.robustify(
        model := ddp(), against="attackers", survive=True, timeout=10, **options
    )
    for step in range(22):
        if (rank, step) == (1, 18):
            die()
        reduce(model, rows(step, 5)[rank])
        assert step < 14 or robust.report().filtered == (BAD,)
    assert robust.lost == (1,)


@on_ranks(4)
def test_accumulated_passes_add_up_as_under_plain_ddp(rank):
    byzccl.robustify(model := ddp(), against="attackers")
    for step in range(4):
        model(rows(step)[rank]).backward()
    torch.testing.assert_close(shards.gradients(model), sum(rows(k).mean(0) for k in range(4)))


@on_ranks(4)
def test_momentum_replaces_the_filter(rank):
    byzccl.robustify(recipe := ddp(), against="attackers", momentum=0.5)
    byzccl.robustify(named := ddp(), RULE, momentum=0.5)
    for step in range(12):
        assert torch.equal(reduce(recipe, rows(step)[rank]), reduce(named, rows(step)[rank]))


@on_ranks(4)
def test_options_that_exclude_the_filter_are_refused_only_if_it_was_asked_for(rank):
    with pytest.raises(byzccl.InvalidArgument, match="history cannot"):
        byzccl.robustify(ddp(), history=True, planned=True)
    for options in ({"algorithm": "sketched"}, {"planned": True}):
        robust = byzccl.robustify(model := ddp(), against="attackers", integrity="none", **options)
        reduce(model, rows(0)[rank])
        assert robust.state_dict()["histories"] == ()
    with pytest.raises(byzccl.InvalidArgument, match="history_seed needs history"):
        byzccl.robustify(ddp(), history_seed=1)
    communicator = byzccl.Communicator()
    with pytest.raises(byzccl.InvalidArgument, match=r"must be a byzccl\.HistoryFilter"):
        communicator.all_reduce(torch.ones(4), RULE, history_filter=True)
    history = byzccl.HistoryFilter() if rank == 0 else None
    with pytest.raises(byzccl.MismatchError, match="history"):
        communicator.all_reduce(torch.ones(4), RULE, history_filter=history).wait()
