# SPDX-License-Identifier: MIT
"""Tests gradient compression to bfloat16 or float16: selection, results and bytes sent."""

from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl.attack import inject
from ranks import run
from replicas import batch, gradients, model, once, train

pytestmark = pytest.mark.usefixtures("reused_ranks")

SECONDS = timedelta(seconds=10)
DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}
HOOKS = {"bf16": default_hooks.bf16_compress_hook, "fp16": default_hooks.fp16_compress_hook}


def all_rows(row: torch.Tensor) -> torch.Tensor:
    rows = [torch.empty_like(row) for _ in range(dist.get_world_size())]
    dist.all_gather(rows, row)
    return torch.stack(rows)


def accumulating(ddp, rank, step):
    with ddp.no_sync():
        once(ddp, rank, step + 50)
    once(ddp, rank, step)


def skipping_on_one_rank(ddp, rank, step):
    ddp(batch(rank, step), skip=rank == 1).square().mean().backward()


@pytest.mark.parametrize("compress", DTYPES)
@pytest.mark.parametrize(
    ("options", "backward"),
    [
        ({}, once),
        ({"gradient_as_bucket_view": True}, accumulating),
        ({"find_unused_parameters": True}, skipping_on_one_rank),
    ],
)
def test_mean_is_what_the_hook_of_torch_gives(compress, options, backward):
    def body(rank):
        plain = model(**options)
        plain.register_comm_hook(None, HOOKS[compress])
        ddp = model(**options)
        byzccl.ddp.robustify(ddp, "mean", compress=compress, timeout=SECONDS)
        theirs, ours = train(plain, rank, 3, backward), train(ddp, rank, 3, backward)
        for a, b in zip(ours, theirs, strict=True):
            torch.testing.assert_close(a, b, rtol=3e-2, atol=2e-3)
        assert all(p.grad.dtype == torch.float32 for p in ddp.parameters())
        return ours[-1]

    results = run(3, body)
    assert all(torch.equal(results[0], g) for g in results)


def test_votes_are_compared_as_they_travel():
    def body(rank):
        ddp = model()
        with ddp.no_sync():
            once(ddp, rank, 0)
        sent = gradients(ddp).to(torch.bfloat16)
        ddp.zero_grad()
        robust = byzccl.ddp.robustify(ddp, "krum(f=1)", compress="bf16", timeout=SECONDS)
        once(ddp, rank, 0)
        rows = all_rows(sent.float()).bfloat16()
        expected = byzccl.explain(rows, "krum(f=1)")
        report = robust.report()
        assert torch.equal(report.weights, expected.weights)
        torch.testing.assert_close(report.distances, expected.distances, rtol=1e-6, atol=0)
        assert torch.equal(gradients(ddp), rows[report.weights.argmax()].double())

    run(5, body)


@pytest.mark.parametrize("algorithm", ["sharded", "ring"])
def test_half_of_the_bytes_are_sent(algorithm):
    def body(rank):
        sent = {}
        for compress in (None, "bf16", "fp16"):
            ddp = DistributedDataParallel(torch.nn.Linear(512, 512))
            robust = byzccl.ddp.robustify(
                ddp, "median", algorithm=algorithm, compress=compress, timeout=SECONDS
            )
            ddp(torch.ones(2, 512)).sum().backward()
            sent[compress] = robust.report().bytes_sent
        return sent

    for sent in run(3, body):
        assert sent["bf16"] == sent["fp16"]
        assert 0.5 <= sent["bf16"] / sent[None] < 0.51


def test_gradients_of_as_few_bits_travel_as_they_are():
    def body(rank):
        middle = {"middle": torch.bfloat16}
        plain, ddp = model(**middle), model(**middle)
        byzccl.ddp.robustify(plain, "krum(f=0)", timeout=SECONDS)
        byzccl.ddp.robustify(ddp, "krum(f=0)", compress="fp16", timeout=SECONDS)
        once(plain, rank, 0)
        once(ddp, rank, 0)
        ours, theirs = ddp.module.layers[2].weight.grad, plain.module.layers[2].weight.grad
        assert torch.equal(ours, theirs) and ours.dtype == torch.bfloat16
        others = ddp.module.last.weight.grad
        assert torch.equal(others, plain.module.last.weight.grad.half().float())

    run(3, body)


def test_a_rank_whose_gradient_overflows_is_left_out():
    def body(rank):
        ddp = model()
        with inject(tamper=lambda gradient: gradient.fill_(1e6) if rank == 2 else None):
            robust = byzccl.ddp.robustify(ddp, "krum(f=1)", compress="fp16", timeout=SECONDS)
        once(ddp, rank, 0)
        assert robust.report().broken == (2,) and gradients(ddp).isfinite().all()

    run(5, body)


def test_a_rule_that_needs_its_previous_output():
    def body(rank):
        rule = "centered_clipping(tau=0.1)"
        ddp = model()
        robust = byzccl.ddp.robustify(ddp, rule, compress="bf16", timeout=SECONDS)
        train(ddp, rank, 2)
        state = robust.state_dict()
        kept = state["parameters"]["last.bias"]["previous"]
        assert torch.equal(kept.float(), ddp.module.last.bias.grad)

        other = model()
        other.load_state_dict(ddp.state_dict())
        byzccl.ddp.robustify(other, rule, compress="bf16", timeout=SECONDS).load_state_dict(state)
        ddp.zero_grad()
        for each in (ddp, other):
            once(each, rank, 5)
        assert torch.equal(gradients(ddp), gradients(other))

    run(3, body)


def test_ranks_that_compress_differently_get_an_error():
    def body(rank):
        ddp = model()
        compress = "bf16" if rank == 1 else None
        robust = byzccl.ddp.robustify(ddp, "median", compress=compress, timeout=SECONDS)
        with pytest.raises(RuntimeError, match="bfloat16"):
            once(ddp, rank, 0)
        assert isinstance(robust.error, byzccl.MismatchError)

    run(3, body)


def test_hooks_that_cannot_stay_are_named_with_what_to_do():
    def body(rank):
        with pytest.raises(byzccl.InvalidArgument, match=r'"bf16", "fp16" or None, got .int8.'):
            byzccl.ddp.robustify(model(), "mean", compress="int8")
        state = powerSGD_hook.PowerSGDState(None)
        wrapped = default_hooks.bf16_compress_wrapper(default_hooks.allreduce_hook)
        for hook, advice in (
            (default_hooks.bf16_compress_hook, r'bf16_compress_hook.*compress="bf16"'),
            (default_hooks.fp16_compress_hook, r'fp16_compress_hook.*compress="fp16"'),
            (powerSGD_hook.powerSGD_hook, "powerSGD_hook.*no rule can guard"),
            (powerSGD_hook.batched_powerSGD_hook, "batched_powerSGD_hook.*no rule can guard"),
            (wrapped, 'bf16_compress_wrapper_hook.*compress="bf16"'),
            (default_hooks.allreduce_hook, "allreduce_hook.*without it"),
        ):
            ddp = model()
            ddp.register_comm_hook(state, hook)
            with pytest.raises(byzccl.InvalidArgument, match=f"hook already .{advice}"):
                byzccl.ddp.robustify(ddp, "mean")
        ddp = model()
        byzccl.ddp.robustify(ddp, "mean", timeout=SECONDS)
        with pytest.raises(byzccl.InvalidArgument, match=r"call it once, and set robust\.rule"):
            byzccl.ddp.robustify(ddp, "median")

    run(1, body)
