# SPDX-License-Identifier: MIT
"""A model of a given size, whose step computes on the CPU or waits as if on an accelerator."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks.harness.ranks import own_normal
from benchmarks.harness.turns import slowest, take_turns
from byzccl.ddp import robustify

WIDTH = 512
BUCKET_MEGABYTES = 8
# The durations of the simulated passes, as multiples of a plain all-reduce of the gradient.
_FORWARD, _BACKWARD = 0.5, 1.5


class _Sleep(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, seconds: float) -> Tensor:
        ctx.seconds = seconds
        time.sleep(_FORWARD * seconds)
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        time.sleep(_BACKWARD * ctx.seconds)
        return gradient, None


class _Layer(nn.Module):
    """A linear layer of 1 MB."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self.seconds = seconds
        self.linear = nn.Linear(WIDTH, WIDTH, bias=False)
        # With the default initialization, the gradients of a deep model underflow.
        nn.init.kaiming_uniform_(self.linear.weight, nonlinearity="relu")

    def forward(self, x: Tensor) -> Tensor:
        return torch.relu(_Sleep.apply(self.linear(x), self.seconds))


class Workload:
    """A rank's batch, and models whose float32 gradients total about `megabytes`.

    With cpu="idle", the batch has one row and the layers sleep, which leaves the CPU free. The
    sleep is derived from a plain all-reduce, so all ranks must create the workload together.
    """

    def __init__(self, megabytes: float, cpu: str = "busy", batch: int = 16) -> None:
        self.layers = max(1, round(megabytes * 1e6 / (4 * WIDTH**2)))
        self.elements = self.layers * WIDTH**2
        self.x = own_normal(1 if cpu == "idle" else batch, WIDTH)
        self._seconds = 0.0
        if cpu == "idle":
            gradient = torch.zeros(self.elements)
            samples = take_turns({"sum": lambda: dist.all_reduce(gradient)}, turns=3)["sum"]
            self._seconds = 1e-3 * float(np.median(slowest(samples))) / self.layers

    def model(self) -> nn.Sequential:
        """Returns a new model, which has the same initial parameters as all others."""
        torch.manual_seed(0)
        return nn.Sequential(*(_Layer(self._seconds) for _ in range(self.layers)))


def loss_of(model: nn.Module, x: Tensor) -> Tensor:
    return model(x).square().mean()


@dataclass(frozen=True)
class Variant:
    """The arguments of robustify(), and words for its options. The default is plain DDP."""

    rule: str | None = None
    algorithm: str = "sharded"
    words: str = ""
    options: dict[str, Any] = field(default_factory=dict)
    against: str | None = None
    """A recipe takes the place of the rule and the algorithm."""
    is_skewed: bool = False
    """Whether each rank repeats its own batch, so that a history filter stands aside."""

    @property
    def name(self) -> str:
        if self.against is not None:
            return ", ".join(filter(None, [f"against {self.against}", self.words]))
        if self.rule is None:
            return "plain DDP"
        return ", ".join(filter(None, [self.rule, self.algorithm, self.words]))


PLAIN = Variant()
FAULTS = Variant(against="faults")
ATTACKERS = Variant(against="attackers")
SKEWED = Variant(against="attackers", words="skewed data", is_skewed=True)
SHARDED = Variant("clipped_mean(f=1)")
SKETCHED = Variant("clipped_mean(f=1)", "sketched")
SKETCHED_MDA = Variant("mda(f=1)", "sketched")


class Trainer:
    """One rank's DDP model for one variant. `ddp_options` go to DistributedDataParallel."""

    def __init__(self, variant: Variant, work: Workload, **ddp_options: Any) -> None:
        self.x, self._is_skewed = work.x, variant.is_skewed
        self._generator = torch.Generator().manual_seed(dist.get_rank())
        self.model = DistributedDataParallel(work.model(), **ddp_options)
        options = {"verify_every": 0, **variant.options}  # Checks have a benchmark of their own.
        if variant.against is not None:
            self.robust = robustify(self.model, against=variant.against, **options)
        elif variant.rule is not None:
            options.setdefault("algorithm", variant.algorithm)
            self.robust = robustify(self.model, variant.rule, **options)
        # DDP starts with one bucket and rebuilds its buckets before the second step.
        self.step()
        self.step()

    def zero_grad(self) -> None:
        self.model.zero_grad(set_to_none=not self.model.gradient_as_bucket_view)

    def passes(self) -> None:
        loss_of(self.model, self.x).backward()

    def step(self) -> None:
        if not self._is_skewed:
            self.x = torch.randn(self.x.shape, generator=self._generator)
        self.zero_grad()
        self.passes()
