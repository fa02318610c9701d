# SPDX-License-Identifier: MIT
"""Names the one of five replicas that computes wrong gradients.

torchrun --nproc-per-node 5 docs/examples/suspects.py
"""

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl

FAULTY = 4


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 1)
    if rank == FAULTY:
        model.weight.register_hook(lambda gradient: -100 * gradient)

    ddp = DistributedDataParallel(model)
    robust = byzccl.robustify(ddp)
    byzccl.watch(robust, log="run.jsonl", policy="ignore")  # on every rank

    torch.manual_seed(rank + 1)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    for _ in range(30):
        x = torch.randn(32, 8)
        loss = (ddp(x) - x.sum(1, keepdim=True)).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

    if rank == 0:
        for suspect in robust.suspects():
            print(f"{suspect} since step {suspect.suspect_since}, ignored: {suspect.ignored}")


if __name__ == "__main__":
    main()
    dist.destroy_process_group()  # Gloo can deadlock if a DDP model outlives this call.
