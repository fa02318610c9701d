# SPDX-License-Identifier: MIT
"""Times a transformer's training step on GPUs with both recipes, beside plain DDP and FSDP2.

    python -m benchmarks.gpu_steps

There is one rank for each GPU, and at least three, which the recipes need. Ranks that share a GPU
take turns on it and communicate over sockets, so their times do not predict those of a cluster.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Sequence
from functools import partial

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
from benchmarks.harness.ranks import launch, own_normal
from benchmarks.harness.results import Row
from benchmarks.harness.turns import compare, take_turns

HEADS, BATCH = 4, 4
STEPS = 3
"""The steps between synchronizations. The warm-up has as many, so DDP has rebuilt its buckets."""


def data_parallel(
    wrapper: str, model: nn.Module, layers: Sequence[nn.Module], group: dist.ProcessGroup
) -> nn.Module:
    """Under FSDP2, each of `layers` is a parameter group."""
    if wrapper == "DDP":
        return DistributedDataParallel(model, process_group=group)
    mesh = DeviceMesh.from_group(group, "cuda")
    for module in [*layers, model]:
        fully_shard(module, mesh=mesh)
    return model


def training(
    wrapper: str, against: str | None, group: dist.ProcessGroup, args: argparse.Namespace
) -> Callable[[], None]:
    """Returns a function that trains a new model for STEPS steps and waits for the GPU."""
    torch.manual_seed(0)
    layers = [
        nn.TransformerEncoderLayer(args.width, HEADS, 4 * args.width, 0.0, batch_first=True)
        for _ in range(args.layers)
    ]
    model = data_parallel(wrapper, nn.Sequential(*layers).cuda(), layers, group)
    if against is not None:
        byzccl.robustify(model, against=against, verify_every=0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    # To the history filter, a rank that repeats one batch would look biased.
    batches = iter(own_normal(STEPS * (args.turns + 1), BATCH, args.tokens, args.width).cuda())

    def steps() -> None:
        for _ in range(STEPS):
            x = next(batches)
            loss = nn.functional.mse_loss(model(x), x.flip(-1))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        torch.cuda.synchronize()
        if not loss.isfinite():
            raise RuntimeError(f"the loss is {loss.item()} under {wrapper} with {against=}")

    return steps


def join_nccl() -> dist.ProcessGroup:
    """Selects this rank's GPU, and returns a group of all ranks."""
    rank, gpus = dist.get_rank(), torch.cuda.device_count()
    if dist.get_world_size() > gpus:  # NCCL lets ranks share a GPU only if their hosts differ.
        os.environ.update(
            NCCL_HOSTID=f"byzccl-{rank}", NCCL_SOCKET_IFNAME="lo", NCCL_IB_DISABLE="1"
        )
    torch.cuda.set_device(rank % gpus)
    return dist.new_group(backend="nccl")


def measure(wrapper: str, args: argparse.Namespace) -> dict[str, Row]:
    group = join_nccl()
    variants = {
        against or "plain": training(wrapper, against, group, args)
        for against in (None, "faults", "attackers")
    }
    return compare(take_turns(variants, args.turns), "plain")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    for name, default in {"layers": 4, "width": 512, "tokens": 512, "turns": 5}.items():
        parser.add_argument(f"--{name}", type=int, default=default, help="default: %(default)s")
    args = parser.parse_args()
    if min(vars(args).values()) < 1 or args.width % HEADS:
        parser.error(f"all values must be positive, and --width a multiple of {HEADS}")
    gpus = torch.cuda.device_count()  # It does not initialize CUDA, so the ranks can be forked.
    if gpus == 0:
        parser.error("torch finds no GPU")
    ranks = max(3, gpus)
    print(f"{ranks} ranks on {gpus} GPU(s); {args.layers} layers of width {args.width} in float32")
    for wrapper in ("DDP", "FSDP2"):
        for name, row in launch(ranks, partial(measure, wrapper, args)).items():
            ratio = "{ratio:.2f} times plain (quartiles {ratio_q1:.2f}, {ratio_q3:.2f})".format(
                **row
            )
            print(
                f"{wrapper:6}{name:10}{row['real_time'] / STEPS:9.1f} ms per step, {ratio}",
                flush=True,
            )


if __name__ == "__main__":
    main()
