# SPDX-License-Identifier: MIT
"""Byzantine workers: they see every honest gradient before they send their own."""

from __future__ import annotations

import re
from functools import cache

import torch
import torch.distributed as dist

from byzccl import attack as adversaries

# An attack on the data, not on the gradient: a Byzantine worker trains on labels y -> 9 - y.
LABEL_FLIP = "label_flip"


@cache
def on_messages(attack: str) -> bool:
    """Whether the attack alters a rank's messages and leaves its gradient correct."""
    name = attack.partition("(")[0].strip()
    return any(info.on_messages for info in adversaries.attacks() if info.name == name)


@cache
def asks_rule(attack: str) -> bool:
    """Whether the attack tests its vectors against the rule that will aggregate them."""
    name = attack.partition("(")[0].strip()
    return any(info.asks_rule for info in adversaries.attacks() if info.name == name)


def on_gradient(attack: str) -> bool:
    """Whether Byzantine workers send a gradient other than the one that they computed."""
    return attack not in ("none", LABEL_FLIP) and not on_messages(attack)


def scale_of(attack: str) -> float:
    """`scale` of an attack on messages; 1 unless given."""
    match = re.search(r"scale\s*=\s*([^,)\s]+)", attack)
    return float(match[1]) if match else 1.0


class Adversary:
    """Attacks gradient buckets. Every rank calls it, as a tamper or before a plain all-reduce.

    Honest ranks send each bucket to the Byzantine ranks over a dedicated process group. A Byzantine
    rank then overwrites its bucket with the vector that the attack computes from the honest ones
    and, for some attacks, from `rule`. Real attackers know less: this is the strongest form of each
    attack.
    """

    def __init__(
        self, attack: str, byzantine: list[int], group: dist.ProcessGroup, rule: str
    ) -> None:
        self.attack = attack
        self.rule = rule
        self.byzantine = byzantine
        self.group = group
        self.rank = dist.get_rank()
        self.workers = dist.get_world_size()
        self.step = 0
        self.bucket = 0
        self.memories: list[adversaries.Adversary] = []  # one per bucket

    def begin(self, step: int) -> None:
        """Starts a step. The step number seeds random attacks."""
        self.step, self.bucket = step, 0

    def __call__(self, bucket: torch.Tensor) -> None:
        """Rewrites `bucket` on Byzantine ranks; every rank must call it for the same buckets."""
        if self.bucket == len(self.memories):
            self.memories.append(adversaries.Adversary(self.attack))
        memory = self.memories[self.bucket]
        self.bucket += 1
        good = [rank for rank in range(self.workers) if rank not in self.byzantine]
        if self.rank in good:
            on_host = bucket.cpu()  # Gloo sends no CUDA tensors.
            wait_all([dist.isend(on_host, peer, self.group) for peer in self.byzantine])
            return
        vectors = bucket.new_empty((len(good), bucket.numel()), device="cpu")
        wait_all(
            [dist.irecv(row, peer, self.group) for row, peer in zip(vectors, good, strict=True)]
        )
        bucket.copy_(
            memory.craft(
                vectors, n=self.workers, f=len(self.byzantine), rank=self.rank, step=self.step,
                rule=self.rule,
            )
        )  # fmt: skip


def wait_all(works: list[dist.Work | None]) -> None:
    for work in works:
        if work is not None:
            work.wait()
