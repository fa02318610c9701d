# SPDX-License-Identifier: MIT
"""The table of healthy jobs: small tasks, each with a way to train and a metric of its own."""

from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial

import torch
import torch.distributed as dist
import torch.nn.functional as F
from mixtures import Mixture, mesh_with
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD

from benchmarks.cases import healthy

FEATURES, CLASSES, BATCH, HELD_OUT = 16, 4, 32, 8192

AdamW = partial(torch.optim.AdamW, fused=True)  # Each operator on a DTensor is slow.

_seeded = {"generator": torch.Generator().manual_seed(0)}
ANSWER = torch.linalg.qr(torch.randn(FEATURES, CLASSES, **_seeded)).Q
TEXT = torch.randint(32, 123, (2 * HELD_OUT, 2), **_seeded)
TEXT[::2, 1] = TEXT[::2, 0] + 1  # Half of the bytes follow from the one before.


@contextmanager
def _without_reduction(model):
    if isinstance(model, DistributedDataParallel):
        with model.no_sync():
            yield
    else:
        model.set_requires_gradient_sync(False)
        yield
        model.set_requires_gradient_sync(True)


@dataclass(kw_only=True)
class Way:
    """A subclass adds network(), loss() of a random batch, and error() on held-out data."""

    goal: float
    """Plain PyTorch must end below this error."""
    tolerance: float = 0.015
    """A recipe's error may exceed that of plain PyTorch by this much: 1.5 points of accuracy
    or recall, or 5 % of a squared error, a mean or a perplexity."""
    optimizer: partial = partial(SGD, lr=0.05, momentum=0.9)  # noqa: RUF009
    steps: int = 40
    passes: int = 1
    no_sync: bool = False
    dtype: torch.dtype | None = None
    """Mixed precision: autocast under DDP, and the policy of FSDP. float16 scales the loss."""
    max_norm: float | None = None
    has_outliers: bool = False
    """Single batches are outliers, so the recipe against faults must first widen its limit."""
    is_skewed: bool = False
    """The ranks' data differ, so the recipe against attackers cannot use the plain mean."""
    has_statistics: bool = False
    wrappers: tuple[str, ...] = ("ddp", "fsdp2")
    ranks: int = 4
    stages: int = 1

    def wrap(self, network, wrapper):
        if wrapper == "ddp":
            return DistributedDataParallel(network)
        return fully_shard(network, mp_policy=MixedPrecisionPolicy(self.dtype))

    def backward(self, model, step, robust, scaler):
        # torch.manual_seed() also seeds absent devices, which takes longer than such a step.
        torch.default_generator.manual_seed(1 + step * dist.get_world_size() + dist.get_rank())
        casts = self.dtype is not None and isinstance(model, DistributedDataParallel)
        for left in reversed(range(self.passes)):
            with _without_reduction(model) if self.no_sync and left else nullcontext():
                with torch.autocast("cpu", self.dtype) if casts else nullcontext():
                    loss = self.loss(model) / self.passes
                scaler.scale(loss).backward()

    def update(self, model, optimizer, step, scaler):
        if self.max_norm:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), self.max_norm)
        scaler.step(optimizer)
        scaler.update()


@dataclass(kw_only=True)
class Regression(Way):
    """The error is the logarithm of the expected loss under noise of variance 1."""

    tolerance: float = 0.05

    def network(self):
        return nn.Linear(FEATURES, 1)

    def loss(self, model):
        noise, x = torch.randn(4 * BATCH, 1), torch.randn(4 * BATCH, FEATURES)
        return F.mse_loss(model(x), 3 * x @ ANSWER[:, :1] + noise)

    def error(self, model):
        x = torch.randn(HELD_OUT, FEATURES)
        return F.mse_loss(model(x), 3 * x @ ANSWER[:, :1]).log1p()


class HeavyTails(Regression):
    """Targets are log-normal with mean 1. The error is that of the mean prediction.

    Clipping the tail biases every prediction, which the squared error's variance would hide.
    """

    def loss(self, model):
        targets = (1.5 * torch.randn(8, 1) - 1.5**2 / 2).exp()
        return F.mse_loss(model(torch.randn(8, FEATURES)), targets)

    def error(self, model):
        return (1 - model(torch.randn(HELD_OUT, FEATURES)).mean()).abs()


class Classes(Way):
    """The error is the share of wrong predictions."""

    def network(self):
        norm = nn.BatchNorm1d(32) if self.has_statistics else nn.Identity()
        network = nn.Sequential(nn.Linear(FEATURES, 32), norm, nn.Tanh(), nn.Linear(32, CLASSES))
        network.register_buffer("constant", torch.logspace(0, -4, 8))
        return network

    def inputs(self, labels):
        x = torch.randn(len(labels), FEATURES) + 2.5 * ANSWER.T[labels]
        return 5 * x + 10 if self.has_statistics else x  # Wrong statistics must show.

    def loss(self, model):
        labels = torch.randint(CLASSES, (BATCH,))
        if self.is_skewed:
            labels[: BATCH // 2] = dist.get_rank() % CLASSES
        return F.cross_entropy(model(self.inputs(labels)).float(), labels)

    def error(self, model):
        labels = torch.randint(CLASSES, (HELD_OUT,))
        return (model(self.inputs(labels)).argmax(1) != labels).float().mean()


class Experts(Classes):
    """Two experts have three replicas each. One gets a few tokens in a step, or none."""

    def network(self):
        return Mixture(mesh_with(dp=3, ep=2).get_group("ep"), outputs=CLASSES)

    def wrap(self, network, wrapper):
        policy = MixedPrecisionPolicy(self.dtype)
        return network.shard(mesh_with(dp=6), mesh_with(dp=3, ep=2)["dp"], mp_policy=policy)


class Pipeline(Classes):
    """Ranks 0 to 2 have the first stage, and send its output with the labels to ranks 3 to 5."""

    def network(self):
        whole = super().network()
        return whole[:3] if dist.get_rank() < 3 else whole[3]

    def wrap(self, network, wrapper):
        mesh = mesh_with(pp=2, dp=3)["dp"]
        if wrapper == "ddp":
            return DistributedDataParallel(network, process_group=mesh.get_group())
        return fully_shard(network, mesh=mesh)

    def hidden(self, model, count):
        labels, rank = torch.randint(CLASSES, (count,)), dist.get_rank()
        x = model(self.inputs(labels)) if rank < 3 else torch.empty(count, 32)
        for each in x.detach(), labels:
            dist.send(each, rank + 3) if rank < 3 else dist.recv(each, rank - 3)
        return x, labels

    def loss(self, model):
        (x, labels), rank = self.hidden(model, BATCH), dist.get_rank()
        if rank < 3:
            dist.recv(gradient := torch.empty_like(x), rank + 3)
            return (x * gradient).sum()
        x.requires_grad_().register_hook(lambda gradient: dist.send(gradient, rank - 3))
        return F.cross_entropy(model(x), labels)

    def error(self, model):
        (x, labels), error = self.hidden(model, HELD_OUT), torch.zeros(())
        if dist.get_rank() >= 3:
            error = (model(x).argmax(1) != labels).float().mean()
        dist.broadcast(error, 3)
        return error


class GroupByGroup(Classes):
    """Calls step() once for each parameter group, as DeepSpeed's ZeRO does."""

    def update(self, model, optimizer, step, scaler):
        groups = optimizer.param_groups
        for group in groups:
            optimizer.param_groups = [group]
            optimizer.step()
        optimizer.param_groups = groups


def _with_a_group_each(parameters, **options):
    return AdamW([{"params": [each]} for each in parameters], **options)


class LinearProbe(Classes):
    """Once, rank 0 alone fits another model with an optimizer of its own."""

    def update(self, model, optimizer, step, scaler):
        optimizer.step()
        if (step, dist.get_rank()) == (12, 0):
            probe = nn.Linear(FEATURES, 1)
            own = SGD(probe.parameters(), lr=0.1)
            for _ in range(30):
                own.zero_grad()
                probe(torch.randn(BATCH, FEATURES)).square().mean().backward()
                own.step()


class ShardedMomentum(torch.optim.Optimizer):
    """As in distributed Muon, one rank updates each parameter, and the others' momentum stays 0."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for index, x in enumerate(self.param_groups[0]["params"]):
            owner = index % dist.get_world_size()
            momentum = self.state[x].setdefault("momentum", torch.zeros_like(x))
            if owner == dist.get_rank():
                x.sub_(momentum.mul_(0.9).add_(x.grad), alpha=self.defaults["lr"])
            dist.broadcast(x, owner)


class ScheduleFree(torch.optim.Optimizer):
    """The parameters lie between the iterate of SGD and its running average."""

    BETA = 0.9

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})
        self.steps = 0

    @torch.no_grad()
    def step(self):
        self.steps += 1
        for y in self.param_groups[0]["params"]:
            iterate = self.state[y].setdefault("iterate", y.clone())
            average = y.lerp(iterate, 1 - 1 / self.BETA)
            iterate.sub_(y.grad, alpha=self.defaults["lr"])
            y.copy_(iterate.lerp(average.lerp_(iterate, 1 / self.steps), self.BETA))


class EvaluatedAverage(Classes):
    """Once, rank 0 alone moves to the average of ScheduleFree and back, which changes low bits."""

    @torch.no_grad()
    def update(self, model, optimizer, step, scaler):
        optimizer.step()
        if (step, dist.get_rank()) == (7, 0):
            for y, state in optimizer.state.items():
                # With the formula of step(), its next call could round the difference away.
                y.sub_(state["iterate"], alpha=1 - optimizer.BETA).div_(optimizer.BETA)
                y.lerp_(state["iterate"], 1 - optimizer.BETA)


class Policy(Classes):
    """Rewards are normalized in a group, as in GRPO. Equal rewards give a gradient of zero."""

    def loss(self, model):
        labels = torch.randint(CLASSES, (8,))
        policy = torch.distributions.Categorical(logits=model(self.inputs(labels)))
        actions = policy.sample()
        rewards = (actions == labels).float()
        advantages = (rewards - rewards.mean()) / (rewards.std() + 1e-4)
        return -(advantages * policy.log_prob(actions)).mean()


class RareClass(Way):
    """One sample in 100 is positive. The error is 1 - recall, or 1 with many false alarms."""

    def network(self):
        return nn.Linear(4, 1)

    def logits(self, model, labels):
        return model(torch.randn(len(labels), 4) + 0.9 * labels)

    def loss(self, model):
        labels = (torch.rand(BATCH, 1) < 0.01).float()
        logits, weight = self.logits(model, labels), torch.tensor(99.0)
        return F.binary_cross_entropy_with_logits(logits, labels, pos_weight=weight)

    def error(self, model):
        labels = (torch.arange(HELD_OUT) % 2)[:, None]
        is_wrong = (self.logits(model, labels) > 0) != labels
        false_alarms, missed = is_wrong.view(-1, 2).float().mean(0)
        return missed.where(false_alarms < 0.3, 1)


@dataclass(kw_only=True)
class Language(Way):
    """A model of benchmarks/cases/healthy.py. The error is its validation loss."""

    trait: str
    goal: float = 3.6
    tolerance: float = 0.05
    optimizer: partial = partial(AdamW, lr=0.02)  # noqa: RUF009
    steps: int = 25

    def network(self):
        return healthy.Model(self.trait)

    def wrap(self, network, wrapper):
        return healthy.wrap(network, wrapper)

    def backward(self, model, step, robust, scaler):
        healthy.backward(model, self.trait, TEXT[:HELD_OUT], step, robust)

    def error(self, model):
        return model(TEXT[-2048:])


WAYS = {
    # With these batches, the first diverges from a rate of about 1, and the second from about 0.65.
    "momentum": Regression(goal=1, optimizer=partial(SGD, lr=0.7, momentum=0.9), steps=110),
    "nesterov": Regression(goal=1, optimizer=partial(SGD, lr=0.55, momentum=0.9, nesterov=True)),
    "adamw": Regression(goal=1, optimizer=partial(AdamW, lr=0.5), steps=70, max_norm=1),
    "rare class": RareClass(
        goal=0.25, optimizer=partial(SGD, lr=0.05), steps=200, has_outliers=True
    ),
    "heavy tails": HeavyTails(
        goal=0.2, optimizer=partial(SGD, lr=0.01), steps=200, has_outliers=True
    ),
    "policy gradient": Policy(
        goal=0.15, optimizer=partial(AdamW, lr=0.01), steps=120, has_outliers=True
    ),
    "accumulation": Regression(
        goal=1, optimizer=partial(SGD, lr=0.5, momentum=0.7), steps=20, passes=3
    ),
    "no_sync": Classes(goal=0.12, steps=25, passes=3, no_sync=True),
    "loss scaling": Classes(goal=0.12, dtype=torch.float16, max_norm=1),
    "bfloat16": Classes(goal=0.12, dtype=torch.bfloat16, optimizer=partial(AdamW, lr=0.01)),
    "batch norm": Classes(goal=0.13, steps=50, has_statistics=True),
    "skewed classes": Classes(goal=0.12, is_skewed=True),
    "group by group": GroupByGroup(goal=0.12, optimizer=partial(_with_a_group_each, lr=0.01)),
    "experts": Experts(goal=0.12, ranks=6, wrappers=("fsdp2",)),
    "experts, bfloat16": Experts(goal=0.12, ranks=6, wrappers=("fsdp2",), dtype=torch.bfloat16),
    "pipeline": Pipeline(goal=0.12, ranks=6, stages=2),
    "linear probe": LinearProbe(goal=0.12),
    "sharded momentum": Classes(
        goal=0.12, optimizer=partial(ShardedMomentum, lr=0.05), wrappers=("ddp",)
    ),
    "schedule-free": EvaluatedAverage(
        goal=0.12, optimizer=partial(ScheduleFree, lr=0.5), wrappers=("ddp",)
    ),
    **{
        f"text, {t}": Language(trait=t)
        for t in healthy.TRAITS
        if t not in ("accumulation", "tower")
    },
    "text, accumulation": Language(trait="accumulation", passes=healthy.PASSES),
    "text, tower": Language(trait="tower", is_skewed=True),
}
