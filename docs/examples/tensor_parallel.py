# SPDX-License-Identifier: MIT
"""Three DDP replicas of two tensor-parallel ranks each. One rank computes wrong gradients.

torchrun --nproc-per-node 6 docs/examples/tensor_parallel.py
"""

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import byzccl

FAULTY = 5  # This rank belongs to the last replica.


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Linear(16, 1))

    mesh = init_device_mesh("cpu", (3, 2), mesh_dim_names=("dp", "tp"))
    parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), "1": RowwiseParallel()})
    ddp = DistributedDataParallel(model, device_mesh=mesh["dp"])
    robust = byzccl.robustify(ddp)  # once, on every rank
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.05)

    if rank == FAULTY:
        model[0].weight.register_hook(lambda gradient: -100 * gradient)
    torch.manual_seed(1 + mesh.get_local_rank("dp"))  # The ranks of a replica share their data.
    for _ in range(20):
        x = torch.randn(64, 8)
        loss = (ddp(x) - x.sum(1, keepdim=True)).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

    if rank == 0:
        print(f"loss {loss.item():.4f}")
        print(f"altered steps of each replica: {robust.altered}")


if __name__ == "__main__":
    main()
    dist.destroy_process_group()  # Gloo can deadlock if a DDP model outlives this call.
