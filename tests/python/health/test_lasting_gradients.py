# SPDX-License-Identifier: MIT
"""A gradient that stays non-finite on all ranks costs its own parameter, and no other."""

import os
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from lasting_nan import Gated, Job, check_isolation, means_of_huge_gradients, naming
from torch import inf, nan
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Replicate
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

import byzccl
from byzccl._base.arguments import to_local
from ranks import listen, on_ranks

N = 4
STOPS = {"against": "faults", "on_fault": "raise_if_damaged"}


@pytest.mark.parametrize("against", ["faults", "attackers"])
@pytest.mark.parametrize("kind", ["DDP", "FSDP2"])
@on_ranks(4, limit=120)
def test_the_other_gradients_keep_their_values_and_their_protection(kind, against):
    check_isolation(kind, against)


@pytest.mark.parametrize(
    ("kind", "against", "options"),
    [
        ("HSDP", "faults", {}),
        ("HSDP", "attackers", {}),
        ("DDP", "faults", {"ranks_per_voter": 2}),
        ("DDP", "faults", {"survive": True}),
        ("DDP", "faults", {"planned": True, "compress": "fp16"}),
        ("DDP", "faults", {"ddp": {"gradient_as_bucket_view": True, "bucket_cap_mb": 1e-4}}),
        ("DDP", "faults", {"ddp": {"find_unused_parameters": True}, "verify_every": 2}),
    ],
)
@on_ranks(6, limit=180)
def test_that_holds_in_other_layouts(kind, against, options):
    check_isolation(kind, against, **options)


@pytest.mark.parametrize("kind", ["DDP", "FSDP2"])
@on_ranks(6, limit=180, fresh=True)
def test_that_holds_in_subgroups(kind):
    with patch.dict(os.environ, BYZCCL_SUBGROUP_VOTERS="3"):
        check_isolation(kind, "faults")


@pytest.mark.parametrize("kind", ["DDP", "FSDP2"])
@on_ranks(3, limit=180)
def test_such_a_job_is_not_stopped_until_it_loses_the_other_gradients_too(kind):
    job = Job(kind, **STOPS, verify_every=20)
    job.train(85)
    metrics = job.robust.metrics()
    assert (metrics["byzccl/last_clean_step"], metrics["byzccl/non_finite_updates"]) == (80, 85)
    job.scale = nan
    with pytest.raises(byzccl.DamagedModelError, match="updates-lost"):
        job.train(55)


@pytest.mark.parametrize("against", ["faults", "attackers"])
@on_ranks(4, limit=120)
def test_a_minority_can_neither_start_nor_prolong_nor_prevent_it(rank, against):
    job, said = Job(against=against), listen()
    core, is_bad = job.robust._hook.non_finite_gradients, rank == 1

    def are_finite():
        return {name: bool(x.isfinite().all()) for name, x in job.gradients().items()}

    job.net.factor = 0.0 if is_bad else 1.0
    for _ in range(3):
        assert all(are_finite().values()) and not core.is_on
    job.scale = inf
    assert not any(are_finite().values())
    job.scale = 1
    for is_on in True, False, False:
        assert all(are_finite().values()) and core.is_on == is_on
        assert job.robust.report().weights[1] == 0
    job.net.factor = 1.0 if is_bad else 0.0
    job.train(8)
    job.scale = nan if is_bad else 1
    assert [name for name, is_finite in are_finite().items() if not is_finite] == ["gate"]
    assert len(naming(said)) == (rank == 0)


@on_ranks(4, limit=120)
def test_overflows_in_different_gradients_still_fail_closed(rank):
    job = Job(against="faults")
    job.train(3)
    overflowing = [job.net.first.weight, job.net.last.weight, None, None][rank]
    if overflowing is not None:
        overflowing.register_hook(lambda gradient: gradient * inf)
    assert all(each.isnan().all() for each in job.gradients().values())


@pytest.mark.parametrize("kind", ["DDP", "FSDP2"])
@pytest.mark.parametrize(
    ("options", "action", "has_others"),
    [
        ({"rule": "krum(f=0)"}, "fails closed", False),
        ({"rule": "clipped_mean(f=1,centered=1)", "against": "faults"}, "fails closed", False),
        ({"against": "faults", "enforce": False}, "enforce is False", True),
    ],
)
@on_ranks(3, limit=120)
def test_other_rules_keep_their_definition_and_get_the_warning(
    rank, kind, options, action, has_others
):
    job, said = Job(kind, **options), listen()
    for _ in range(7):
        assert job.gradients()["first.weight"].isfinite().all() == has_others
        job.optimizer.zero_grad()
        job.optimizer.step()
    assert [" of gate has" in x and action in x for x in naming(said)] == [True] * (rank == 0)


@on_ranks(3, limit=120)
def test_gradients_that_the_program_clears_before_each_update_get_no_warning():
    job, said = Job(against="faults"), listen()
    for _ in range(12):
        job.net.factor = 0.0
        assert job.gradients()["gate"].isnan().any()
        job.net.factor = 1.0
        job.train(1)
    assert naming(said) == []


@on_ranks(3, limit=120)
def test_a_scaler_that_skips_for_ever_gets_the_name(rank):
    job, said = Job(rule="krum(f=0)"), listen()
    scaler, plain = torch.amp.GradScaler("cpu"), torch.amp.GradScaler.step
    scaler.scale(torch.ones(()))
    for update in range(26):
        job.net.factor = float(update >= 23)
        job.gradients()
        scaler.step(job.optimizer)
        scaler.update()
        assert len(naming(said)) == (rank == 0 and update > 21) or update == 21
    assert torch.amp.GradScaler.step is plain


@pytest.mark.parametrize("kind", ["DDP", "FSDP2"])
@pytest.mark.parametrize("clears", ["before the forward pass", "after it"])
@on_ranks(3, limit=120)
def test_updates_that_the_loop_skips_are_lost_but_its_passes_are_not(kind, clears):
    job = Job(kind, **STOPS)
    job.net.factor, is_first_pass = 1.0, False

    def clear(*_):
        if is_first_pass:
            job.optimizer.zero_grad()

    if clears == "after it":
        job.model.register_forward_hook(clear)

    def update(scales):
        nonlocal is_first_pass
        for index, job.scale in enumerate(scales):
            is_first_pass = index == 0
            if clears != "after it":
                clear()
            job.backward()
        if nan not in scales:
            job.optimizer.step()

    said = listen()
    for scales in [1], [1], [nan] * 64, [1], [1], *[[nan]] * 20:
        update(scales)
    assert "[non-finite-steps]" not in str(said)
    for scales in *[[nan]] * 40, [1], [1]:  # The model is intact, so the job goes on.
        update(scales)
    assert ("[non-finite-steps]" in str(said)) == (dist.get_rank() == 0)


@on_ranks(3, limit=120)
def test_a_damaged_parameter_does_not_hide_behind_its_own_gradient():
    job = Job("FSDP2", **STOPS)
    job.net.factor = 1.0
    job.net.register_forward_hook(lambda net, x, y: y.nan_to_num(), prepend=True)
    job.train(5)
    to_local(job.net.gate.data)[0] = nan
    with pytest.raises(byzccl.DamagedModelError, match=r"non-finite-model.*gate"):
        job.train(12)


@on_ranks(3, limit=120)
def test_complex_and_empty_parameters_keep_their_places():
    net = torch.nn.Module()
    net.all = torch.nn.ParameterList(torch.ones(size, dtype=torch.cfloat) for size in (3, 0, 2))
    sound, empty, broken = net.all
    net.forward = lambda: (sound.sum() + empty.sum() + broken.sum() * nan).real
    model = torch.nn.parallel.DistributedDataParallel(net)
    byzccl.robustify(model, against="faults")
    for _ in range(3):
        net.zero_grad()
        model().backward()
    torch.testing.assert_close(sound.grad, torch.ones_like(sound))
    assert broken.grad.isnan().all()


def are_others_finite(net, name):
    """Returns whether this rank's part of every other gradient is finite."""
    return all(to_local(x.grad).isfinite().all() for k, x in net.named_parameters() if k != name)


@pytest.mark.parametrize("layout", ["FSDP2 with tensor parallelism", "experts"])
@on_ranks(6, limit=180)
def test_it_reaches_parameters_on_other_meshes(rank, layout):
    said, net = listen(), Gated()
    mesh = init_device_mesh("cpu", (3, 2), mesh_dim_names=("dp", "other"))
    if layout == "experts":
        model = torch.nn.Sequential(torch.nn.Linear(8, 8), fully_shard(net, mesh=mesh["dp"]))
        fully_shard(model, mesh=init_device_mesh("cpu", (6,)))
    else:
        parallelize_module(net.last, mesh["other"], ColwiseParallel(output_layouts=Replicate()))
        model = fully_shard(net, mesh=mesh["dp"])
    byzccl.robustify(model, against="faults")
    optimizer = torch.optim.SGD(model.parameters(), 0.1, foreach=False)
    torch.manual_seed(rank // 2)
    for step in range(8):
        optimizer.zero_grad()
        model(torch.randn(64, 8)).square().mean().backward()
        assert are_others_finite(net, "gate") == (step > 0)
        optimizer.step()
    assert ["gate has" in each for each in naming(said)] == [True] * (rank == 0)


@on_ranks(4, limit=120)
def test_ranks_that_have_joined_abstain(rank):
    job = Job(against="faults")
    with job.model.join():
        job.train(3 if rank < 2 else 7)
        job.robust.participating = rank >= 2
        assert are_others_finite(job.net, "gate") and job.net.first.weight.grad.any()


@pytest.mark.parametrize(
    "options", [{"against": "faults", "enforce": False}, {"against": "attackers"}]
)
@on_ranks(3, limit=180)
def test_a_stale_overflow_stops_no_job_that_learns(rank, options):
    job, said = Job(**options, on_fault="raise_if_damaged", verify_every=55), listen()
    job.net.factor, scaler = 1.0, torch.amp.GradScaler("cpu", 4.0)
    job.optimizer = torch.optim.AdamW(job.net.last.parameters(), fused=True)
    for step in range(60):
        job.scale = scaler.scale(torch.tensor(1.0 if step else inf))
        job.optimizer.zero_grad()
        job.backward()
        scaler.step(job.optimizer)
        scaler.update()
    assert scaler.get_scale() == 2 and job.robust.metrics()["byzccl/last_clean_step"] == 55
    assert said == naming(said) and len(said) == (rank == 0)
    assert all("of gate, first.weight, first.bias has" in each for each in said)


@on_ranks(3, limit=120)
def test_the_overflows_of_two_models_leave_the_scaler_as_it_was():
    jobs, plain = [Job(against="faults") for _ in range(2)], torch.amp.GradScaler.step
    for scale in inf, 1, 1, 1, 1, 1:
        for job in jobs:
            job.net.factor, job.scale = 1.0, scale
            job.train(1)
    assert torch.amp.GradScaler.step is plain


@on_ranks(3, limit=180)
def test_a_compiled_update_under_a_scaler_does_not_count_as_skipped():
    job, scaler = Job(**STOPS, discard_non_finite=False), torch.amp.GradScaler("cpu")
    others = [each for each in job.net.parameters() if each is not job.net.gate]
    job.optimizer = torch.optim.SGD(others, 0.1)
    job.optimizer.step = torch.compile(job.optimizer.step, backend="eager")
    for _ in range(105):
        job.scale = scaler.scale(torch.ones(()))
        job.gradients()
        scaler.step(job.optimizer)
        scaler.update()
    assert scaler.get_scale() == 2**15


@pytest.mark.parametrize("is_first", [False, True])
@on_ranks(3, limit=180)
def test_such_a_gradient_may_have_an_optimizer_of_its_own(is_first):
    job = Job(**STOPS, verify_every=10)
    others = [each for each in job.net.parameters() if each is not job.net.gate]
    optimizers = [torch.optim.SGD(others, 0.1), torch.optim.SGD([job.net.gate], 0.1)]

    def train(steps):
        for _ in range(steps):
            job.backward()
            for optimizer in reversed(optimizers) if is_first else optimizers:
                optimizer.step()
                optimizer.zero_grad()

    train(75)
    assert job.robust.metrics()["byzccl/last_clean_step"] == 70
    others[0].register_hook(lambda gradient: gradient * nan)
    others[1].register_hook(lambda gradient: gradient * nan)
    with pytest.raises(byzccl.DamagedModelError, match="updates-lost"):
        train(80)


@on_ranks(3, limit=180)
def test_a_sharded_job_counts_lost_updates_after_an_optimizer_without_gradients():
    job = Job("FSDP2", **STOPS, verify_every=10)
    job.net.factor = 1.0
    idle, busy = (torch.optim.SGD(each.parameters(), 0.1) for each in (job.net.first, job.net.last))

    def train(steps, factor):
        for _ in range(steps):
            job.backward()
            idle.zero_grad()
            job.net.last.weight.grad.mul_(factor)
            idle.step()
            busy.step()
            job.net.zero_grad()

    train(15, factor=1)
    with pytest.raises(byzccl.DamagedModelError, match="updates-lost"):
        train(80, factor=nan)
    assert job.robust.metrics()["byzccl/last_clean_step"] == 10


@pytest.mark.parametrize("kind", ["DDP", "FSDP2"])
@pytest.mark.parametrize("options", [{}, {"integrity": "checked"}, {"algorithm": "sharded"}])
@on_ranks(N)
def test_finite_gradients_whose_distances_overflow_pass(options, kind):
    are_means = means_of_huge_gradients(kind, **options)
    assert are_means == [True, "algorithm" not in options, *[True] * 6]
