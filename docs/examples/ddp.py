# SPDX-License-Identifier: MIT
"""DistributedDataParallel with five replicas, one of which has a faulty device.

torchrun --nproc-per-node 5 docs/examples/ddp.py
"""

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl

FAULTY = 4


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)  # the same start, and the same answer to learn, on every rank
    model = torch.nn.Linear(8, 1)
    answer = torch.randn(8, 1)

    ddp = DistributedDataParallel(model)
    robust = byzccl.robustify(ddp)  # once, on every rank

    torch.manual_seed(rank + 1)  # each rank has data of its own
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    with byzccl.attack.DefectiveKernels(rate=1 if rank == FAULTY else 0):  # simulates the fault
        for _ in range(40):
            x = torch.randn(32, 8)
            loss = (ddp(x) - x @ answer).square().mean()
            optimizer.zero_grad()
            loss.backward()  # leaves the aggregate of all ranks' gradients in .grad
            optimizer.step()

    if rank == 0:
        print(f"loss {loss:.4f}")
        print(f"steps in which each rank was left out: {robust.excluded}")


if __name__ == "__main__":
    main()
    dist.destroy_process_group()  # Gloo can deadlock if a DDP model outlives this call.
