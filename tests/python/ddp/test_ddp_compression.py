# SPDX-License-Identifier: MIT
"""Tests gradient compression to bfloat16 or float16: selection, results and bytes sent."""

import pytest
import torch
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl.attack import inject
from ranks import on_ranks, run
from replicas import accumulating, gradients, model, once, seeded_net, skipping_on_one_rank, train
from shards import unreduced

DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}
HOOKS = {"bf16": default_hooks.bf16_compress_hook, "fp16": default_hooks.fp16_compress_hook}


@pytest.mark.quick("options0-once-bf16")
@pytest.mark.parametrize("compress", DTYPES)
@pytest.mark.parametrize(
    ("options", "backward"),
    [
        ({}, once),
        ({"gradient_as_bucket_view": True}, accumulating),
        ({"find_unused_parameters": True}, skipping_on_one_rank),
    ],
)
@on_ranks(3)
def test_mean_is_what_the_hook_of_torch_gives(rank, compress, options, backward):
    plain = model(**options)
    plain.register_comm_hook(None, HOOKS[compress])
    ddp = model(**options)
    byzccl.ddp.robustify(ddp, "mean", compress=compress)
    theirs, ours = train(plain, rank, 3, backward), train(ddp, rank, 3, backward)
    for a, b in zip(ours, theirs, strict=True):
        torch.testing.assert_close(a, b, rtol=3e-2, atol=2e-3)
    assert all(p.grad.dtype == torch.float32 for p in ddp.parameters())
    return ours[-1]


@on_ranks(5)
def test_votes_are_compared_as_they_travel(rank):
    ddp = model()
    robust = byzccl.ddp.robustify(ddp, "krum(f=1)", compress="bf16")
    once(ddp, rank, 0)
    rows = unreduced(5, seeded_net, once).bfloat16()
    expected = byzccl.explain(rows, "krum(f=1)")
    report = robust.report()
    assert torch.equal(report.weights, expected.weights)
    torch.testing.assert_close(report.distances, expected.distances, rtol=1e-6, atol=0)
    assert torch.equal(gradients(ddp), rows[report.weights.argmax()].double())


@pytest.mark.parametrize("algorithm", ["sharded", "ring"])
def test_half_of_the_bytes_are_sent(algorithm):
    def body(rank):
        sent = {}
        for compress in (None, "bf16", "fp16"):
            ddp = DistributedDataParallel(torch.nn.Linear(512, 512))
            robust = byzccl.ddp.robustify(ddp, "median", algorithm=algorithm, compress=compress)
            ddp(torch.ones(2, 512)).sum().backward()
            sent[compress] = robust.report().bytes_sent
        return sent

    for sent in run(3, body):
        assert sent["bf16"] == sent["fp16"]
        assert 0.5 <= sent["bf16"] / sent[None] < 0.51


@on_ranks(3)
def test_gradients_of_as_few_bits_travel_as_they_are(rank):
    middle = {"middle": torch.bfloat16}
    plain, ddp = model(**middle), model(**middle)
    byzccl.ddp.robustify(plain, "krum(f=0)")
    byzccl.ddp.robustify(ddp, "krum(f=0)", compress="fp16")
    once(plain, rank, 0)
    once(ddp, rank, 0)
    ours, theirs = ddp.module.layers[2].weight.grad, plain.module.layers[2].weight.grad
    assert torch.equal(ours, theirs) and ours.dtype == torch.bfloat16
    others = ddp.module.last.weight.grad
    assert torch.equal(others, plain.module.last.weight.grad.half().float())


@on_ranks(5)
def test_a_rank_whose_gradient_overflows_is_left_out(rank):
    ddp = model()
    with inject(tamper=lambda gradient: gradient.fill_(1e6) if rank == 2 else None):
        robust = byzccl.ddp.robustify(ddp, "krum(f=1)", compress="fp16")
    once(ddp, rank, 0)
    assert robust.report().broken == (2,) and gradients(ddp).isfinite().all()


@on_ranks(3)
def test_a_rule_that_needs_its_previous_output(rank):
    rule = "centered_clipping(tau=0.1)"
    ddp = model()
    robust = byzccl.ddp.robustify(ddp, rule, compress="bf16")
    train(ddp, rank, 2)
    state = robust.state_dict()
    kept = state["parameters"]["last.bias"]["previous"]
    assert torch.equal(kept.float(), ddp.module.last.bias.grad)

    other = model()
    other.load_state_dict(ddp.state_dict())
    byzccl.ddp.robustify(other, rule, compress="bf16").load_state_dict(state)
    ddp.zero_grad()
    for each in (ddp, other):
        once(each, rank, 5)
    assert torch.equal(gradients(ddp), gradients(other))


@on_ranks(3)
def test_ranks_that_compress_differently_get_an_error(rank):
    ddp = model()
    compress = "bf16" if rank == 1 else None
    robust = byzccl.ddp.robustify(ddp, "median", compress=compress)
    with pytest.raises(RuntimeError, match="bfloat16"):
        once(ddp, rank, 0)
    assert isinstance(robust.error, byzccl.MismatchError)


@on_ranks(1)
def test_hooks_that_cannot_stay_are_named_with_what_to_do():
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
    byzccl.ddp.robustify(ddp, "mean")
    with pytest.raises(byzccl.InvalidArgument, match=r"call it once, and set robust\.rule"):
        byzccl.ddp.robustify(ddp, "median")
