# SPDX-License-Identifier: MIT
"""A model of 4 ranks on any device, whose link damages the reductions of chosen steps."""

from contextlib import contextmanager

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl.attack import DefectiveCollectives
from shards import WIDTH, batch, gradients, sharded

N, BAD = 4, 2
FAULTS = {"against": "faults"}


def net():
    """Each layer is so large that every rank sends and owns a part of its gradient."""
    torch.manual_seed(0)
    linear = torch.nn.Linear
    return torch.nn.Sequential(linear(WIDTH, 95), torch.nn.Tanh(), linear(95, 95), linear(95, 13))


def wrapped(wrapper, device="cpu"):
    if wrapper == "ddp":
        return DistributedDataParallel(net().to(device), bucket_cap_mb=0.004)
    n = dist.get_world_size()
    sizes = {"replicate": n // 2, "shard": 2} if wrapper == "hsdp" else {"shard": n}
    mesh = init_device_mesh(device, tuple(sizes.values()), mesh_dim_names=tuple(sizes))
    return sharded(net(), mesh=mesh)


class Trainer:
    def __init__(self, link, wrapper, device, options):
        self.link, self.model = link, wrapped(wrapper, device)
        self.robust = byzccl.robustify(self.model, **options)
        self.x = batch(dist.get_rank(), 0).to(device)

    def backward(self, is_damaged=False, factor=1):
        self.link.rate = is_damaged and dist.get_rank() == BAD % dist.get_world_size()
        self.model.zero_grad()
        (self.model(self.x).square().mean() * factor).backward()

    def gradient(self, is_damaged=False, factor=1):
        self.backward(is_damaged, factor)
        return gradients(self.model)

    def sums(self):
        """Returns the numbers of wrong and of discarded sums."""
        self.robust.suspects()  # On a GPU, this waits for the last step.
        metrics = self.robust.metrics()
        return metrics["byzccl/wrong_sums"], metrics["byzccl/discarded_sums"]


@contextmanager
def trainer(kind, wrapper="ddp", device="cpu", **options):
    with DefectiveCollectives(0, "byzccl", kind=kind, min_elements=1) as link:
        job = Trainer(link, wrapper, device, options)
        yield job
        job.robust.watch.close()


def check_that_only_the_damaged_step_is_lost(kinds, wrapper, device, options):
    with trainer("nan", wrapper, device, integrity="none", **options) as unchecked:
        unchecked.backward()  # DDP rebuilds its buckets after the first step.
        right = unchecked.gradient()
        assert unchecked.robust.report().check.finding == "not_checked"
    for kind in kinds:
        with trainer(kind, wrapper, device, **options) as job:
            job.backward()
            assert torch.equal(job.gradient(), right) and job.sums() == (0, 0)
            assert not job.gradient(is_damaged=True).any(), kind
            assert torch.equal(job.gradient(), right)
            groups = 3 if wrapper == "fsdp" else 1
            assert job.sums() == (groups, groups)
            # Otherwise the gradient travels before the rule sees it, so its sender looks faulty.
            if "against" in options and "ranks_per_voter" not in options:
                assert job.robust.suspects() == ()
