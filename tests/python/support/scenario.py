# SPDX-License-Identifier: MIT
"""The form of a scenario, which scenario_player.py and scenario_player.cpp play alike."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

RANKS = 4
ALL = tuple(range(RANKS))


@dataclass(frozen=True)
class Event:
    """Happens on `ranks` before step `at`, and in each later step before `until`.

    | kind | effect |
    |---|---|
    | scale_batch, scale_loss | multiplies the batch or the loss by `value` |
    | nan_batch, nan_sample | makes the whole batch or one sample NaN |
    | bias | adds `value` to each element of the gradient |
    | flip_weight, flip_state | flips the top exponent bit in a weight or in Adam's average |
    | nan_weight, shift_weight | makes a weight NaN, or adds `value` times the rank to it |
    | nan_metric | makes a buffer NaN that the model does not use |
    | nan_gradient | makes an element of the gradient NaN after the reduction |
    | faulty_device | gives four elements of each result of aten::mm the wrong sign |
    | bad_link | flips the top exponent bit of one element in each message of the reduction |
    | freeze, unfreeze | changes whether the first layer is trained |
    | save, load | writes or reads a checkpoint of the model, its optimizers and byzccl |
    | restore | reads only the model from that checkpoint |
    | allow_damage | runs the step, with its other events, in such a block |
    | check_model, release | calls that method; the latter with `value` as the rank |
    """

    kind: str
    at: int
    ranks: tuple[int, ...] = ALL
    until: int = 0
    value: float = 0

    def happens(self, rank: int, step: int) -> bool:
        return rank in self.ranks and self.at <= step < max(self.until, self.at + 1)


@dataclass(frozen=True)
class Outcome:
    """What a run must show in both languages."""

    warnings: dict[str, tuple[int, ...]] = field(default_factory=dict)
    """Each code in the run log, with the ranks that its entries name."""
    clean: int | None = None
    """The last clean step."""
    stop: tuple[str, int] | None = None
    """The class of the error, and the step that it has prevented."""
    stop_in_cpp: tuple[str, int] | None = None
    """It replaces `stop` if the language makes a difference, which the row must explain."""
    learns: bool = True
    """Whether every rank's model classifies well at the end."""
    are_equal: bool = True
    """Whether the parameters of all ranks end with the same bits."""
    suspects: tuple[int, ...] = ()
    excluded: dict[int, int] = field(default_factory=dict)
    """The number of steps in which the run log lists each rank as excluded."""
    left_out: int = 0
    """The number of ranks whose gradient no longer counts at the end."""
    called_for: tuple[int, ...] = ()
    """The ranks for which the function for faulty devices was called."""
    listed: tuple[str, ...] = ()
    """The hosts in the exclude file."""


@dataclass(frozen=True)
class Run:
    """One start of the job, with a new model. All runs of a scenario share their files."""

    end: int
    events: tuple[Event, ...]
    outcome: Outcome
    first: int = 0


@dataclass(frozen=True)
class Program:
    """The model is Linear, perhaps BatchNorm, tanh and Linear."""

    optimizers: tuple[str, ...] = ("sgd",)
    """Each is "sgd" or "adam". Of two, each trains one of the linear layers."""
    dtype: str = "float32"
    autocast: str = "float32"
    """The dtype of the forward pass. float16 has a loss scale, which C++ gets from byzccl."""
    growth_interval: int = 2000
    passes: int = 1
    """The backward passes that a step accumulates."""
    max_norm: float = 0
    has_batch_norm: bool = False
    has_mask: bool = False
    """Whether a buffer adds -inf to the logit of a class that never occurs."""
    has_average: bool = False
    """Whether a copy of the model follows it as a moving average."""
    finds_unused: bool = False
    wraps_only_head: bool = False
    steps_directly: bool = False
    """Whether C++ calls optimizer.step() instead of replica.step(optimizer)."""
    closes: bool = True
    """Whether C++ calls close() before it destroys the replica."""


@dataclass(frozen=True)
class Scenario:
    name: str
    options: dict[str, Any]
    """Keywords of robustify. The `on_fault` "function" stands for one that notes its verdicts."""
    runs: tuple[Run, ...]
    program: Program = field(default_factory=Program)
    environment: dict[str, str] = field(default_factory=dict)
    """Its paths, like those in `options`, are relative to the scenario's folder."""
    saved: str | None = None
    """The status that rank 0's checkpoint must have in the end."""
