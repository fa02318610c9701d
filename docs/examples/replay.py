# SPDX-License-Identifier: MIT
"""Finds a replica whose gradients are wrong by 0.1 %, which is far too little for an outlier.

torchrun --nproc-per-node 5 docs/examples/replay.py
"""

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl

FAULTY = 2


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 1)
    if rank == FAULTY:
        model.weight.register_hook(lambda gradient: 1.001 * gradient)
    ddp = DistributedDataParallel(model)

    def loss(batch: tuple[torch.Tensor, torch.Tensor]) -> torch.Tensor:
        x, y = batch
        return torch.nn.functional.mse_loss(ddp(x), y)

    robust = byzccl.robustify(ddp)
    replay = byzccl.Replay(robust, loss, every=50, exclude_file="bad_hosts")  # on every rank

    torch.manual_seed(rank + 1)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.01)
    for _ in range(50):
        x = torch.randn(64, 8)
        batch = x, x.sum(1, keepdim=True) + torch.randn(64, 1)
        optimizer.zero_grad()
        replay.backward(batch)  # instead of loss(batch).backward()
        optimizer.step()

    for record in robust.watch.ranks():
        if rank == 0 and record.verdict:
            print(f"{record}: {record.verdict}, suspect: {record.suspect_since is not None}")


if __name__ == "__main__":
    main()
    dist.destroy_process_group()  # Gloo can deadlock if a DDP model outlives this call.
