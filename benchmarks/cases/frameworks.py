# SPDX-License-Identifier: MIT
"""Measures a training step with algorithm="sketched" as a multiple of the framework's own step.

It needs the environment of `make test-integrations`. The adapters for Lightning, Accelerate,
Hugging Face's Trainer and torchtitan run nothing in a step, so the cases of torch stand for them.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

os.environ["DS_ACCELERATOR"] = "cpu"
os.environ.setdefault("RUST_LOG", "error")  # torchft would log several lines in each step.

import deepspeed
import torch
import torch.distributed as dist
import torchft
from megatron.core import distributed, parallel_state
from megatron.core.transformer import TransformerConfig
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torchft.coordination import LighthouseServer

import byzccl
from benchmarks.harness.ranks import launch
from benchmarks.harness.results import Row
from benchmarks.harness.training import BUCKET_MEGABYTES, SKETCHED, Workload, loss_of
from benchmarks.harness.turns import compare, take_turns
from byzccl._collectives.store_meeting import host_on_loopback
from byzccl.integrations import megatron
from byzccl.integrations.torchft import robustify as robustify_manager

RATE = 1e-4
BUCKET_ELEMENTS = BUCKET_MEGABYTES * 2**20 // 4

Job = tuple[Callable[[], None], Callable[..., Any]]
"""A training step, and the framework's robustify with the model filled in."""

SERVERS: list[object] = []
"""Keeps the servers of torchft alive until the rank exits."""


def with_torch(net: Any, x: torch.Tensor, *, sharded: bool, second: str = "") -> Job:
    """`second` names a second dimension of the mesh, of two ranks: "shard" or "tp"."""
    sizes = (dist.get_world_size() // 2, 2) if second else (dist.get_world_size(),)
    mesh = init_device_mesh("cpu", sizes, mesh_dim_names=("dp", second)[: len(sizes)])
    if second == "tp":
        dist.broadcast(x, group=mesh.get_group("tp"), group_src=0)
        for first, following in zip(net[::2], net[1::2], strict=False):
            parallelize_module(first.linear, mesh["tp"], ColwiseParallel())
            parallelize_module(following.linear, mesh["tp"], RowwiseParallel())
        mesh = mesh["dp"]
    if sharded:
        blocks = [net[k : k + BUCKET_MEGABYTES] for k in range(0, len(net), BUCKET_MEGABYTES)]
        net = torch.nn.Sequential(*(fully_shard(block, mesh=mesh) for block in blocks))
        model = fully_shard(net, mesh=mesh)
    else:
        model = DistributedDataParallel(net, device_mesh=mesh, bucket_cap_mb=BUCKET_MEGABYTES)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)

    def step() -> None:
        optimizer.zero_grad()
        loss_of(model, x).backward()
        optimizer.step()

    return step, partial(byzccl.robustify, model)


def with_deepspeed(net: Any, x: torch.Tensor, *, stage: int) -> Job:
    os.environ["LOCAL_RANK"] = str(dist.get_rank())
    for name in deepspeed.ops.__compatible_ops__:  # DeepSpeed then sums over Gloo too.
        deepspeed.ops.__compatible_ops__[name] = False
    deepspeed.init_distributed("gloo", auto_mpi_discovery=False)
    config = {
        "train_micro_batch_size_per_gpu": len(x),
        "zero_allow_untested_optimizer": True,
        "zero_optimization": {"stage": stage, "reduce_bucket_size": BUCKET_ELEMENTS},
    }
    optimizer = torch.optim.SGD(net.parameters(), lr=RATE)
    engine, *_ = deepspeed.initialize(model=net, optimizer=optimizer, config=config)

    def step() -> None:
        engine.backward(loss_of(engine, x))
        engine.step()

    return step, partial(byzccl.robustify, engine)


def with_megatron(net: Any, x: torch.Tensor, **options: Any) -> Job:
    """The step has no optimizer, because Megatron's need a GPU."""
    vars(torch.cuda)["current_device"] = lambda: "cpu"
    if not parallel_state.is_initialized():
        parallel_state.initialize_model_parallel()
    config = TransformerConfig(num_layers=1, num_attention_heads=1)
    buckets = distributed.DistributedDataParallelConfig(bucket_size=BUCKET_ELEMENTS, **options)
    model = distributed.DistributedDataParallel(config, buckets, net)

    def step() -> None:
        model.zero_grad_buffer()
        loss_of(model, x).backward()
        model.finish_grad_sync()

    return step, partial(megatron.robustify, model)


def with_torchft(net: Any, x: torch.Tensor) -> Job:
    """Each rank is a replica group. The step includes the quorum and the commit."""
    rank, n = dist.get_rank(), dist.get_world_size()
    store = host_on_loopback(dist.default_pg_timeout)
    lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=n) if rank == 0 else None
    port = [lighthouse and lighthouse.address().rpartition(":")[2]]
    dist.broadcast_object_list(port)
    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(),
        load_state_dict=net.load_state_dict,
        state_dict=net.state_dict,
        min_replica_size=n,
        init_sync=False,
        rank=0,
        world_size=1,
        store_addr=store.host,
        store_port=store.port,
        lighthouse_addr=f"http://127.0.0.1:{port[0]}",
        replica_id=f"group{rank}",
    )
    SERVERS.extend([store, lighthouse])
    model = torchft.DistributedDataParallel(manager, net, bucket_cap_mb=BUCKET_MEGABYTES)
    optimizer = torchft.Optimizer(manager, torch.optim.SGD(net.parameters(), lr=RATE))

    def step() -> None:
        optimizer.zero_grad()
        loss_of(model, x).backward()
        optimizer.step()
        if error := manager.errored():  # A skipped step would count as a fast one.
            raise error

    return step, partial(robustify_manager, manager)


JOBS: dict[str, tuple[int, Callable[..., Job]]] = {
    "ddp": (4, partial(with_torch, sharded=False)),
    "fsdp2": (4, partial(with_torch, sharded=True)),
    "hsdp": (6, partial(with_torch, sharded=True, second="shard")),
    "ddp+tp": (6, partial(with_torch, sharded=False, second="tp")),
    "fsdp2+tp": (6, partial(with_torch, sharded=True, second="tp")),
    **{f"zero{stage}": (4, partial(with_deepspeed, stage=stage)) for stage in range(4)},
    "megatron": (4, with_megatron),
    "megatron+overlap": (4, partial(with_megatron, overlap_grad_reduce=True)),
    "megatron+shards": (4, partial(with_megatron, use_distributed_optimizer=True)),
    "torchft": (4, with_torchft),
}
"""The number of ranks and the job of each framework."""


def frameworks(framework: str, cpu: str, megabytes: float, turns: int, seconds: float) -> list[Row]:
    n, make = JOBS[framework]
    # Their advice, repeated by every rank, would bury the figures.
    deepspeed.utils.logger.setLevel("ERROR")
    warnings.filterwarnings("ignore", module="megatron")

    def body() -> list[Row]:
        steps, work = {}, Workload(megabytes, cpu)
        for name in ("plain", "robust"):
            steps[name], robustify = make(work.model(), work.x)
            if name == "robust":
                robustify(SKETCHED.rule, algorithm=SKETCHED.algorithm, verify_every=0)
            steps[name]()  # DDP and ZeRO-3 reorganize themselves after their first step.
        rows = compare(take_turns(steps, turns, seconds), "plain")
        return [row | {"ranks": n} for row in rows.values()]

    return launch(n, body)
