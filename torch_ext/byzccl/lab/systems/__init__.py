# SPDX-License-Identifier: MIT
"""Distributed training systems, each defined by its nodes' behaviour and listed in _ALL."""

from __future__ import annotations

from byzccl.lab.experiment import ALL_REDUCES, Experiment
from byzccl.lab.systems.all_reduce import RobustAllReduce
from byzccl.lab.systems.byzsgd import ByzSgd
from byzccl.lab.systems.gossip import Gossip
from byzccl.lab.systems.nodes import ModuleAt, System
from byzccl.lab.systems.parameter_server import ParameterServer

_ALL: dict[str, type[System]] = {
    "parameter_server": ParameterServer,
    "byzsgd": ByzSgd,
    "gossip": Gossip,
    **dict.fromkeys(ALL_REDUCES, RobustAllReduce),
}


def system_of(e: Experiment, module_at: ModuleAt | None = None) -> System:
    """The experiment's system. checks.checked() has already rejected unknown names."""
    return _ALL[e.system](e, module_at)
