# SPDX-License-Identifier: MIT
"""Krum, Brute and Bulyan over a ring of seven ranks, one of which is Byzantine.

torchrun --nproc-per-node 7 docs/examples/ring.py

With BYZCCL_SHARE_GPUS=1, the ranks use NCCL's ring even if there is only one GPU.
"""

import torch
import torch.distributed as dist

import byzccl


def main() -> None:
    device = byzccl.choose_device()
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)
    gradient = 1 + 0.1 * torch.randn(10_000).to(device)  # The true gradient is 1 everywhere.
    if rank == 6:
        gradient *= -100

    for rule in ("mean", "krum(f=1)", "brute(f=1)", "bulyan(f=1)"):
        result = gradient.clone()
        byzccl.all_reduce(result, rule, algorithm="ring")  # in place, on every rank
        if rank == 0:
            print(f"{rule}: mean error {(result - 1).abs().mean():.2f}")

    group = dist.group.WORLD.group_name
    sharded = torch.ops.byzccl.all_reduce(gradient, "bulyan(f=1)", group, algorithm="sharded")
    if rank == 0:
        print(f"sharded gives the same bits: {torch.equal(sharded, result)}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
