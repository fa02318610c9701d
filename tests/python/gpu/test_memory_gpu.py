# SPDX-License-Identifier: MIT
"""The memory of a backward pass under FSDP2, by the statistics of torch's allocator."""

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard

import byzccl
from gpu import NEEDS_NCCL, check_path, held_stream, on_gpus, sized, use_path

pytestmark = NEEDS_NCCL

N, LAYERS = 3, 12
RULE = "clipped_mean(f=1)"


def peak_of(width, group, protect=lambda model: None):
    """Returns the peak in bytes when the host is a whole backward pass ahead of the device.

    Active memory includes freed blocks that the allocator may not use again yet.
    """
    torch.cuda.empty_cache()
    before = torch.cuda.memory_stats().get("active_bytes.all.current", 0)
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width, False) for _ in range(LAYERS)))
    for module in (*model, model):
        fully_shard(module, mesh=DeviceMesh.from_group(group, "cuda"))
    robust = protect(model)
    x = torch.randn(2, width, device="cuda")
    model(x).square().mean().backward()
    model.zero_grad()
    loss = model(x).square().mean()
    torch.cuda.synchronize()
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    with held_stream():
        loss.backward()
    torch.cuda.synchronize()
    peak = torch.cuda.memory_stats()["active_bytes.all.peak"]
    # The model is returned too, so that its memory is not freed during the next measurement.
    return peak - before, robust, model


@pytest.mark.parametrize(
    ("path", "planned"),
    [
        ("sketched", False),
        ("sketched", True),
        ("sharded", False),
        ("fused", True),
        ("backend", False),
    ],
)
def test_fsdp_needs_at_most_two_buckets_more_than_without_a_rule(path, planned):
    """docs/reference/gpu.md promises that. Half a layer more is for sketches and reports."""
    # Up to 256 KiB the fused kernel holds the vectors of all ranks.
    width = sized(1536, 264 if path == "fused" else 132)
    layer = 4 * width * width

    def body(rank):
        plain, *_kept = peak_of(width, dist.group.WORLD)
        if path == "backend":
            options = byzccl.Options(RULE, **use_path("sharded"))
            peak, *_ = peak_of(width, dist.new_group(backend="byzccl", pg_options=options))
        else:
            options = use_path(path)
            peak, robust, _ = peak_of(
                width,
                dist.group.WORLD,
                lambda model: byzccl.robustify(model, RULE, planned=planned, **options),
            )
            check_path(path, robust.report())
        small_blocks = 2 << 20 if planned else 0
        assert plain < LAYERS * layer  # Otherwise the whole gradient could hide below it.
        assert (peak - plain - small_blocks) / layer <= 2.5

    on_gpus(N, body, nccl=True)
