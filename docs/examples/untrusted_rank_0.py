# SPDX-License-Identifier: MIT
"""Rank 0, which DDP trusts, has zeroed parameters and inputs that would ruin BatchNorm.

torchrun --nproc-per-node 4 docs/examples/untrusted_rank_0.py
"""

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import byzccl


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)  # the same start, and the same answer to learn, on every rank
    model = nn.Sequential(nn.Linear(16, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 4))
    answer, held_out = torch.randn(16, 4), torch.randn(1000, 16)
    if rank == 0:
        for parameter in model.parameters():
            nn.init.zeros_(parameter)

    drifts = byzccl.check_replicas(model)  # raises DriftError if no majority agrees
    ddp = DistributedDataParallel(model, init_sync=False)
    byzccl.robustify(ddp, against="attackers")

    torch.manual_seed(rank + 1)  # each rank has data of its own
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.3)
    for _ in range(25):
        x = torch.randn(32, 16) * (255 if rank == 0 else 1)
        optimizer.zero_grad()
        nn.functional.cross_entropy(ddp(x), (x @ answer).argmax(1)).backward()
        optimizer.step()

    with torch.no_grad():
        is_right = ddp.eval()(held_out).argmax(1) == (held_out @ answer).argmax(1)
    if rank == 0:
        print(f"healed ranks: {sorted({drift.rank for drift in drifts})}")
        print(f"accuracy {is_right.float().mean():.2f}")


if __name__ == "__main__":
    main()
    dist.destroy_process_group()  # Gloo can deadlock if a DDP model outlives this call.
