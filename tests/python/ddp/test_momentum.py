# SPDX-License-Identifier: MIT
"""Tests per-rank momentum under DDP."""

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

import byzccl
from ranks import on_ranks
from replicas import batch, gradients, model, once, seeded_net

BETA = 0.9
N = 3


def gradient(rank: int, step: int, middle: torch.dtype, skip: bool) -> torch.Tensor:
    """The gradient of the rank's batch alone, in float64; zeros for unused parameters."""
    net = seeded_net(middle=middle)
    net(batch(rank, step), skip).square().mean().backward()
    grads = [torch.zeros_like(p) if p.grad is None else p.grad for p in net.parameters()]
    return torch.cat([g.flatten().double() for g in grads])


@pytest.mark.quick
@pytest.mark.parametrize("middle", [torch.float32, torch.bfloat16], ids=["", "two dtypes"])
@on_ranks(N)
def test_each_rank_sends_the_mean_of_its_last_gradients(rank, middle):
    ddp = model(middle=middle, find_unused_parameters=True)
    byzccl.ddp.robustify(ddp, "mean", momentum=BETA)
    close = {"rtol": 1e-4, "atol": 1e-6}
    if middle == torch.bfloat16:
        close = {"rtol": 2e-2, "atol": 2e-4}
    momenta: list[torch.Tensor] = []
    for step in range(4):  # Buckets are rebuilt after the first step.
        new = [gradient(r, step, middle, r == step) for r in range(N)]
        before = momenta or new
        momenta = [BETA * m + (1 - BETA) * g for m, g in zip(before, new, strict=True)]
        ddp.zero_grad()
        ddp(batch(rank, step), rank == step).square().mean().backward()
        torch.testing.assert_close(gradients(ddp), torch.stack(momenta).mean(0), **close)


@on_ranks(1)
def test_small_changes_add_up_behind_few_bits():
    layer = torch.nn.Linear(1, 1, bias=False, dtype=torch.bfloat16)
    ddp = torch.nn.parallel.DistributedDataParallel(layer)
    byzccl.ddp.robustify(ddp, "mean", momentum=0.997)
    for size in [1.0] + [2.0] * 231:
        ddp.zero_grad()
        ddp(torch.full((1, 1), size, dtype=torch.bfloat16)).sum().backward()
    # The exact value is 2 - 0.997^231. In bfloat16, a value near 1 could not grow by 0.003.
    assert 1.45 < layer.weight.grad.item() < 1.55


@on_ranks(5)
def test_a_gradient_that_is_not_finite_is_sent_and_forgotten(rank):
    ddp = model()
    robust = byzccl.ddp.robustify(ddp, "krum(f=1)", momentum=BETA)
    for step in range(3):
        scale = torch.inf if (rank, step) == (2, 1) else 1.0
        (ddp(batch(rank, step)).square().mean() * scale).backward()
        assert robust.report().broken == ((2,) if step == 1 else ())
    assert all(m.isfinite().all() for m in robust.state_dict()["momentum"].values())


@on_ranks(N)
def test_a_checkpoint_has_it(rank, tmp_path):
    def build():
        ddp = model()
        return ddp, byzccl.ddp.robustify(ddp, "krum(f=0)", momentum=BETA)

    ddp, robust = build()
    for step in range(3):
        once(ddp, rank, step)
    torch.save(robust.state_dict(), tmp_path / f"{rank}")
    state = torch.load(tmp_path / f"{rank}", weights_only=True)
    assert set(state["momentum"]) == {name for name, _ in ddp.module.named_parameters()}
    again, other = build()
    other.load_state_dict(state)
    for each in (ddp, again):
        each.zero_grad()
        once(each, rank, 3)
    assert torch.equal(gradients(ddp), gradients(again))

    without = byzccl.ddp.robustify(model(), "mean")
    without.load_state_dict(state)
    assert without.state_dict()["momentum"] == {}
    del state["momentum"]  # as in a checkpoint from before momentum existed
    other.load_state_dict(state)
    for wrong, said in (
        ([], "momentum must be a dict"),
        ({3: torch.ones(1)}, "by int"),
        ({"norm.weight": 5}, "momentum must be a torch.Tensor"),
        ({"norm.weight": torch.ones(1)}, "norm.weight"),
    ):
        with pytest.raises(byzccl.InvalidArgument, match=said):
            other.load_state_dict({**state, "momentum": wrong})


def step(ddp, rank: int, number: int) -> torch.Tensor:
    ddp.zero_grad()
    once(ddp, rank, number)
    return gradients(ddp)


@on_ranks(N)
def test_no_rank_loads_the_momentum_of_another(rank, tmp_path, caplog):
    ddp, again, fresh = model(), model(), model()
    robust, other, _ = (
        byzccl.robustify(each, "mean", momentum=BETA) for each in (ddp, again, fresh)
    )
    step(ddp, rank, 0)
    torch.save(robust.state_dict(), tmp_path / f"{rank}")
    dist.barrier()
    other.load_state_dict(torch.load(tmp_path / f"{(rank + 1) % N}", weights_only=True))
    assert f"no momentum of rank {rank}" in caplog.text
    assert other.state_dict()["steps"] == 1
    assert torch.equal(step(again, rank, 1), step(fresh, rank, 1))


@pytest.mark.parametrize(
    ("rule", "momentum"), [("mean", BETA), ("centered_clipping(tau=0.01)", 0)], ids=["m", "memory"]
)
@on_ranks(N, limit=60)
def test_dcp_restores_a_new_job_and_rolls_back_an_old_one(rank, rule, momentum, tmp_path):
    def build():
        ddp = model()
        return ddp, byzccl.robustify(ddp, rule, momentum=momentum)

    ddp, robust = build()
    straight = []
    for number in range(3):
        dcp.save({"robust": robust}, checkpoint_id=tmp_path / f"{number}")
        straight.append(step(ddp, rank, number))
    for (resumed, state), number in ((build(), 2), (build(), 0), ((ddp, robust), 0)):
        dcp.load({"robust": state}, checkpoint_id=tmp_path / f"{number}")
        torch.testing.assert_close(step(resumed, rank, number), straight[number])


@on_ranks(2, limit=60)
def test_dcp_loads_a_checkpoint_from_before_byzccl(rank, tmp_path, caplog):
    dcp.save({"app": {"x": torch.ones(2)}}, checkpoint_id=tmp_path)
    ddp, fresh = model(), model()
    robust, _ = (
        byzccl.robustify(each, "centered_clipping(tau=0.01)", momentum=BETA)
        for each in (ddp, fresh)
    )
    x = torch.zeros(2)
    dcp.load({"app": {"x": x}, "robust": robust}, checkpoint_id=tmp_path)
    assert x.tolist() == [1, 1] and 'no state of byzccl under "robust"' in caplog.text
    dcp.load({"app": {"x": x, **robust.state_dict()}}, checkpoint_id=tmp_path)
    assert 'no state of byzccl under "app"' in caplog.text
    assert torch.equal(step(ddp, rank, 0), step(fresh, rank, 0))
    with pytest.raises(dcp.CheckpointException, match=r"Missing key.*app\.y"):
        dcp.load({"app": {"y": x, **robust.state_dict()}}, checkpoint_id=tmp_path)


@pytest.mark.parametrize("saved_momentum", [BETA, 0], ids=["release 0.2.0", "no momentum"])
@on_ranks(N, limit=60)
def test_dcp_restarts_what_a_checkpoint_lacks(rank, saved_momentum, tmp_path, caplog):
    old = model()
    robust = byzccl.robustify(old, "mean", momentum=saved_momentum)
    step(old, rank, 0)
    state = robust.state_dict()
    state.pop("momentum_by_rank", None)
    dcp.save({"robust": state}, checkpoint_id=tmp_path)

    new, running, fresh = model(), model(), model()
    *loading, _ = (
        byzccl.robustify(each, "centered_clipping(tau=0.01)", momentum=BETA)
        for each in (new, running, fresh)
    )
    for number in range(2):
        step(running, rank, number)
    expected = step(fresh, rank, 2)
    for ddp, robust in zip((new, running), loading, strict=True):
        caplog.clear()
        dcp.load({"robust": robust}, checkpoint_id=tmp_path)
        assert f"no momentum of rank {rank}" in caplog.text
        assert robust.state_dict()["steps"] == 1
        torch.testing.assert_close(step(ddp, rank, 2), expected)


@on_ranks(1)
def test_momentum_starts_from_the_first_finite_gradient():
    layer = torch.nn.Linear(1, 1, bias=False)
    ddp = torch.nn.parallel.DistributedDataParallel(layer)
    byzccl.robustify(ddp, "mean", momentum=BETA)
    for size in (torch.inf, 2.0):
        ddp.zero_grad()
        ddp(torch.full((1, 1), size)).sum().backward()
    assert layer.weight.grad.item() == 2


@pytest.mark.parametrize("saved_last", [False, True])
@on_ranks(1)
def test_a_state_loads_in_another_memory_format(saved_last):
    def started(channels_last):
        torch.manual_seed(0)
        layer = torch.nn.Conv2d(3, 4, 2)
        if channels_last:
            layer = layer.to(memory_format=torch.channels_last)
        ddp = torch.nn.parallel.DistributedDataParallel(layer)
        return ddp, byzccl.robustify(ddp, "centered_clipping(tau=1)", momentum=BETA)

    def step(ddp, seed):
        ddp.zero_grad()
        x = torch.randn(2, 3, 5, 5, generator=torch.Generator().manual_seed(seed))
        ddp(x).square().sum().backward()
        return ddp.module.weight.grad

    ddp, robust = started(saved_last)
    step(ddp, 0)
    state = robust.state_dict()
    earlier = {key: value for key, value in state.items() if key != "strides"}
    wanted = step(ddp, 1)
    for loaded, channels_last in ((state, not saved_last), (earlier, saved_last)):
        other, resumed = started(channels_last)
        resumed.load_state_dict(loaded)
        torch.testing.assert_close(step(other, 1), wanted)
    with pytest.raises(byzccl.InvalidArgument, match="strides must hold"):
        resumed.load_state_dict({**state, "strides": [("weight", (999, 1, 1, 1))]})
