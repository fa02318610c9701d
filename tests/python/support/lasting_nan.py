# SPDX-License-Identifier: MIT
"""A job in which one gradient is NaN in every step, on the CPU or on GPUs."""

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl._base.arguments import to_local
from ranks import listen


class Gated(nn.Module):
    """While `factor` is 0, the first value of the gate's gradient is NaN."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.gate = nn.Linear(8, 7), nn.Parameter(torch.ones(5))
        self.last = nn.Linear(7, 8)
        self.factor = 0.0

    def forward(self, x):
        return self.last(self.first(x).tanh()) + (self.gate[0] * self.factor).sqrt()


class Job:
    def __init__(self, kind="DDP", device="cpu", ddp=None, **options):
        """Without options it runs in plain PyTorch."""
        self.net, self.device, n = Gated().to(device), device, dist.get_world_size()
        if kind == "DDP":
            self.model = DistributedDataParallel(self.net, **ddp or {})
        else:
            shape, names = ((n,), ("s",)) if kind == "FSDP2" else ((n // 2, 2), ("r", "s"))
            mesh = init_device_mesh(device, shape, mesh_dim_names=names)
            fully_shard(self.net.last, mesh=mesh)
            self.model = fully_shard(self.net, mesh=mesh)
        self.robust = byzccl.robustify(self.model, **options) if options else None
        self.optimizer = torch.optim.SGD(self.net.parameters(), 0.1, foreach=False)
        self.steps, self.scale = 0, 1.0

    def backward(self):
        seeded = torch.Generator().manual_seed(1000 * self.steps + dist.get_rank())
        x = torch.randn(64, 8, generator=seeded).to(self.device)
        self.steps += 1
        ((self.model(x) - x - 1).square().mean() * self.scale).backward()

    def gradients(self):
        """Returns those of one more step, without an update."""
        self.optimizer.zero_grad()
        self.backward()
        return {name: to_local(x.grad).clone() for name, x in self.net.named_parameters()}

    def train(self, steps):
        for _ in range(steps):
            self.gradients()
            self.optimizer.step()


def naming(said):
    return [line for line in said if line.startswith("[lasting-non-finite]")]


def check_isolation(kind, against, device="cpu", **options):
    """The other gradients are the plain mean, also beside an outlier, and all ends with the NaN."""
    rank, said = dist.get_rank(), listen()
    plain, job = Job(kind, device), Job(kind, device, against=against, **options)

    def compare(tolerance):
        plain.net.load_state_dict(job.net.state_dict())
        plain.steps, plain.net.factor = job.steps, job.net.factor
        ours, theirs = job.gradients(), plain.gradients()
        if job.net.factor == 0:
            assert ours.pop("gate").isnan().all() or not theirs["gate"].isnan().any()
            del theirs["gate"]
        torch.testing.assert_close(ours, theirs, rtol=0, atol=tolerance)

    job.train(9)
    assert len(naming(said)) == (rank == 0) and all(" of gate has" in x for x in naming(said))
    tolerance = 1e-3 if "compress" in options else 1e-5
    compare(tolerance)
    job.scale = 1e6 if rank == dist.get_world_size() - 1 else 1
    compare(0.5)
    job.scale, job.net.factor = 1, 1.0
    job.train(2)
    compare(tolerance if against == "faults" else 0.1)


def means_of_huge_gradients(kind, device="cpu", **options):
    """Returns for each step whether it has the right mean. Most have distances beyond float32."""
    rank, n = dist.get_rank(), dist.get_world_size()
    net = nn.Linear(4, n, bias=False, device=device)
    mesh = init_device_mesh(device, (n,)) if kind == "FSDP2" else None
    model = fully_shard(net, mesh=mesh) if mesh else DistributedDataParallel(net)
    robust, are_means = byzccl.robustify(model, **options), []
    for scale in 1, *[2.0**80] * 6, 1:
        net.zero_grad()
        model(torch.ones(4, device=device) * (n + rank) * scale).sum().backward()
        mean = to_local(net.weight.grad) / scale
        are_means.append(mean.allclose(torch.full_like(mean, n + (n - 1) / 2)))
    assert not robust.suspects()
    return are_means
