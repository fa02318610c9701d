# SPDX-License-Identifier: MIT
"""robustify of a model on a GPU."""

import contextlib
from datetime import timedelta

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import byzccl
from gpu import DDP_WARM_UP, NEEDS_NCCL, held_stream, on_gpus, sized, use_path
from ranks import await_events, mark
from replicas import SMALL_BUCKETS, Net, batch, gradients

pytestmark = NEEDS_NCCL

SECONDS = timedelta(seconds=30)
STEPS = 4


def net() -> Net:
    torch.manual_seed(3)
    return Net().cuda()


def local_gradients(rank: int, step: int, model: torch.nn.Module) -> torch.Tensor:
    """Returns a rank's unreduced gradients for the model's current parameters."""
    alone = net()
    alone.load_state_dict(model.state_dict())
    alone(batch(rank, step).cuda()).square().mean().backward()
    return torch.cat([p.grad.flatten() for p in alone.parameters()])


@pytest.mark.parametrize(("n", "planned"), [(1, False), (3, False), (3, True)])
def test_a_step_is_the_aggregate_of_the_gradients(n, planned):
    distances = "krum(f=0)" if n >= 3 else "geometric_median"

    def train(rank: int, rule: str) -> list[torch.Tensor]:
        ddp = DistributedDataParallel(net(), **SMALL_BUCKETS)
        robust = byzccl.ddp.robustify(ddp, rule, timeout=SECONDS, planned=planned)
        optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
        seen, previous = [], None
        for step in range(STEPS):
            alone = [local_gradients(r, step, ddp.module) for r in range(n)]
            previous = byzccl.aggregate(torch.stack(alone), rule, previous=previous)
            optimizer.zero_grad()
            ddp(batch(rank, step).cuda()).square().mean().backward()
            seen.append(gradients(ddp))
            torch.testing.assert_close(seen[-1], previous.double(), rtol=1e-3, atol=1e-5)
            optimizer.step()
        assert robust.report().step + 1 == STEPS
        assert robust.state_dict()["steps"] == STEPS
        return [x.cpu() for x in seen]

    def body(rank):
        rules = ("mean", distances, "median", "centered_clipping(tau=1)")
        return [x for rule in rules for x in train(rank, rule)]

    first, *others = on_gpus(n, body)
    for other in others:
        assert all(torch.equal(a, b) for a, b in zip(first, other, strict=True))


def test_modes():
    def body(rank):
        plain = DistributedDataParallel(net(), **SMALL_BUCKETS)
        models = [plain]
        for options in ({}, {"gradient_as_bucket_view": True}, {"static_graph": True}):
            models.append(DistributedDataParallel(net(), **SMALL_BUCKETS, **options))
            byzccl.ddp.robustify(models[-1], "mean", timeout=SECONDS)
        for step in range(3):
            for model in models:
                model.zero_grad()
                model(batch(rank, step).cuda()).square().mean().backward()
                torch.testing.assert_close(gradients(model), gradients(plain), rtol=1e-4, atol=1e-6)

    on_gpus(2, body)


def test_a_sparse_gradient():
    def body(rank):
        table = torch.nn.Embedding(5, 3, sparse=True).cuda()
        model = DistributedDataParallel(table)
        byzccl.ddp.robustify(model, "mean", timeout=SECONDS)
        for _ in range(STEPS):
            model.zero_grad()
            model(torch.tensor([rank, 3]).cuda()).sum().backward()
        assert table.weight.grad._indices().tolist() == [[0, 1, 3]]
        assert table.weight.grad._values().tolist() == [[0.5] * 3, [0.5] * 3, [1.0] * 3]

    on_gpus(2, body)


def test_no_step_waits_for_the_device():
    def body(rank):
        # DDP's own buffer broadcast over a Gloo group would synchronize.
        ddp = DistributedDataParallel(net(), broadcast_buffers=False, **SMALL_BUCKETS)
        robust = byzccl.ddp.robustify(ddp, "krum(f=0)", timeout=SECONDS)
        x = batch(rank, 0).cuda()
        for _ in range(3):
            ddp(x).square().mean().backward()
        torch.cuda.synchronize()
        with held_stream():
            ddp(x).square().mean().backward()  # A second step would wait for this one's report.
        assert robust.report().step == 3

    on_gpus(3, body)


def test_counts_of_many_steps_are_kept():
    def body(rank):
        ddp = DistributedDataParallel(net(), **SMALL_BUCKETS)

        def flip(gradient: torch.Tensor) -> None:
            gradient.mul_(-100)

        with byzccl.attack.inject(tamper=flip if rank == 2 else None):
            robust = byzccl.ddp.robustify(ddp, "guarded_mean(f=1)", timeout=SECONDS)
        x = batch(rank, 0).cuda()
        steps = sized(100, 10)  # more reports than may stay unread
        for _ in range(steps):
            ddp.zero_grad()
            ddp(x).square().mean().backward()
        assert robust.excluded == (0, 0, steps, 0)
        assert robust.state_dict()["steps"] == steps

    on_gpus(4, body)


@pytest.mark.parametrize("options", [{"against": "attackers"}, {"rule": "mda(f=1)"}], ids=str)
def test_a_rank_that_stalls_between_buckets_without_headers_is_named(options):
    def body(rank):
        use_path("sharded")
        ddp = DistributedDataParallel(net(), broadcast_buffers=False, **SMALL_BUCKETS)
        robust = byzccl.robustify(ddp, timeout=8, **options)
        x = batch(rank, 0).cuda()
        for _ in range(3):
            ddp(x).square().mean().backward()
        headers = sum(span.phase == "headers" for span in robust.report().spans)
        assert headers == (1 if "against" in options else 2)
        if rank == 1:
            ddp.module.norm.bias.register_hook(lambda _: await_events("failed0", "failed2"))
        with pytest.raises(RuntimeError, match="TransportError"):
            ddp(x).square().mean().backward()
        mark(f"failed{rank}")
        return robust.error.suspects

    assert on_gpus(3, body)[::2] == [(1,), (1,)]


def test_a_job_that_survives_keeps_the_headers_that_show_a_death_at_once():
    def body(rank):
        use_path("sharded")
        ddp = DistributedDataParallel(net(), broadcast_buffers=False, **SMALL_BUCKETS)
        robust = byzccl.robustify(ddp, against="attackers", survive=True, timeout=SECONDS)
        for step in range(3):
            ddp(batch(rank, step).cuda()).square().mean().backward()
        assert sum(span.phase == "headers" for span in robust.report().spans) > 2

    on_gpus(3, body)


def test_an_error_comes_out_of_the_backward_pass():
    def body(rank):
        ddp = DistributedDataParallel(net(), **SMALL_BUCKETS)
        robust = byzccl.ddp.robustify(ddp, "mean", timeout=SECONDS)
        x = batch(rank, 0).cuda()
        ddp(x).square().mean().backward()
        robust.rule = "mean" if rank == 0 else "median"
        with pytest.raises(RuntimeError, match="rank 0"):
            ddp(x).square().mean().backward()
        assert isinstance(robust.error, byzccl.MismatchError)
        robust.rule = "median"
        ddp(x).square().mean().backward()
        assert robust.error is None

    on_gpus(2, body)


@pytest.mark.parametrize("planned", [False, True])
@pytest.mark.parametrize("is_guarded", [False, True])
def test_no_rank_keeps_or_saves_an_incomplete_gradient_after_the_abort_of_a_peer(
    planned, is_guarded
):
    """Rank 3 aborts while its kernels wait for rank 0, so its later sends carry no data."""

    def body(rank):
        ddp = DistributedDataParallel(torch.nn.Linear(64, 64).cuda())
        options = {"planned": planned} | ({} if is_guarded else {"discard_non_finite": False})
        robust = byzccl.robustify(ddp, against="faults", timeout=SECONDS, **options)
        optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
        x = torch.full((4, 64), 1 + rank / 10, device="cuda")

        def step():
            optimizer.zero_grad()
            ddp(x).mean().backward()
            optimizer.step()

        for _ in range(DDP_WARM_UP):
            step()
        before = ddp.module.weight.detach().cpu()
        torch.cuda.synchronize()
        with held_stream() if rank == 0 else contextlib.nullcontext():
            step()
            mark(f"enqueued{rank}")
            await_events(*(f"enqueued{peer}" for peer in range(4)))
            if rank == 3:
                robust.communicator.abort("preempted")
                mark("aborted")
            await_events("aborted")
        if is_guarded:
            assert torch.equal(ddp.module.state_dict()["weight"].cpu(), before)
        else:
            assert ddp.module.weight.grad.isnan().all()
            with pytest.raises(byzccl.Error):
                ddp.module.state_dict()
        assert "preempted" in str(robust.error)

    on_gpus(4, body)
