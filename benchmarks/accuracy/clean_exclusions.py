# SPDX-License-Identifier: MIT
"""Counts how often healthy ranks are excluded, outliers or suspects when no rank is faulty.

    python -m benchmarks.accuracy.clean_exclusions            # see docs/results/accuracy.md
    python -m benchmarks.accuracy.clean_exclusions --json

Eight workers train on Fashion-MNIST with the mean of their gradients. In each step, the benchmark
records which ranks each rule would exclude, and feeds a watch with the default settings.
"""

from __future__ import annotations

import argparse
import json
from typing import Any

import torch

import byzccl
from byzccl._watch.suspicion import Limits, Suspicion
from byzccl.lab import data, partition
from byzccl.lab.experiment import Experiment
from byzccl.lab.learner import Task, gradients, learner_of
from byzccl.lab.model import build
from byzccl.lab.systems.requests import Gradient

WORKERS = 8
RULES = ("krum(f=2)", "multi_krum(f=2)", "mda(f=2)", "guarded_mean(f=2)")
PARTITIONS = ("iid", "dirichlet(alpha=1)", "dirichlet(alpha=0.1)")
"""The partitions range from IID data to a few labels per rank."""


def count(split: str, steps: int, seed: int) -> dict[str, Any]:
    """Runs one training and returns its counts."""
    e = Experiment(workers=WORKERS, steps=steps, partition=split, seed=seed)
    dataset = data.load()
    task = Task(build("cnn", dataset.side, seed))
    parts = partition.split(dataset.train_labels, WORKERS, split, seed)
    learners = [learner_of(e, task, dataset, parts, k, flips=False) for k in range(WORKERS)]
    watches = {rule: Suspicion(WORKERS, Limits()) for rule in RULES}
    model, excluded, far, farthest, suspects = task.start(), dict.fromkeys(RULES, 0), 0, 0.0, set()
    for step in range(steps):
        stack = gradients(learners, [Gradient(model, step)] * WORKERS)
        for rule, watch in watches.items():
            sights = watch.observe(step, [byzccl.explain(stack, rule)])
            excluded[rule] += sum(sight.excluded for sight in sights)
        far += sum(sight.ratio > watch.limits.threshold for sight in sights)
        farthest = max(farthest, *(sight.ratio**0.5 for sight in sights))
        suspects |= set(watch.suspects())
        model = model - e.lr_at(step) * stack.mean(0)
    looks = steps * WORKERS
    return {
        "partition": split,
        "excluded": {rule: times / looks for rule, times in excluded.items()},
        "farthest": farthest,
        "far": far / looks,
        "suspects": len(suspects),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--steps", type=int, default=500)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    torch.set_num_threads(1)
    found = [count(split, options.steps, options.seed) for split in PARTITIONS]
    if options.json:
        print(json.dumps(found))
        return
    print(f"| data | {' | '.join(RULES)} | outliers | farthest | suspects |")
    print("|---|" + "---:|" * (len(RULES) + 3))
    for one in found:
        shares = " | ".join(f"{100 * share:.1f} %" for share in one["excluded"].values())
        print(
            f"| {one['partition']} | {shares} | {100 * one['far']:.2f} % | "
            f"{one['farthest']:.1f} times | {one['suspects']} of {WORKERS} |"
        )


if __name__ == "__main__":
    main()
