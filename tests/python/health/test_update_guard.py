# SPDX-License-Identifier: MIT
"""An optimizer applies no gradient that is not finite, and all else behaves as without byzccl."""

import copy
import cProfile
import pstats

import pytest
import torch
from job_kinds import Ddp, Fsdp
from torch import inf, nan, nn
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl import _C
from byzccl._base.arguments import to_local
from ranks import listen, on_ranks


def is_finite(module):
    return all(to_local(each).isfinite().all() for each in module.parameters())


def codes(lines):
    return [line.split()[0][1:-1] for line in lines if "[shards-trusted]" not in line]


def test_every_layout_is_cleared_in_place_or_counted_as_unreadable():
    (matrix := torch.ones(4, 4))[2, 1] = nan
    gradients = [
        matrix.clone().t(), matrix.to_sparse(), matrix.to(torch.complex64), matrix.half(),
        matrix[:, 1],
    ]  # fmt: skip
    healthy, guard = torch.tensor([3e38, -3e38]), _C.UpdateGuard()
    odd = [torch.ones(2).to(torch.float8_e5m2), torch.ones(1).expand(2), torch.ones(0)]
    assert guard.apply([*gradients, healthy, *odd], enforce=True, begins_update=True) == 2
    assert not any(each.to_dense().any() for each in gradients)
    assert matrix.sum() == 12 and healthy.all() and guard.counts().non_finite == 1


@pytest.mark.parametrize("kind", [Ddp, Fsdp])
@on_ranks(3, limit=120)
def test_every_rule_guards_unless_told_otherwise(rank, kind):
    said = listen()
    for options, is_guarded, count in (
        ({}, True, 1),
        ({"against": "attackers"}, True, 1),
        ({"against": "faults", "enforce": False}, False, 1),
        ({"discard_non_finite": False, "on_fault": "warn"}, False, None),
        ({"rule": "median"}, True, 1),
    ):
        robust = byzccl.robustify((job := kind()).model, **options)
        said.clear()
        for job.scale in 1, nan:
            job.train()
        assert is_finite(job.net) == is_guarded
        assert robust.metrics().get("byzccl/non_finite_updates") == count
        if is_guarded:
            job.scale = 1
            job.train(4)
        robust.watch.close()
        expected = ["non-finite-update"] if rank == 0 and count == 1 else []
        if not is_guarded and rank == 0:  # Closing finds the ruined model.
            expected.append("non-finite-model")
        assert codes(said) == expected


@on_ranks(3)
def test_damage_after_the_reduction_costs_one_tensor_and_its_rank_warns(rank):
    job, said = Fsdp(), listen()
    byzccl.robustify(job.model, against="faults")
    job.passes()
    to_local(job.net[0].weight.grad)[0, 0] = inf if rank == 2 else 1
    job.update()
    assert [bool(to_local(x.grad).any()) for x in job.net[0].parameters()] == [rank != 2, True]
    job.train(4)
    assert codes(said) == ["non-finite-update"] * (rank == 2) and is_finite(job.net)


@pytest.mark.parametrize("fused", [False, True])
@on_ranks(3)
def test_a_scaler_still_skips_its_overflows(fused):
    said, results = listen(), []
    for options in {}, {"discard_non_finite": False}:
        job, scaler = Ddp(), torch.amp.GradScaler("cpu", 2.0**32)
        job.optimizer = torch.optim.Adam(job.net.parameters(), fused=fused)
        job.monitored("robustify", 5, on_fault="raise_if_damaged", **options)
        for _ in range(24):
            job.optimizer.zero_grad()
            with torch.autocast("cpu", torch.float16):
                loss = job.model(torch.randn(48, 16)).float().square().mean()
            scaler.scale(loss).backward()
            scaler.step(job.optimizer)
            scaler.update()
        results.append((scaler.get_scale(), job.checkpoint()))
    assert results[0] == results[1] and 2**10 < results[0][0] < 2**24
    assert "non-finite-update" not in codes(said)


@pytest.mark.parametrize("way", ["closure", "keyword", "compiled", "master weights"])
@on_ranks(1, limit=120)
def test_other_ways_to_step_are_guarded(way):
    byzccl.robustify((job := Ddp()).model, against="faults")
    weight = job.net[0].weight
    stepped = weight.detach().clone() if way == "master weights" else weight
    optimizer = torch.optim.SGD([stepped], 0.1)
    step = torch.compile(optimizer.step, backend="eager") if way == "compiled" else optimizer.step
    for job.scale in nan, 1, nan:
        job.net.zero_grad()
        before = stepped.clone()
        if way in ("closure", "keyword"):
            step(job.passes) if way == "closure" else step(closure=job.passes)
        else:
            job.passes()
            stepped.grad = weight.grad
            step()
        assert torch.equal(before, stepped) == (job.scale != 1)
    assert copy.deepcopy(optimizer).defaults == optimizer.defaults


@on_ranks(1)
def test_the_programs_hook_and_other_models_keep_their_nan():
    byzccl.robustify((job := Ddp()).model, against="faults")
    other, seen, job.scale = nn.Linear(2, 2), [], nan
    job.optimizer.register_step_pre_hook(lambda *_: seen.append(job.net[0].bias.grad.clone()))
    job.passes()
    (other(torch.ones(2)).sum() * nan).backward()
    torch.optim.SGD(other.parameters()).step()
    job.update()
    assert seen[0].isnan().all() and is_finite(job.net) and not is_finite(other)


def calls_of_small_optimizers(layers):
    """Returns the function calls for each optimizer in the first update and in a later one."""
    model = DistributedDataParallel(nn.Sequential(*(nn.BatchNorm1d(4) for _ in range(layers))))
    optimizers = [torch.optim.SGD([each], 1e-3) for each in model.parameters()]
    byzccl.robustify(model, against="faults")
    calls, last = [], model.module[-1].bias
    for step in range(4):
        model.zero_grad()
        (model(torch.randn(8, 4)) * torch.randn(8, 4)).sum().backward()
        last.grad[0], before = nan if step == 2 else 1, last.clone()
        with cProfile.Profile() as profile:
            for optimizer in optimizers:
                optimizer.step()
        assert torch.equal(last, before) == (step == 2)
        calls.append(pstats.Stats(profile).total_calls / len(optimizers))
    return calls[0], calls[-1]


@on_ranks(3)
def test_an_optimizer_for_each_parameter_is_guarded_without_a_walk_of_the_model():
    calls_of_small_optimizers(1)  # The first step of a process imports modules.
    small, large = calls_of_small_optimizers(4), calls_of_small_optimizers(32)
    assert large[0] <= small[0] and large[1] <= 1.05 * small[1]


class Descent(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self):
        for each in self.param_groups[0]["params"]:
            each.sub_(each.grad)


@on_ranks(1, limit=120)
def test_a_step_that_allows_no_graph_break_still_compiles_and_gets_a_warning():
    byzccl.robustify((job := Ddp()).model, against="faults")
    said, optimizer = listen(), Descent(job.net.parameters(), {})
    job.passes()
    optimizer.step()
    torch.compile(lambda: optimizer.step(), backend="eager", fullgraph=True)()
    assert codes(said) == ["optimizer-unseen"]


@pytest.mark.parametrize("kind", [Ddp, Fsdp])
@on_ranks(3, limit=120)
def test_a_fused_optimizer_is_guarded_against_nan_that_its_scaler_has_not_seen(kind):
    job, scaler = kind(), torch.amp.GradScaler("cpu", 1.0)
    robust = byzccl.robustify(job.model, against="faults")
    scaler.scale(torch.ones(()))
    for job.scale, late_factor, count in (1, 1, 0), (inf, nan, 0), (1, nan, 1), (1, 1, 1):
        job.optimizer.zero_grad()
        job.passes()
        scaler.unscale_(job.optimizer)
        job.net[0].weight.grad.mul_(late_factor)
        scaler.step(job.optimizer)
        scaler.update()
        assert is_finite(job.net) and robust.metrics()["byzccl/non_finite_updates"] == count
    assert scaler.get_scale() == 0.5
