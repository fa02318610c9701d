# SPDX-License-Identifier: MIT
"""`against="faults"` and the probe under each kind of parallelism, in float32 and bfloat16."""

import pytest
import torch
import torch.distributed as dist
from probed import corrupt, outcomes
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.distributed.tensor.parallel.ddp import _pre_dp_module_transform
from torch.nn.parallel import DistributedDataParallel

import byzccl
from gpu import NEEDS_NCCL, on_gpus

pytestmark = NEEDS_NCCL

VOTERS = 3
RANKS_PER_VOTER = {"DDP": 1, "FSDP2": 1, "HSDP": 2, "FSDP2+TP": 2, "DDP+TP": 2}


class Job:
    """A model on three voters, which all see almost the same batch."""

    def __init__(self, kind, mesh, dtype):
        torch.manual_seed(0)
        layers = nn.Linear(16, 24), nn.Tanh(), nn.Linear(24, 16), nn.Dropout(0.1), nn.Linear(16, 4)
        self.model = self.net = nn.Sequential(*layers).cuda()
        self.voter = mesh.get_local_rank("voters")
        self.autocasts = "DDP" in kind and dtype != torch.float32
        if "TP" in kind:
            plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
            parallelize_module(self.net, mesh["parts"], plan)
        if kind != "HSDP":
            mesh = mesh["voters"]
        if "DDP" in kind:
            if "TP" in kind:
                _pre_dp_module_transform(self.net)
            self.parameters = list(self.net.parameters())
            self.model = DistributedDataParallel(self.net, device_mesh=mesh)
        else:
            for module in (self.net[0], self.net):
                fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(dtype))
            self.parameters = list(self.net.parameters())

    def step(self, factor=1.0):
        """Returns this rank's part of the gradient."""
        torch.manual_seed(1)
        x = (torch.randn(8, 16) + 0.1 * torch.randn(VOTERS, 8, 16)[self.voter]).cuda()
        for parameter in self.parameters:
            parameter.grad = None
        with torch.autocast("cuda", torch.bfloat16, self.autocasts):
            out = self.model(x)
        assert not self.autocasts or out.dtype == torch.bfloat16
        (out.float().square().mean() * factor).backward()
        grads = [p.grad for p in self.parameters]
        return torch.cat([(g.to_local() if isinstance(g, DTensor) else g).flatten() for g in grads])


@pytest.mark.parametrize(
    ("kind", "dtype", "planned"),
    [
        ("DDP", torch.bfloat16, True),
        ("FSDP2", torch.float32, False),
        ("FSDP2", torch.bfloat16, True),
        ("HSDP", torch.bfloat16, True),
        ("FSDP2+TP", torch.float32, True),
        ("DDP+TP", torch.float32, False),
    ],
    ids=str,
)
def test_healthy_steps_are_torchs_and_a_fault_is_contained_and_confirmed(kind, dtype, planned):
    parts = RANKS_PER_VOTER[kind]
    n, bad = VOTERS * parts, parts  # the first rank of voter 1
    rounding = 1e-5 if dtype == torch.float32 else 2e-2

    def body(rank):
        mesh = init_device_mesh("cuda", (VOTERS, parts), mesh_dim_names=("voters", "parts"))
        wanted, job = Job(kind, mesh, dtype).step(), Job(kind, mesh, dtype)
        robust = byzccl.robustify(job.model, against="faults", planned=planned, probe_every=1000)
        for _ in range(2):
            assert (job.step() - wanted).norm() <= rounding * wanted.norm()
        assert robust.altered == (0, 0, 0)
        assert outcomes(robust.probe()) == ["healthy"] * n

        contained = job.step(1e4 if job.voter == 1 else 1)
        assert (contained - wanted).norm() < 0.5 * wanted.norm()
        assert robust.altered[1] > 0 and robust.altered[0] == robust.altered[2] == 0

        corrupt(job.net[0], lambda gradient: gradient * 1.25, rank=bad)
        return [verdict.rank for verdict in robust.probe() if verdict.outcome == "device"]

    assert on_gpus(n, body, nccl=True) == [[bad]] * n


def test_a_grad_scaler_skips_only_the_steps_in_which_most_ranks_overflow():
    def body(rank):
        torch.manual_seed(0)
        ddp = DistributedDataParallel(nn.Linear(8, 4).cuda())
        byzccl.robustify(ddp, against="faults", planned=True)
        optimizer, scaler = (
            torch.optim.SGD(ddp.parameters(), 0.1),
            torch.amp.GradScaler(init_scale=4),
        )
        x, moved = torch.randn(4, 8).cuda() + rank / 10, []
        for overflowing in ((), (1,), (0, 1, 2), ()):
            before = ddp.module.weight.clone()
            optimizer.zero_grad()
            with torch.autocast("cuda", torch.float16):
                loss = ddp(x).float().square().mean()
            scaler.scale(loss * (1e9 if dist.get_rank() in overflowing else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            moved.append(not torch.equal(before, ddp.module.weight))
        assert ddp.module.state_dict()["weight"].isfinite().all()
        return moved

    assert on_gpus(VOTERS, body, nccl=True) == [[True, True, False, True]] * VOTERS
