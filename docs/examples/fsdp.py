# SPDX-License-Identifier: MIT
"""A model sharded over five ranks by fully_shard, one of which has a faulty device.

torchrun --nproc-per-node 5 docs/examples/fsdp.py
"""

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import byzccl

FAULTY = 4


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)  # the same start, and the same answer to learn, on every rank
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Linear(16, 1))
    answer = torch.randn(8, 1)

    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))  # The default would be a GPU.
    for layer in model:
        fully_shard(layer, mesh=mesh)
    fully_shard(model, mesh=mesh)
    robust = byzccl.robustify(model)  # once, on every rank

    torch.manual_seed(rank + 1)  # each rank has data of its own
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    fault = byzccl.attack.DefectiveKernels(rate=0)  # a simulation
    try:
        with fault:
            for step in range(200):
                fault.rate = 1 if rank == FAULTY and step >= 50 else 0
                x = torch.randn(32, 8)
                loss = (model(x) - x @ answer).square().mean()
                optimizer.zero_grad()
                loss.backward()  # leaves this rank's shard of the aggregate in .grad
                optimizer.step()
    except byzccl.FaultyDeviceError:  # The device owns a shard, so all ranks stop.
        if rank == 0:
            print(f"stopped in step {step} with the loss {loss:.4f}")
            print("faulty:", *(one for one in robust.watch.ranks() if one.verdict == "device"))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
