# SPDX-License-Identifier: MIT
"""Experts on a mesh of their own."""

import logging

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from mixtures import WIDTH, Mixture, mesh_with
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.fsdp._fully_shard import _fsdp_common
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor import Shard

import byzccl
from byzccl.attack import DefectiveCollectives, DefectiveKernels, inject
from ranks import listen, on_ranks

N, BAD = 6, 3
"""With two experts, the bad rank holds the rare one, of which rank 0 has no replica."""
both = pytest.mark.parametrize("hsdp", [False, True], ids=["FSDP", "HSDP"])


def mixture(experts=2, hsdp=False, rare=0.02, **options):
    mesh = mesh_with(dp=N // experts, one=1, ep=experts)
    torch.manual_seed(0)
    model = Mixture(mesh["ep"].get_group(), rare)
    if hsdp:
        return model.shard(mesh["dp", "ep"], mesh["dp", "one"], **options)
    return model.shard(mesh_with(dp=N), mesh["dp"], **options)


def values(module):
    return torch.cat([each.detach().to_local().flatten() for each in module.parameters()])


def train(model, steps=range(3)):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in steps:
        torch.default_generator.manual_seed(100 * step + dist.get_rank())
        optimizer.zero_grad()
        (model(torch.randn(32, WIDTH)) - 1).square().mean().backward()
        optimizer.step()
    return values(model)


def with_code(code, lines):
    return [line for line in lines if f"[{code}]" in line]


@both
@on_ranks(N, limit=120)
def test_healthy_experts_get_the_plain_mean_however_few_tokens_they_have(hsdp):
    said = listen()
    for rare, dtype in (0, None), (0.02, None), (0.02, torch.bfloat16):
        policy = MixedPrecisionPolicy(dtype)
        plain, model = (mixture(2, hsdp, rare, mp_policy=policy) for _ in range(2))
        robust = byzccl.robustify(model, against="faults", verify_every=4)
        error = (train(model, range(12)) - train(plain, range(12))).abs().max()
        assert error < (1e-3 if dtype else 1e-6) and not any(robust.altered) and said == []
        assert robust.metrics()["byzccl/last_clean_step"] == 8
        assert robust.reports()["experts 1" if hsdp else "expert"].n == 3
        robust.watch.close()


@on_ranks(N, limit=120)
def test_one_message_gives_the_share_and_each_mesh_keeps_its_divisor(rank):
    for experts, share in (2, "100.0%"), (3, "40.0%"), (6, "25.0%"):
        plain, model = mixture(experts, rare=0.5), mixture(experts, rare=0.5)
        for each in plain, model:
            each.expert.set_gradient_divide_factor(N)
            each.expert.set_force_sum_reduction_for_comms(True)
        said, warned = listen(logging.INFO), listen()
        byzccl.robustify(model, against="faults")
        torch.testing.assert_close(train(model), train(plain))
        told = with_code("guarded-share", said)
        assert [f"guards {share}" in x and "all-to-all" in x for x in told] == [True] * (rank == 0)
        assert warned == told * (experts > 2)


@on_ranks(N, limit=120)
def test_the_rule_fits_the_number_of_replicas():
    for experts, options, expected in [
        (2, {"rule": "guarded_mean(f=2)"}, "guarded_mean(f=1)"),
        (2, {"rule": "krum(f=1)"}, "clipped_mean(f=1,centered=1)"),
        (2, {"against": "attackers"}, "arc+nnm+geometric_median(f=1)"),
        (3, {"against": "attackers"}, "mean"),
        (3, {}, "mean"),
        (3, {"algorithm": "sharded"}, "mean"),
    ]:
        robust = byzccl.robustify(model := mixture(experts), **options)
        assert train(model, range(2)).isfinite().all()
        assert robust.reports()["expert"].rule == byzccl._C.Rule(expected).text
    robust.rule = "median"
    train(model, range(1))
    assert robust.reports()["expert"].rule == "median"


@both
@on_ranks(N, limit=120)
def test_a_spike_in_an_expert_is_limited_even_if_no_other_replica_has_tokens(rank, hsdp):
    for rare, spike in (0, 1e6), (0.5, 1e6), (0.5, torch.nan):
        spikes, said, model = [], listen(), mixture(2, hsdp, rare)
        # The expert is the first to be reduced in a step.
        with inject(tamper=lambda x, due=spikes: due and x[:1].fill_(due.pop())):
            robust = byzccl.robustify(model, against="faults", verify_every=3)
        train(model, range(2))
        spikes += [spike] * (rank == BAD)
        assert (train(model, range(2, 6)) - train(mixture(2, hsdp, rare), range(6))).norm() < 0.02
        assert robust.metrics()["byzccl/altered_gradients"] == 1
        assert robust.altered[BAD // 2 if hsdp else BAD] == rank % 2
        named = [f"rank {BAD} " in line for line in with_code("expert-outlier", said)]
        assert named == [True] * (rank < 2)
        robust.watch.close()


@on_ranks(N, limit=120)
def test_experts_accept_outliers_that_several_replicas_have_had(rank):
    for size, ranks, ceiling, altered in [
        (30, (0, 2, 4), None, 2),
        (30, (0,), None, 3),
        (1e5, (0, 2, 4), None, 9),
        (1e5, (0, 2, 4), 1e9, 2),
    ]:
        spikes, model = [], mixture(rare=0.5)
        with inject(tamper=lambda x, due=spikes: due and x[:1].fill_(due.pop())):
            robust = byzccl.robustify(model, against="faults", ceiling=ceiling)
        torch.manual_seed(rank)
        for step in range(20):
            spikes += [size] * (step >= 2 and step % N == rank and rank in ranks)
            model.zero_grad()
            (model(torch.randn(32, WIDTH)) - 1).square().mean().backward()
        assert sum(robust.altered) == altered * (rank % 2 == 0), (size, ranks, ceiling)


@on_ranks(N, limit=120)
def test_an_expert_is_healed_from_its_own_replicas(rank):
    robust = byzccl.robustify(model := mixture(2, True, 0.5), against="faults", verify_every=3)
    train(model, range(2))
    model.expert.weight.data.to_local()[0, 0] += 0.1 * (rank == BAD)
    train(model, range(2, 12))
    dist.all_gather_object(every := [None] * N, values(model.expert).tolist())
    assert every == every[:2] * 3 and every[0] != every[1]
    metrics = robust.metrics()
    assert (metrics["byzccl/damaged_replicas"], metrics["byzccl/last_clean_step"]) == (1, 9)
    robust.watch.close()


@pytest.mark.fresh_ranks
@on_ranks(N, limit=120)
def test_all_ranks_learn_of_a_wrong_sum_of_experts(rank, tmp_path, cli):
    for kind, is_discarded in ("nan", True), ("zeros", False):
        model, log = mixture(rare=0.5), tmp_path / kind
        with DefectiveCollectives(0, "byzccl", kind=kind) as link:
            rates = []
            with inject(tamper=lambda _, due=rates: setattr(link, "rate", due.pop() if due else 0)):
                robust = byzccl.robustify(model, verify_every=4, log=log, on_fault="warn")
            train(model, range(6))
            rates.append(rank == BAD)
            assert train(model, range(6, 15)).isfinite().all()
        metrics = {name[7:]: value for name, value in robust.metrics().items()}
        assert (metrics["wrong_sums"], metrics["discarded_sums"]) == (1, is_discarded)
        assert metrics["last_clean_step"] == (12 if is_discarded else 4)
        (verdict,) = robust.verdicts()
        assert verdict.outcome == "collective" and "experts' replicas on rank 1" in verdict.reason
        robust.watch.close()
        assert rank > 0 or "experts' replicas" in cli("top", log, "--json")[1]


@pytest.mark.fresh_ranks
@on_ranks(N, limit=120)
def test_a_faulty_device_is_excluded_from_its_experts_too(rank):
    with DefectiveKernels(rank == BAD, kind="scale"):
        robust = byzccl.robustify(model := mixture(rare=0.5), verify_every=1, on_fault="warn")
        train(model, range(7))
    assert [(each.job_rank, each.outcome) for each in robust.verdicts()] == [(BAD, "device")]
    assert list(robust.reports()["expert"].participating) == ([0, 2] if rank % 2 else [0, 1, 2])


@on_ranks(N, limit=120)
def test_all_ranks_have_the_same_state_and_resume_from_it(tmp_path):
    robust = byzccl.robustify(model := mixture(), against="faults")
    train(model)
    dcp.save({"byzccl": robust}, checkpoint_id=tmp_path)
    resumed = byzccl.robustify(other := mixture(), against="faults")
    other.load_state_dict(model.state_dict())
    dcp.load({"byzccl": resumed}, checkpoint_id=tmp_path)
    assert resumed.state_dict() == robust.state_dict()
    assert torch.equal(train(other, range(3, 6)), train(model, range(3, 6)))
    return robust.state_dict()


@on_ranks(N, limit=120)
def test_experts_alone_can_be_trained():
    plain, model = mixture(rare=0.5), mixture(rare=0.5)
    for each in plain, model:
        each.requires_grad_(False).expert.requires_grad_(True)
    robust = byzccl.robustify(model, against="faults", verify_every=2)
    torch.testing.assert_close(train(model, range(10)), train(plain, range(10)))
    assert robust.report().n == 3 and robust.metrics()["byzccl/last_clean_step"] > 0
    robust.watch.close()


@pytest.mark.skipif(
    not hasattr(_fsdp_common, "ShardPlacementResult"), reason="this torch has one mesh per module"
)
@on_ranks(N, limit=120)
def test_one_module_may_have_several_meshes():
    mesh = mesh_with(dp=3, one=1, ep=2)
    info = _fsdp_common.FSDPMeshInfo(mesh["dp"], shard_mesh_dim=0)
    torch.manual_seed(0)
    model = Mixture(mesh["ep"].get_group())
    own = dict.fromkeys(
        model.expert.parameters(), _fsdp_common.ShardPlacementResult(Shard(0), info)
    )
    fully_shard(model, mesh=mesh_with(dp=N), shard_placement_fn=own.get)
    robust = byzccl.robustify(model, against="faults")
    torch.testing.assert_close(train(model), train(mixture()))
    assert {name: each.n for name, each in robust.reports().items()} == {"": N, "[1]": 3}


@on_ranks(N)
def test_a_refusal_says_what_works():
    model = mixture()
    with pytest.raises(byzccl.InvalidArgument, match=r"byzccl\.verify"):
        byzccl.robustify(model, probe_every=5)
    with pytest.raises(byzccl.InvalidArgument, match="Scale each rank's loss"):
        byzccl.robustify(model, weights=5)
    robust = byzccl.robustify(model)
    with pytest.raises(byzccl.InvalidArgument, match="Scale each rank's loss"):
        robust.participating = False
    mesh = mesh_with(dp=3, one=1, ep=2)
    for refused in Mixture(None).shard(mesh["dp"], mesh["ep"]), Mixture(None):
        with pytest.raises(byzccl.InvalidArgument, match=r"byzccl\.verify"):
            byzccl.robustify(refused)


@on_ranks(8, limit=120)
def test_each_stage_of_a_pipeline_may_have_experts(rank):
    dense, sparse, results = mesh_with(pp=2, dp=4), mesh_with(pp=2, dp=2, ep=2), []
    said = listen()
    for is_guarded in False, True:
        torch.manual_seed(rank)
        model = Mixture(sparse["ep"].get_group(), 0.2).shard(dense["dp"], sparse["dp"])
        robust = is_guarded and byzccl.robustify(model, against="faults", verify_every=2)
        stage = PipelineStage(model, rank // 4, 2, torch.device("cpu"), group=dense.get_group("pp"))
        schedule = Schedule1F1B(stage, 2, loss_fn=torch.nn.MSELoss())
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for x in torch.randn(10, 32, WIDTH):
            optimizer.zero_grad()
            schedule.step(*[x] * stage.is_first, target=x + 1 if stage.is_last else None)
            optimizer.step()
        results.append(values(model))
    torch.testing.assert_close(*results)
    assert robust.metrics()["byzccl/last_clean_step"] > 0 and robust.reports()["expert"].n == 2
    assert said == with_code("guarded-share", said)
    robust.watch.close()
