# SPDX-License-Identifier: MIT
"""The requests of a system's node to the engine that runs it.

A node is a generator: it yields requests, and the engine sends back the answers. The same node
therefore runs as a process and in a simulation, and its schedule can be replayed.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, NamedTuple

import torch


class Kind(IntEnum):
    """The type of a message. SEEN kinds are the adversaries' copies of honest nodes' messages."""

    MODEL = 0
    GRADIENT = 1
    CONTRACTION = 2  # models among servers
    AGREEMENT = 3  # gradients that neighbours agree on (LEARN)
    SEEN_MODEL = 4
    SEEN_GRADIENT = 5
    SEEN_CONTRACTION = 6
    SEEN_AGREEMENT = 7
    ASKED = 8  # engine only: requests the model of a step
    SNAPSHOT = 9  # engine only: a requested model

    @property
    def seen(self) -> Kind:
        return Kind(self + 4)

    @property
    def is_of_system(self) -> bool:
        """Whether the system itself needs the message; the others are not counted."""
        return self < 4


@dataclass(frozen=True)
class Publish:
    """Sends `vector` [d] to each node of `to`; never waits for them. Answer: None."""

    kind: Kind
    step: int
    vector: torch.Tensor
    to: tuple[int, ...]


class Heard(NamedTuple):
    """The first vectors that arrived, sorted by node number."""

    nodes: tuple[int, ...]
    rows: torch.Tensor  # [len(nodes), d]


@dataclass(frozen=True)
class Collect:
    """Waits for the first `q` vectors from `sources`. Answer: Heard.

    Once `least` vectors have arrived, the other sources get one more timeout. A source that misses
    it is not waited for again until it sends something. QuorumLost is raised in the node if `least`
    vectors do not arrive within `patience` timeouts, or can no longer arrive. Overtaken is raised
    if the other nodes have moved to a later step.
    """

    kind: Kind
    step: int
    sources: tuple[int, ...]
    q: int
    least: int
    own: torch.Tensor | None = None  # if the node is a source, its own vector: one of the q
    patience: float = 10.0  # long, because the sources may themselves be waiting


class Overtaken(Exception):
    """The requested vectors are gone, because the others are at `step` now."""

    def __init__(self, step: int) -> None:
        super().__init__(f"the others are at step {step}")
        self.step = step


class QuorumLost(Exception):
    """Fewer nodes answered in time than the system needs."""


@dataclass(frozen=True)
class Gradient:
    """The gradient [d] of the node's own loss at `model` [d]; the batch is that of `step`."""

    model: torch.Tensor
    step: int


@dataclass(frozen=True)
class AllReduce:
    """The robust all-reduce over all nodes. Answer: [d], or None: it failed closed."""

    vector: torch.Tensor
    step: int
    model: torch.Tensor  # is not sent; a user's rule may ask for it
    previous: torch.Tensor | None = None


@dataclass(frozen=True)
class Record:
    """The node's model after `step` steps. Answer: None."""

    step: int
    model: torch.Tensor


@dataclass(frozen=True)
class Excluded:
    """Nodes that the rule gave no weight in this step. Answer: None."""

    nodes: tuple[int, ...]


@dataclass(frozen=True)
class Pause:
    """The node sleeps for `seconds`. Answer: None."""

    seconds: float


@dataclass(frozen=True)
class Crash:
    """The node stops permanently, without notifying the others. No answer."""


Request = Publish | Collect | Gradient | AllReduce | Record | Excluded | Pause | Crash
Role = Generator[Request, Any, None]
Part = Generator[Request, Any, Any]
"""A part of a role, for `yield from`."""


def advance(role: Role, answer: Any) -> Request:
    """Gives the role an answer, which it raises if that is an exception. Raises StopIteration."""
    return role.throw(answer) if isinstance(answer, Exception) else role.send(answer)


def each_step(steps: int, take: Callable[[int], Part]) -> Role:
    """Takes the steps in order. A node that falls behind skips to the step of the others."""
    step = 0
    while step < steps:
        try:
            yield from take(step)
            step += 1
        except Overtaken as gone:
            step = max(step + 1, gone.step)


def follow(steps: int, take: Callable[[int], Part]) -> Role:
    """Like each_step(), for a node that only answers others: it ends quietly once they have."""
    with suppress(QuorumLost):
        yield from each_step(steps, take)
