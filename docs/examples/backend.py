# SPDX-License-Identifier: MIT
"""DistributedDataParallel as it is, over the backend "byzccl". One of five replicas computes wrong
gradients.

torchrun --nproc-per-node 5 docs/examples/backend.py
"""

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl

FAULTY = 4


def main() -> None:
    # The backend takes no `against`. These are the rule and the algorithm against faults.
    options = byzccl.Options("clipped_mean(f=1,centered=1)", algorithm="sketched")
    dist.init_process_group("cpu:byzccl,cuda:byzccl", pg_options=options)
    rank = dist.get_rank()
    torch.manual_seed(0)  # the same start, and the same answer to learn, on every rank
    model = torch.nn.Linear(8, 1)
    answer = torch.randn(8, 1)
    if rank == FAULTY:
        for parameter in model.parameters():
            parameter.register_hook(lambda gradient: -10 * gradient)

    ddp = DistributedDataParallel(model)
    torch.manual_seed(rank + 1)  # each rank has data of its own
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    for _ in range(100):
        x = torch.randn(32, 8)
        loss = (ddp(x) - x @ answer).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

    loss = loss.detach()
    dist.all_reduce(loss, dist.ReduceOp.AVG)  # a single number: the plain average
    if rank == 0:
        print(f"loss {loss:.4f}")


if __name__ == "__main__":
    main()
    dist.destroy_process_group()  # Gloo can deadlock if a DDP model outlives this call.
