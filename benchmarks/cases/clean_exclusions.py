# SPDX-License-Identifier: MIT
"""Counts how often healthy ranks are excluded, outliers or suspects when no rank is faulty.

Eight workers train on Fashion-MNIST with the mean of their gradients. In each step, the benchmark
records which ranks each rule would exclude, and feeds a watch with the default settings.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch

import byzccl
from benchmarks.harness.results import Row
from byzccl import _C
from byzccl._monitor.watch.suspicion import Limits
from byzccl.lab.engines.setup import Setup
from byzccl.lab.experiment import Experiment
from byzccl.lab.learner import gradients
from byzccl.lab.systems.requests import Gradient

WORKERS = 8
RULES = ("krum(f=2)", "multi_krum(f=2)", "mda(f=2)", "guarded_mean(f=2)")


def clean_exclusions(partition: str, steps: int, seed: int) -> Iterator[Row]:
    """`excluded` and `outliers` are shares of all gradients. The outliers depend on no rule."""
    torch.set_num_threads(1)
    e = Experiment(workers=WORKERS, steps=steps, model="cnn", partition=partition, seed=seed)
    setup = Setup(e)
    learners = [setup.learner(node) for node in setup.nodes.workers]
    watches = {rule: _C.Suspicion(WORKERS, Limits()) for rule in RULES}
    model, excluded, far, farthest, suspects = setup.start, dict.fromkeys(RULES, 0), 0, 0.0, set()
    for step in range(steps):
        stack = gradients(learners, [Gradient(model, step)] * WORKERS)
        for rule, watch in watches.items():
            sights = watch.observe(step, [byzccl.explain(stack, rule)])
            excluded[rule] += sum(sight.excluded for sight in sights)
        far += sum(sight.ratio > Limits().threshold for sight in sights)
        farthest = max(farthest, *(sight.ratio**0.5 for sight in sights))
        suspects |= set(watch.suspects())
        model = model - e.lr_at(step) * stack.mean(0)
    looks = steps * WORKERS
    seen = {"outliers": far / looks, "farthest": farthest, "suspects": len(suspects)}
    for rule, times in excluded.items():
        yield {"variant": rule, "excluded": times / looks, **seen}
