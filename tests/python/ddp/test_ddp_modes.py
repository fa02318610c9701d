# SPDX-License-Identifier: MIT
"""In every DDP mode, `mean` matches plain DDP, and `krum` selects once per reduction."""

import pytest
import torch

import byzccl
from ranks import on_ranks
from replicas import accumulating, batch, model, once, skipping_on_one_rank, train

N = 3


def skipping(ddp, rank, step):
    ddp(batch(rank, step), skip=True).square().mean().backward()


def two_passes(ddp, rank, step):
    once(ddp, rank, step + 50)
    once(ddp, rank, step)


def two_forwards(ddp, rank, step):
    (ddp(batch(rank, step)) + ddp(batch(rank, step + 50))).square().mean().backward()


def clipping(ddp, rank, step):
    once(ddp, rank, step)
    torch.nn.utils.clip_grad_norm_(ddp.parameters(), 0.01)


def looking_in_between(ddp, rank, step):
    ddp.eval()
    with torch.no_grad():
        ddp(batch(rank, step + 70))
    ddp.train()
    ddp(batch(rank, step + 80))  # with gradients enabled, but no backward pass
    once(ddp, rank, step)


def autocasting(ddp, rank, step):
    with torch.autocast("cpu", torch.bfloat16):
        loss = ddp(batch(rank, step)).square().mean()
    loss.backward()


def finalizing(ddp, rank, step):
    ddp.require_manual_backward_finalization = True
    once(ddp, rank, step)
    ddp.finalize_backward()


LAZY = {"lazy_bucket_allocation": True}
UNUSED = {"find_unused_parameters": True}
VIEW = {"gradient_as_bucket_view": True}
STATIC = {"static_graph": True}
SKIPPED = UNUSED | {"skip_all_reduce_unused_params": True, "bucket_cap_mb": 0.002}
# Each mode has the model's options, a step function, and the number of reductions per step.
MODES = {
    "default": ({}, once, 1),
    "one_bucket": ({"bucket_cap_mb": 25}, once, 1),
    "bucket_view": (VIEW, once, 1),
    "no_sync": ({}, accumulating, 1),
    "bucket_view,no_sync": (VIEW, accumulating, 1),
    "unused": (UNUSED, skipping, 1),
    "unused_on_one_rank": (UNUSED, skipping_on_one_rank, 1),
    "unused_buckets_skipped": (SKIPPED, skipping, 1),
    "static_graph": (STATIC, once, 1),
    "static_graph,bucket_list": (STATIC | {"bucket_cap_mb_list": [1, 1, 1]}, once, 1),
    "two_dtypes": ({"middle": torch.float64}, once, 1),
    "two_dtypes,bfloat16": ({"middle": torch.bfloat16}, once, 1),
    "two_dtypes,static_graph": (STATIC | {"middle": torch.float64}, once, 1),
    "checkpointing": ({"reentrant": False}, once, 1),
    "checkpointing,reentrant": ({"reentrant": True}, once, 1),
    "checkpointing,reentrant,static": (STATIC | {"reentrant": True}, once, 1),
    "two_passes": ({}, two_passes, 2),
    "two_forwards": ({"broadcast_buffers": False}, two_forwards, 1),
    "clipping": ({}, clipping, 1),
    "looking_in_between": ({}, looking_in_between, 1),
    "autocast": ({}, autocasting, 1),
    "lazy": (LAZY, once, 1),
    "lazy,bucket_view,no_sync": (LAZY | VIEW, accumulating, 1),
    "batched_copy": ({"batched_grad_copy": True}, once, 1),
    "manual_finalization": ({}, finalizing, 1),
}
NEWEST = ["lazy", "lazy,bucket_view,no_sync", "batched_copy", "manual_finalization"]
NEEDS_NEWEST = pytest.mark.skipif(torch.__version__ < "2.16", reason="a mode of torch 2.16")

RING = ["default", "two_dtypes", "static_graph"]  # Other modes do not depend on the algorithm.
CASES = [pytest.param(x, "sharded", marks=[NEEDS_NEWEST] if x in NEWEST else []) for x in MODES]
CASES += [(mode, "ring") for mode in RING]


@pytest.mark.quick("default-sharded")
@pytest.mark.parametrize(("mode", "algorithm"), CASES)
@on_ranks(N)
def test_mean_is_plain_ddp_and_krum_selects_once(rank, mode, algorithm):
    options, backward, reductions = MODES[mode]
    # DDP rebuilds its buckets after one step, or after two with a static graph. Two more follow.
    steps = 4 if "static_graph" in options else 3
    rough = mode in ("two_dtypes,bfloat16", "autocast")
    bounds = {"rtol": 2e-2, "atol": 2e-3} if rough else {"rtol": 1e-5, "atol": 1e-6}
    plain = train(model(**options), rank, steps, backward)
    ddp = model(**options)
    robust = byzccl.ddp.robustify(ddp, "mean", algorithm=algorithm)
    for ours, theirs in zip(train(ddp, rank, steps, backward), plain, strict=True):
        torch.testing.assert_close(ours, theirs, **bounds)
    assert robust.report().step + 1 == steps * reductions

    ddp = model(**options)
    robust = byzccl.ddp.robustify(ddp, "krum(f=0)", algorithm=algorithm)
    last = train(ddp, rank, steps, backward)[-1]
    report = robust.report()
    assert sorted(report.weights.tolist()) == [0, 0, 1] and report.algorithm == algorithm
    assert report.step + 1 == steps * reductions
    managed = sum(p.numel() for p in ddp.parameters())
    assert report.d < managed if mode == "unused_buckets_skipped" else report.d == managed
    return last
