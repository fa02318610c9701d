# SPDX-License-Identifier: MIT
"""Against faults, a job with more voters than a rule takes is divided into subgroups."""

from functools import partial

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

import byzccl
from bad_link import FAULTS, net, trainer, wrapped
from byzccl import _C
from byzccl._rules.rule import core_rule
from byzccl._training import setting
from byzccl.attack import DefectiveKernels
from byzccl.integrations.local_sgd import RobustModelAverager
from byzccl.options import DdpKeywords, FsdpKeywords
from ranks import on_ranks, run
from shards import unreduced
from subgrouped import OUTLIER, check_death, check_outlier, check_sums

pytestmark = pytest.mark.fresh_ranks
LIMIT = 180


@pytest.fixture
def small(monkeypatch):
    monkeypatch.setenv("BYZCCL_SUBGROUP_VOTERS", "3")


def chosen(keywords, ranks, rule=None, **given):
    rule, options, _ = setting.choose(setting.arguments_of(rule, keywords, FAULTS | given), ranks)
    core_rule(rule).check_ranks(ranks, options._core())
    return _C.count_subgroups(options._core(), ranks), core_rule(rule).terms[0][1]["f"]


def test_only_a_job_that_no_rule_takes_gets_subgroups(monkeypatch):
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    assert chosen(FsdpKeywords, 256) == chosen(DdpKeywords, 16_384) == (1, 64)
    assert chosen(FsdpKeywords, 512) == (8, 16)
    assert chosen(FsdpKeywords, 16_384) == (256, 16)
    assert chosen(DdpKeywords, 257 * 8) == (33, 15)
    assert chosen(DdpKeywords, 257 * 8, ranks_per_voter=8) == (5, 12)


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        (
            {"against": None, "rule": "guarded_mean(f=1)", "algorithm": "sketched"},
            "at most 256 voters",
        ),
        ({"rule": "krum(f=1)"}, "cannot run krum"),
        ({"integrity": "checked"}, "integrity"),
        ({"integrity": "none"}, "integrity"),
        ({"history": True}, "history"),
        ({"survive": True}, "survive"),
        ({"probe_every": 5}, "probe"),
        ({"robust_buffers": True}, "robust_buffers"),
    ],
)
def test_an_option_that_needs_one_decision_is_refused(given, reason):
    with pytest.raises(byzccl.InvalidArgument, match=f"need subgroups.*{reason}"):
        chosen(DdpKeywords, 257, **given)


@pytest.mark.parametrize(
    ("wrapper", "n", "options"),
    [
        ("fsdp", 12, {}),
        ("fsdp", 7, {}),
        ("hsdp", 12, {}),
        ("ddp", 7, {}),
        ("ddp", 12, {"ranks_per_voter": 2}),
    ],
    ids=["fsdp", "uneven fsdp", "hsdp", "uneven ddp", "voters"],
)
def test_the_sum_spans_all_ranks_and_an_outlier_reaches_the_log(
    small, tmp_path, wrapper, n, options
):
    def body(rank):
        check_sums(wrapper, "cpu", **options)
        check_outlier(wrapper, "cpu", tmp_path / "run.jsonl", **options)

    run(n, body, limit=LIMIT)


def test_all_subgroups_blame_a_dead_rank(small):
    run(11, lambda _: check_death("cpu"), lost={10}, limit=LIMIT)


@on_ranks(7, limit=LIMIT)
def test_bfloat16_checkpoints_and_later_options(rank, small, tmp_path):
    with trainer("nan", compress="bf16", **FAULTS) as job:
        robust, mean = job.robust, unreduced(7, net).mean(0)
        assert (job.gradient() - mean).norm() < 0.02 * mean.norm()
        job.backward(factor=1e5 if rank == OUTLIER else 1)
        own = robust.state_dict()
        dcp.save({"byzccl": own}, checkpoint_id=tmp_path)
        loaded = {"byzccl": byzccl.robustify(wrapped("ddp"), **FAULTS).state_dict()}
        dcp.load(loaded, checkpoint_id=tmp_path)
        dist.broadcast_object_list(of_first := [own])
        for state in loaded["byzccl"], of_first[0], own:
            robust.load_state_dict(state)
            assert (job.gradient() - mean).norm() < 0.02 * mean.norm()
            assert robust.state_dict()["steps"] == 3
        assert robust.altered[OUTLIER] == rank % 2 and job.sums() == (0, 0)
        raising = partial(byzccl.watch, robust, on_exceed="raise")
        for refused in robust.probe, robust.check_replicas, raising:
            with pytest.raises(byzccl.InvalidArgument, match="need subgroups"):
                refused()
        byzccl.watch(robust, on_exceed="warn", measure_every=1)
        job.backward()
        assert [each.rank for each in robust.watch.ranks()] == [*range(rank % 2, 7, 2)]


@on_ranks(7, limit=LIMIT)
def test_local_sgd_finds_one_center_for_all_subgroups(rank, small):
    model = torch.nn.Linear(8, 8, bias=False)
    model.weight.data, model.weight.grad = 5 + torch.eye(8).roll(rank, 0), torch.zeros(8, 8)
    dist.all_reduce(total := model.weight.data.clone())
    averager = RobustModelAverager(model, period=1, rule="clipped_mean(f=1)", **FAULTS)
    averager.average_parameters(model.parameters())
    torch.testing.assert_close(model.weight.data, total / 7)


@on_ranks(7, limit=LIMIT)
def test_verification_spans_all_ranks_and_each_subgroup_excludes_a_device(rank, small):
    with (
        DefectiveKernels(0, seed=rank) as kernels,
        trainer("nan", verify_every=1, **FAULTS) as job,
    ):
        alone = unreduced(7, net)
        robust, optimizer = job.robust, torch.optim.SGD(job.model.parameters(), lr=0)

        def train(steps):
            for _ in range(steps):
                gradient = job.gradient()
                optimizer.step()
            return gradient

        train(5)
        assert robust.metrics()["byzccl/last_clean_step"] >= 0 and robust.verdicts() == ()
        kernels.rate = 0.5 * (rank in (3, 6))
        torch.testing.assert_close(train(14), alone[[0, 1, 2, 4, 5]].mean(0))
        assert {x.job_rank for x in robust.verdicts() if x.outcome == "device"} == {3, 6}
        assert [k for k, count in enumerate(robust.excluded) if count] == [3, 6]
        kernels.rate = 0
        train(3)
        robust.watch.release(3)
        torch.testing.assert_close(train(1), alone[:6].mean(0))
