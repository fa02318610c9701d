# SPDX-License-Identifier: MIT
"""Small jobs that divide their work among six ranks in different ways."""

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._functional_collectives import all_to_all_single_autograd
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl._base.arguments import to_local

RANKS, WIDTH = 6, 16


class Ddp:
    entries = "robustify", "verify"

    def __init__(self, device="cpu"):
        self.device = torch.device(device)
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))
        self.net.register_buffer("mask", torch.full((2, 2), -torch.inf).triu(1))
        self.net.register_buffer("average", torch.zeros(2))
        self.net.to(device)
        self.model, self.scale = self.wrap(), 1.0
        groups = [{"params": each.parameters()} for each in self.net[::2]]
        self.optimizer = self.optimizer_of(groups)
        torch.manual_seed(1 + dist.get_rank())

    def wrap(self):
        return DistributedDataParallel(self.net, broadcast_buffers=False)

    def optimizer_of(self, groups):
        return torch.optim.AdamW(groups, 0.01, fused=self.device.type == "cpu")

    def state(self):
        return self.optimizer.state

    def monitored(self, entry, every, **options):
        """Returns what has the metrics, and the function that ends the checks."""
        if entry == "verify":
            return (verifier := byzccl.verify(every, **options)), verifier.close
        robust = byzccl.robustify(self.model, against="faults", verify_every=every, **options)
        return robust, robust.watch.close

    def learn_from(self, output):
        ((output - 1).square().mean() * self.scale).backward()

    def passes(self):
        self.learn_from(self.model(torch.randn(48, WIDTH).to(self.device)))

    def update(self):
        self.optimizer.step()

    def train(self, steps=1):
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.passes()
            self.update()

    def checkpoint(self):
        state = (each for several in self.state().values() for each in several.values())
        tensors = *self.net.parameters(), *self.net.buffers(), *state
        return [to_local(each.detach()).cpu().numpy().tobytes() for each in tensors]


class Accumulation(Ddp):
    """As under ZeRO-2, each micro-batch is reduced, and each group has its own call of step()."""

    def passes(self):
        for _ in range(2):
            super().passes()

    def update(self):
        for group in (groups := self.optimizer.param_groups):
            self.optimizer.param_groups = [group]
            self.optimizer.step()
        self.optimizer.param_groups = groups


class Zero(Ddp):
    """Each parameter's state is on one rank, which updates and broadcasts it."""

    def optimizer_of(self, groups):
        return ZeroRedundancyOptimizer(self.net.parameters(), torch.optim.AdamW, lr=0.01)

    def state(self):
        return self.optimizer.optim.state


class Fsdp(Ddp):
    def wrap(self):
        return fully_shard(
            self.net, mesh=init_device_mesh(self.device.type, (dist.get_world_size(),))
        )


class Hsdp(Ddp):
    def wrap(self):
        return fully_shard(
            self.net, mesh=init_device_mesh(self.device.type, (3, 2), mesh_dim_names=("r", "s"))
        )


class Pipeline(Ddp):
    """Ranks 0 to 2 are the replicas of the first stage, and the others those of the second."""

    def wrap(self):
        group, _ = dist.new_subgroups(3)
        return DistributedDataParallel(self.net, broadcast_buffers=False, process_group=group)

    def passes(self):
        peer, x = (dist.get_rank() + 3) % RANKS, torch.randn(48, WIDTH)
        if dist.get_rank() < 3:
            dist.send((output := self.model(x)).detach(), peer)
            dist.recv(gradient := torch.empty_like(x), peer)
            output.backward(gradient)
        else:
            dist.recv(x, peer)
            self.learn_from(self.model(x.requires_grad_()))
            dist.send(x.grad, peer)


class Experts(Ddp):
    """The last layer is one of two experts, which begin equal. The loop reduces the gradients."""

    entries = ("verify",)

    def wrap(self):
        self.replicas, self.experts = init_device_mesh("cpu", (3, 2)).get_all_groups()
        return self.net

    def passes(self):
        tokens = self.net[:2](torch.randn(48, WIDTH))
        self.learn_from(self.net[2](all_to_all_single_autograd(tokens, None, None, self.experts)))
        for layer, group in (self.net[0], None), (self.net[2], self.replicas):
            for each in layer.parameters():
                dist.all_reduce(each.grad, group=group)


class ShardedExperts(Experts):
    """The same experts under HSDP, on a mesh of their own."""

    entries = ("robustify",)
    passes = Ddp.passes

    def wrap(self):
        mesh = init_device_mesh("cpu", (3, 1, 2), mesh_dim_names=("r", "s", "e"))
        self.net[1].register_forward_hook(
            lambda _, __, x: all_to_all_single_autograd(x, None, None, mesh.get_group("e")).clone()
        )
        fully_shard(self.net[2], mesh=mesh["r", "s"])
        return fully_shard(self.net, mesh=mesh["r", "e"])
