# SPDX-License-Identifier: MIT
"""One worker: trains its shard, run after run, as one rank of a process group over Gloo."""

from __future__ import annotations

import gc
import os
import time
import warnings
from contextlib import nullcontext
from functools import partial
from typing import Any, cast

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

import byzccl.ddp
from byzccl._base.machine import take_gpu
from byzccl.lab import adversary
from byzccl.lab.data import CLASSES, Dataset
from byzccl.lab.demo.runs import (
    BASELINE,
    DEFECT_RATE,
    LINK_PERIOD,
    RECIPES,
    VERIFY_EVERY,
    DemoResult,
    DemoSettings,
    Run,
)
from byzccl.lab.learner import count_right
from byzccl.lab.model import build
from byzccl.lab.outcome import Progress


class Worker:
    """A rank that keeps its data and its groups over all runs."""

    def __init__(self, settings: DemoSettings, dataset: Dataset) -> None:
        self.settings = settings
        self.rank = dist.get_rank()
        self.shape = dataset.shape
        self.device = torch.device("cpu")
        if settings.device == "cuda":
            self.device = take_gpu(self.rank, settings.workers)
        order = np.random.default_rng(settings.seed).permutation(len(dataset.train_labels))
        mine = order[self.rank :: settings.workers]  # an equal part of one random permutation
        load = partial(torch.as_tensor, device=self.device)
        self.images = load(dataset.train_images[mine])
        self.labels = load(dataset.train_labels[mine])
        # The replicas are identical, so each rank evaluates only its part of the test set.
        self.test_images = load(dataset.test_images[self.rank :: settings.workers])
        self.test_labels = load(dataset.test_labels[self.rank :: settings.workers])
        self.counts = True  # whether this rank's model is evaluated
        self.side_group = cast(dist.ProcessGroup, dist.new_group(backend="gloo"))
        # This concerns the first layer's gradient, whose single channel has no meaningful stride.
        warnings.filterwarnings("ignore", "Grad strides do not match bucket view strides")

    def train(self, run: Run, progress: Progress) -> DemoResult:
        """Executes one run. The initial parameters and the batches depend only on the seed."""
        # Whether a flipped bit harms the model depends on the element, but NaN always does.
        link = byzccl.attack.DefectiveCollectives(0, ["all_reduce", "byzccl"], kind="nan")
        with link if self.rank == run.link else nullcontext():
            return self._train(run, progress, link)

    def _train(
        self, run: Run, progress: Progress, link: byzccl.attack.DefectiveCollectives
    ) -> DemoResult:
        settings = self.settings
        model = build(settings.model, self.shape, settings.seed).to(self.device)
        ddp = DistributedDataParallel(model)
        attacker = None
        if run.byzantine and adversary.on_gradient(run.attack):
            rule = run.rule_text(settings.workers)
            attacker = adversary.Adversary(run.attack, run.byzantine, self.side_group, rule)
        robust = attach(ddp, run, attacker, settings)
        # A rank that alters messages may end with a different model, so it is not evaluated.
        liars = run.byzantine if adversary.on_messages(run.attack) else []
        self.counts = self.rank not in liars
        optimizer = torch.optim.SGD(model.parameters(), settings.lr, settings.momentum)
        decay = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.02, settings.steps)
        batches = torch.Generator().manual_seed(settings.seed * 1000 + self.rank)
        labels = self.labels
        if run.attack == adversary.LABEL_FLIP and self.rank in run.byzantine:
            labels = CLASSES - 1 - labels

        result = DemoResult(
            run.rule, run.attack, run.byzantine, settings.workers, faulty=run.faulty, link=run.link
        )
        defect = byzccl.attack.DefectiveKernels(
            DEFECT_RATE, seed=settings.seed, device=settings.device
        )
        strikes = torch.zeros(settings.steps)
        stops = {settings.steps * k // settings.evaluations for k in range(settings.evaluations)}
        for step in range(settings.steps):
            if step in stops:
                result.curve.append((step, self.accuracy(model, 2000)))
                progress(step, result.curve[-1][1])
            start = time.perf_counter()
            if attacker is not None:
                attacker.begin(step)
            chosen = torch.randint(len(labels), (settings.batch,), generator=batches)
            is_defective = self.rank == run.faulty and step >= settings.steps // 3
            link.rate = step >= settings.steps // 3 and step % LINK_PERIOD == LINK_PERIOD // 2
            with defect if is_defective else nullcontext():
                loss = nn.functional.cross_entropy(ddp(self.images[chosen]), labels[chosen])
                optimizer.zero_grad()
                loss.backward()
            strikes[step] = defect.strikes + link.strikes
            defect.strikes = link.strikes = link.rate = 0
            optimizer.step()
            decay.step()
            if robust is not None and run.rule != BASELINE:
                record(result, robust.report())
            if run.faulty is not None:
                known = {verdict.rank for verdict in result.named}
                new = (verdict for verdict in robust.verdicts() if verdict.rank not in known)
                result.named += [verdict for verdict in new if verdict.outcome == "device"]
            result.losses.append(loss.item())
            result.seconds += time.perf_counter() - start
        dist.all_reduce(strikes)
        result.wrong_steps = strikes.nonzero().flatten().tolist()
        result.accuracy = self.accuracy(model, len(self.test_labels) * settings.workers)
        result.curve.append((settings.steps, result.accuracy))
        result.replicas_identical = identical(model, self.counts)
        if robust is not None:
            robust.communicator.close()
        del robust, ddp, optimizer
        gc.collect()  # DDP must be gone before its process group
        return result

    def accuracy(self, model: nn.Module, pictures: int) -> float:
        """The accuracy on about `pictures` test images. All ranks return the same value."""
        part = -(-pictures // self.settings.workers)
        images, labels = self.test_images[:part], self.test_labels[:part]
        counts = torch.tensor([count_right(model, images, labels), len(labels)]) * int(self.counts)
        dist.all_reduce(counts)
        return float(counts[0] / counts[1])


def attach(
    ddp: DistributedDataParallel,
    run: Run,
    attacker: adversary.Adversary | None,
    settings: DemoSettings,
) -> Any:
    """Installs the rule in DDP. The baseline gets only the adversary, if there is one.

    The messages of torch's own all-reduce cannot be altered from outside, so under an attack on
    messages the baseline is byzccl's mean.
    """
    for name in "BYZCCL_LOG", "BYZCCL_VERIFY_EVERY", "BYZCCL_ON_FAULT":
        os.environ.pop(name, None)  # A simulated fault must not reach the log of a real job.
    if run.rule == "faults" and (run.faulty is not None or run.link is not None):
        return byzccl.robustify(ddp, verify_every=VERIFY_EVERY)
    lies = adversary.on_messages(run.attack)
    if run.rule != BASELINE or lies:
        # These runs show what an attack does to a rule, so nothing else protects or stops them.
        options: dict[str, Any] = {"verify_every": 0, "on_fault": "warn"}
        if lies:
            options["integrity"] = "none"
        lies = lies and dist.get_rank() in run.byzantine
        with byzccl.attack.inject(tamper=attacker, deceit=run.attack if lies else "none"):
            if run.rule in RECIPES:
                robust = byzccl.ddp.robustify(ddp, against=run.rule, **options)
            else:
                robust = byzccl.ddp.robustify(
                    ddp, run.rule, algorithm=settings.algorithm, **options
                )
        robust.watch.close()  # the demo already knows which ranks are Byzantine
        return robust
    if attacker is not None:

        def hook(group, bucket):  # type: ignore[no-untyped-def]  # DDP refuses annotations as text
            attacker(bucket.buffer())
            return allreduce_hook(group, bucket)

        ddp.register_comm_hook(ddp.process_group, hook)
    return None


def record(result: DemoResult, report: byzccl.Report) -> None:
    """Adds this step's report to the result."""
    weights = [float(weight) for weight in report.weights]
    if weights:
        result.weights.append(weights)
        result.excluded = result.excluded or [0] * result.workers
        for rank, weight in enumerate(weights):
            result.excluded[rank] += weight == 0.0
    if report.check.discarded:
        result.discarded_steps.append(len(result.losses))
    result.failed_steps += report.failed
    result.bytes_sent += report.bytes_sent


def identical(model: nn.Module, counts: bool) -> bool:
    """Whether the parameters are bitwise identical on all ranks that pass counts=True."""
    mine = torch.cat([p.detach().reshape(-1) for p in model.parameters()]).view(torch.int32).cpu()
    limits = torch.iinfo(mine.dtype)
    low = mine.clone() if counts else torch.full_like(mine, limits.max)
    high = mine.clone() if counts else torch.full_like(mine, limits.min)
    dist.all_reduce(low, dist.ReduceOp.MIN)
    dist.all_reduce(high, dist.ReduceOp.MAX)
    return bool(torch.equal(low, high))
