# SPDX-License-Identifier: MIT
"""How much device memory a training step takes, and when."""

import ctypes
import os
from dataclasses import replace
from functools import partial
from itertools import pairwise

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
from benchmarks.scaling.memory import NcclCommunicator, communicators, mebibytes
from bucket_cost import traced
from gpu import NEEDS_EMULATOR, NEEDS_NCCL, check_path, held_stream, on_gpus, sized, use_path
from shards import batch, net, sharded

pytestmark = NEEDS_NCCL

N, LAYERS = 3, 12
RULE = "clipped_mean(f=1)"
SMALL_BLOCKS = 2 << 20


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
    """docs/reference/tuning.md promises that. Half a layer more is for sketches and reports."""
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
        small_blocks = SMALL_BLOCKS if planned else 0
        assert plain < LAYERS * layer  # Otherwise the whole gradient could hide below it.
        assert (peak - plain - small_blocks) / layer <= 2.5

    on_gpus(N, body, nccl=True)


def allocated():
    torch.cuda.synchronize()
    torch.cuda.empty_cache()
    return torch.cuda.memory_allocated()


@pytest.mark.parametrize("nccl", ["22809", "23207"])
def test_the_recipe_keeps_no_unsharded_gradient_between_steps_of_fsdp(nccl):
    """With the later NCCL, byzccl must apply the weights itself."""
    widths = [sized(16, 1) * width for width in (240, 270, 300, 330)]

    def kept_by(protect):
        before = allocated()
        model = torch.nn.Sequential(*(torch.nn.Linear(a, b, False) for a, b in pairwise(widths)))
        for module in (*model, model):
            fully_shard(module)
        protect(model)
        for _ in range(2):
            model(torch.randn(2, widths[0]).cuda()).square().mean().backward()
            model.zero_grad()
        return allocated() - before, model

    def body(rank):
        os.environ["TORCH_ON_CPU_NCCL_VERSION"] = nccl
        # The first model also allocates the workspaces of cuBLAS.
        _first, plain = kept_by(lambda model: None), kept_by(lambda model: None)
        robust = kept_by(lambda model: byzccl.robustify(model, against="faults"))
        assert robust[0] - plain[0] - SMALL_BLOCKS < 4 * widths[0] * widths[1]

    on_gpus(N, body, nccl=True)


def test_repeated_calls_of_similar_sizes_share_their_scratch():
    sizes = (6000, 8000, 10_000, 7000)

    def body(rank):
        communicator = byzccl.Communicator(device="cuda", algorithm="sketched", planned=True)
        x, out = torch.full((N * max(sizes),), 3.0 * rank).cuda(), torch.empty(max(sizes)).cuda()
        before = allocated()
        for size in 2 * sizes:
            communicator.reduce_scatter(out[:size], x[: N * size], "mean").wait()
        assert allocated() - before - SMALL_BLOCKS < 1.25 * x.nbytes
        assert x.eq(3 * rank).all() and out.eq(3).all()

    on_gpus(N, body)


@NEEDS_EMULATOR
def test_nccl_is_set_up_before_the_first_backward_pass():
    """NCCL allocates outside of torch's cache, which is largest during that pass."""

    def splits(model, **options):
        with traced() as before:
            byzccl.robustify(model, against="faults", **options)
            torch.cuda.synchronize()
        with traced() as during:
            model(batch(0, 0).cuda()).square().mean().backward()
            torch.cuda.synchronize()
        assert during["ncclCommSplit"] == 0
        return before["ncclCommSplit"], before["ncclAllReduce"], before["ncclAllGather"]

    def body(rank):
        return (
            splits(DistributedDataParallel(net().cuda())),
            splits(DistributedDataParallel(net().cuda()), ranks_per_voter=2),
            splits(sharded()),
        )

    assert on_gpus(4, body, nccl=True) == [((0, 3, 1), (2, 2, 2), (0, 2, 1))] * 4


def opened() -> list[NcclCommunicator]:
    """Returns byzccl's communicators. The emulator does not know which sums NVLS would get."""
    torch.cuda.synchronize()
    listing = ctypes.CDLL(None).torch_on_cpu_communicators
    listing.restype = ctypes.c_char_p
    return [NcclCommunicator(*map(int, line.split())) for line in listing().splitlines()]


@NEEDS_EMULATOR
@pytest.mark.parametrize(
    ("setting", "options", "most"),
    [
        ("faults, DDP", {"against": "faults", "verify_every": 2}, 774),
        ("faults, DDP", {"against": "faults", "max_channels": 4}, 150),
        ("faults, FSDP2", {"against": "faults", "verify_every": 2}, 518),
        ("faults, HSDP", {"against": "faults", "verify_every": 2}, 570),
        ("attackers, or `sharded`", {"against": "attackers"}, 1670),
        ("`ring`", {"rule": "median", "algorithm": "ring", "fused": "never"}, 518),
        ("fused", {"rule": "krum(f=0)"}, 300),
        ("fused", {"rule": "bulyan(f=0)", "planned": True}, 300),
        ("fused", {"rule": "mda(f=1)", "algorithm": "ring"}, 300),
    ],
)
def test_a_recipe_opens_the_communicators_that_the_model_prices(setting, options, most):
    n, limit = 6 if "HSDP" in setting else N, options.get("max_channels", 0)

    def body(rank):
        model = net()
        if "SDP" in setting:
            shape, names = ((N, 2), ("replicate", "shard")) if n > N else ((N,), None)
            model = sharded(model, mesh=init_device_mesh("cuda", shape, mesh_dim_names=names))
        else:
            model = DistributedDataParallel(model.cuda())
        byzccl.robustify(model, **options)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, foreach=False)
        for step in range(4):
            model(batch(rank, step).cuda()).square().mean().backward()
            optimizer.step()
        return opened()

    priced = [replace(one, has_large_sums=False) for one in communicators(n, limit)[setting]]
    assert on_gpus(n, body, nccl=True) == [priced] * n
    assert mebibytes(setting, 8, max_channels=limit) <= most


@NEEDS_EMULATOR
def test_fused_fsdp_connects_no_pairs():
    def body(rank):
        model = sharded()
        robust = byzccl.robustify(model, "krum(f=0)")
        for step in range(2):
            model(batch(rank, step).cuda()).square().mean().backward()
        assert robust.report().fused
        return opened()

    assert on_gpus(N, body, nccl=True) == [communicators(N)["fused"]] * N


@NEEDS_EMULATOR
def test_a_check_of_replicas_takes_one_channel():
    def body(rank):
        assert byzccl.check_replicas(net().cuda()) == ()
        assert [one.limit for one in opened()] == [1]

    on_gpus(N, body)


@NEEDS_EMULATOR
def test_the_variable_limits_the_channels_and_the_lowest_limit_applies():
    def body(rank):
        connect = partial(byzccl.Communicator, algorithm="sketched", device="cuda")
        os.environ["BYZCCL_MAX_CHANNELS"] = str(8 - rank)
        _kept = connect(), connect(max_channels=32)
        assert [one.limit for one in opened()] == [6, 32]
        os.environ["BYZCCL_MAX_CHANNELS"] = "4 or so" if rank == 1 else ""
        with pytest.raises(byzccl.Error, match="BYZCCL_MAX_CHANNELS must be from 1 to 64, got"):
            connect()
        with pytest.raises(byzccl.InvalidArgument, match="max_channels must be from 1 to 64"):
            connect(max_channels=0)

    on_gpus(N, body)


@NEEDS_EMULATOR
def test_a_parent_keeps_its_channels_if_nccls_file_lets_splits_share_them(tmp_path):
    name = "NCCL_COMM_SPLIT_SHARE_RESOURCES"
    (tmp_path / ".nccl.conf").write_text(f"#{name}=0\n{name}_NOT=0\n{name}=1\r\n{name}=0\n")

    def body(rank):
        connect = partial(byzccl.Communicator, None, "sketched", device="cuda", ranks_per_voter=2)
        # On rank 0, NCCL has already copied its file into the environment.
        ways = {name: "1"}, {"HOME": str(tmp_path)}, {"NCCL_CONF_FILE": f"{tmp_path}/.nccl.conf"}
        os.environ.update(ways[rank % 3])
        _shared = connect()
        os.environ[name] = "0"
        _separate = connect()
        assert [one.limit for one in opened()] == [0, 0, 0, 1, 0, 0]

    on_gpus(4, body)
