# SPDX-License-Identifier: MIT
"""Unusual habits of healthy jobs. With byzccl, each must end as its twin in plain PyTorch does."""

import os
from contextlib import suppress
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl._base.arguments import to_local

EVERY = 5


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.body, self.head = nn.Linear(16, 32), nn.Linear(32, 4 * 6)
        self.logits = nn.Parameter(torch.zeros(6))

    def forward(self, x):
        branches = self.head(self.body(x).tanh()).float().view(len(x), 4, -1)
        return (branches * self.logits.softmax(0)).sum(2)


class Practice:
    """An ordinary loop, of which a subclass changes one part. Without `folder` it is the twin."""

    ranks, updates = 3, 14
    warnings = ()
    """The codes that a rank may log."""
    has_alarm = False
    """Whether byzccl cannot tell the habit from damage, so that no later step is clean."""

    def __init__(self, wrapper, folder=None):
        self.wrapper, self.folder, self.robust = wrapper, folder, None

    def start(self, rate=0.1, **options):
        self.net = Network()
        if self.wrapper == "DDP":
            self.model = DistributedDataParallel(self.net)
        else:
            self.model = fully_shard(self.net, mesh=init_device_mesh("cpu", (self.ranks,)))
        self.optimizer, self.scaler = self.optimizer_of(rate), self.new_scaler()
        if self.folder is not None:
            log = self.folder / "run.jsonl"
            self.robust = byzccl.robustify(self.model, verify_every=EVERY, log=log, **options)

    def optimizer_of(self, rate):
        return torch.optim.SGD(self.net.parameters(), rate, momentum=0.5)

    def new_scaler(self):
        return torch.amp.GradScaler("cpu", enabled=False)

    def loss(self, index):
        seeded = torch.Generator().manual_seed(10_000 * dist.get_rank() + index)
        x = torch.randn(64, 16, generator=seeded)
        with torch.autocast("cpu", torch.float16, enabled=self.scaler.is_enabled()):
            return F.cross_entropy(self.model(x), x[:, :4].argmax(1))

    def passes(self, update):
        self.scaler.scale(self.loss(update)).backward()

    def update(self):
        self.scaler.step(self.optimizer)
        self.scaler.update()

    def train(self):
        for update in range(self.updates):
            self.optimizer.zero_grad()
            self.passes(update)
            self.update()

    def close(self):
        if self.robust is not None:
            self.robust.watch.close()
        dist.barrier()

    def earlier_attempts(self):
        """What has happened on the same hosts, with the same log and store."""

    def run(self):
        """Returns this rank's weights, and the scale."""
        self.start()
        self.train()
        self.close()
        weights = [to_local(each.detach()).clone() for each in self.net.parameters()]
        return weights, self.scaler.get_scale()


class Scaled(Practice):
    def new_scaler(self):
        return torch.amp.GradScaler("cpu", 256.0)


class LayerOutsideOptimizer(Scaled):
    """Nothing clears the gradient of the body, so the first overflow stays in it."""

    warnings = ("lasting-non-finite",)

    def optimizer_of(self, rate):
        return torch.optim.SGD([*self.net.head.parameters(), self.net.logits], rate)

    def passes(self, update):
        self.scaler.scale(self.loss(update) * (1e9 if update == 0 else 1)).backward()


class CleanedNan(Practice):
    """The gradient of the logits is always NaN, which the loop replaces by zeros."""

    warnings = ("lasting-non-finite",)
    updates = 60
    _is_first = True

    def start(self):
        super().start()
        self.net.register_forward_hook(
            lambda net, _, y: y + (0 * net.logits).sqrt().sum(), prepend=True
        )

    def update(self):
        for each in self.net.parameters():
            to_local(each.grad).nan_to_num_()
        if self._is_first:  # The first reduction fails closed, so the twin must lose it too.
            self.optimizer.zero_grad(set_to_none=False)
        self._is_first = False
        super().update()


class GrowingAccumulation(Scaled):
    """The last updates have 64 passes without no_sync, and one of them overflows."""

    updates = 12

    def passes(self, update):
        count = 1 if update < 10 else 64
        for k in range(count):
            spike = 1e9 if (update, k) == (10, 1) else 1
            self.scaler.scale(self.loss(64 * update + k) * spike / count).backward()


class ClippedForFusedOptimizer(Scaled):
    """The optimizer skips an overflow by itself, after the clipping has spread it."""

    def optimizer_of(self, rate):
        return torch.optim.AdamW(self.net.parameters(), rate / 10, eps=1e-2, fused=True)

    def passes(self, update):
        self.scaler.scale(self.loss(update) * (1e9 if update == 3 else 1)).backward()
        self.scaler.unscale_(self.optimizer)
        nn.utils.clip_grad_norm_(self.net.parameters(), 0.1)


class GradientsKeptInPlace(Practice):
    """A CUDA graph of the two passes needs that."""

    def train(self):
        for update in range(self.updates):
            self.optimizer.zero_grad(set_to_none=False)
            self.passes(update)
            self.update()


class SavedBetweenChecks(Practice):
    def close(self):
        if self.robust is not None:
            self.robust.state_dict()
        super().close()


class MovingAverage(Practice):
    """It reads the weights through state_dict() in every step."""

    def update(self):
        super().update()
        self.average = {name: 0.1 * each for name, each in self.net.state_dict().items()}


class Subgroups(Practice):
    ranks = 6

    def run(self):
        with patch.dict(os.environ, BYZCCL_SUBGROUP_VOTERS="3"):
            return super().run()


class WeightNoise(Practice):
    """As under IVON, each rank samples its weights for a pass, and then restores them."""

    def passes(self, update):
        weights = [to_local(each.data) for each in self.net.parameters()]
        means = [each.clone() for each in weights]
        self.perturb(weights, update)
        super().passes(update)
        for each, mean in zip(weights, means, strict=True):
            each.copy_(mean)

    def perturb(self, weights, update):
        seeded = torch.Generator().manual_seed(100 * update + dist.get_rank())
        for each in weights:
            each.add_(torch.randn(each.shape, generator=seeded), alpha=0.01)


class SharpnessAware(WeightNoise):
    """The weights first climb along a gradient, which under DDP is that of the bare module."""

    def perturb(self, weights, update):
        wrapped, self.model = self.model, self.net
        self.loss(update).backward()
        self.model = wrapped
        for each, parameter in zip(weights, self.net.parameters(), strict=True):
            each.add_(to_local(parameter.grad), alpha=0.05)
        self.optimizer.zero_grad()


class Pruned(Practice):
    """Three logits become -inf, of which one shard holds just one."""

    warnings, has_alarm = ("non-finite-model",), True

    @torch.no_grad()
    def prune(self):
        pruned, logits = torch.tensor([1, 1, 0, 0, 1, 0]).bool(), self.net.logits
        if isinstance(logits, DTensor):
            pruned = distribute_tensor(pruned, logits.device_mesh, logits.placements)
        logits.masked_fill_(pruned, -torch.inf)

    def passes(self, update):
        if update == 7:
            self.prune()
        super().passes(update)


class StochasticRounding(Practice):
    """Each rank rounds its updates with a seed of its own, so DDP's replicas drift apart."""

    @property
    def has_alarm(self):
        return self.wrapper == "DDP"

    warnings = ("replicas-split",)

    def update(self):
        super().update()
        self.count = getattr(self, "count", 0) + 1
        seeded = torch.Generator().manual_seed(100 * self.count + dist.get_rank())
        for each in self.net.parameters():
            values = to_local(each.data)
            values.mul_(1 + 2**-8 * (torch.rand(values.shape, generator=seeded) - 0.5))


class InitializedFromData(StochasticRounding):
    """As with ActNorm, each rank sets a parameter from its first batch."""

    update = Practice.update

    def passes(self, update):
        if update == 0:
            to_local(self.net.logits.data)[0] += 0.1 * dist.get_rank()
        super().passes(update)


class AfterDivergedTrials(Practice):
    """Two trials of a sweep with the same seed and log have diverged with larger rates."""

    def earlier_attempts(self):
        for rate in 1e38, 2e38:
            self.start(rate)
            with pytest.raises(byzccl.DamagedModelError):
                self.train()
            self.close()


class OnReleasedHost(Practice):
    """Two attempts have stopped because a host was listed, which was then repaired."""

    def list_hosts(self, text):
        if dist.get_rank() == 0:
            (self.folder / "bad_hosts").write_text(text)
        dist.barrier()

    def named(self):
        return patch.dict(os.environ, BYZCCL_NODE_NAME=f"node-{dist.get_rank()}")

    def earlier_attempts(self):
        self.list_hosts("node-1\n")
        for _ in range(2):
            with self.named():
                super().start(exclude_file=self.folder / "bad_hosts")
            with suppress(byzccl.FaultyDeviceError):
                self.train()
            self.close()
        self.list_hosts("")

    def start(self):
        if self.folder is None:
            return super().start()
        with self.named():
            super().start(exclude_file=self.folder / "bad_hosts")
        return self.robust.watch.release(1)


class RestartedOnSameStore(Practice):
    """The attempt before has ended in its first update, which the last rank has never reached."""

    def earlier_attempts(self):
        self.start()
        self.passes(0)
        if dist.get_rank() < self.ranks - 1:
            self.update()
        self.close()


PRACTICES = (
    LayerOutsideOptimizer, CleanedNan, GrowingAccumulation, ClippedForFusedOptimizer,
    GradientsKeptInPlace, SavedBetweenChecks, Subgroups, WeightNoise, SharpnessAware, Pruned,
    MovingAverage, StochasticRounding, InitializedFromData, AfterDivergedTrials, OnReleasedHost,
    RestartedOnSameStore,
)  # fmt: skip
