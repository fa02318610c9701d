# SPDX-License-Identifier: MIT
"""Distributed training systems, each defined by its nodes' behaviour and listed in _ALL."""

from __future__ import annotations

from typing import Protocol

import torch

from byzccl.lab.experiment import ALL_REDUCES, Experiment
from byzccl.lab.systems.all_reduce import RobustAllReduce
from byzccl.lab.systems.byzsgd import ByzSgd
from byzccl.lab.systems.gossip import Gossip
from byzccl.lab.systems.nodes import Nodes
from byzccl.lab.systems.parameter_server import ParameterServer
from byzccl.lab.systems.requests import Role


class System(Protocol):
    """The interface of a system that the engines use."""

    @property
    def name(self) -> str: ...
    def check(self, e: Experiment) -> None:
        """Raises ValueError, with the bound and the numbers, for what the system cannot do."""

    def nodes(self, e: Experiment) -> Nodes: ...
    def observed(self, e: Experiment) -> tuple[int, ...]:
        """The honest nodes whose models are evaluated."""

    def node(self, e: Experiment, number: int, start: torch.Tensor) -> Role:
        """The behaviour of node `number`. All nodes start from the same model, `start` [d]."""

    def notes(self, e: Experiment) -> list[str]:
        """Facts that a reader of the result should know."""


_ALL: tuple[System, ...] = (
    ParameterServer(),
    ByzSgd(),
    Gossip(),
    *map(RobustAllReduce, ALL_REDUCES),
)


def system_of(e: Experiment) -> System:
    """The experiment's system. checks.checked() has already rejected unknown names."""
    return {system.name: system for system in _ALL}[e.system]
