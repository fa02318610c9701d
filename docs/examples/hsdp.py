# SPDX-License-Identifier: MIT
"""Three replicas of a model, each sharded over two ranks, one of which has a faulty device.

torchrun --nproc-per-node 6 docs/examples/hsdp.py
"""

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import byzccl

FAULTY = 5  # This rank belongs to the last replica.


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)  # the same start, and the same answer to learn, on every rank
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Linear(16, 1))
    answer = torch.randn(8, 1)

    mesh = init_device_mesh("cpu", (3, 2), mesh_dim_names=("dp_replicate", "dp_shard"))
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
