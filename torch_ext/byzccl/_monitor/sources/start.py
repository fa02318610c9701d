# SPDX-License-Identifier: MIT
"""Hashes the weights and the optimizers with which a run starts.

csrc/health/inspections/earlier_runs.hpp then refuses a third attempt after two have failed alike.
"""

from __future__ import annotations

from collections.abc import Mapping
from numbers import Number

import torch
from torch.optim import Optimizer

from byzccl._base.interrupts import tolerating_errors
from byzccl._monitor.monitor import Monitor
from byzccl._monitor.optimizers import parameters_of
from byzccl._monitor.replicas.checksums import digests, in_memory_order, values_of
from byzccl._monitor.sources.replica_comparison import short_hash
from byzccl._torch.modules import instances_of
from byzccl._torch.tensors import is_capturing


def _checksum(parameters: list[torch.Tensor]) -> str:
    with tolerating_errors():
        values = [x for x in map(values_of, parameters) if x is not None and x.numel()]
        return short_hash(digests([*map(in_memory_order, values)]))
    return ""


def _optimizers_of(monitor: Monitor) -> list[Optimizer]:
    """Before the first update, only a search can find them. They may step master weights."""
    if (stepped := monitor.optimizers.all()) or (root := monitor.root()) is None:
        return stepped
    own = set(map(id, root.parameters()))

    def is_own(parameter: torch.Tensor) -> bool:
        return id(parameter) in own or not isinstance(parameter, torch.nn.Parameter)

    built = (each for each in instances_of(Optimizer) if "param_groups" in vars(each))
    return [each for each in built if any(map(is_own, parameters_of(each)))]


def _text_of(option: object) -> str:
    """The text must be equal in another process, so it has no address of an object."""
    if isinstance(option, torch.Tensor) and option.numel() == 1:
        return repr(option.item())
    if isinstance(option, (list, tuple)):
        return str([_text_of(each) for each in option])
    if isinstance(option, Mapping):
        return str(sorted((str(key), _text_of(each)) for key, each in option.items()))
    return repr(option) if isinstance(option, (Number, str)) else type(option).__name__


def _options(monitor: Monitor) -> str:
    """Returns a hash of the classes and the options of the model's optimizers."""
    texts = []
    with tolerating_errors():
        for each in _optimizers_of(monitor):
            groups = [{**group, "params": len(group["params"])} for group in each.param_groups]
            texts.append(_text_of([type(each).__name__, vars(each).get("defaults"), groups]))
    return short_hash(sorted(texts))


class Start:
    def __init__(self, is_ready: bool = True) -> None:
        self.is_ready = is_ready
        """Whether the monitor knows its ranks and its log."""
        self.weights: str | None = None
        self.options = ""

    def before_update(self, optimizer: Optimizer) -> None:
        if self.weights is None:
            self.weights = _checksum(parameters_of(optimizer))

    def complete(self, monitor: Monitor) -> bool:
        """Returns False if it is too early. Only the rank that writes the log needs the hashes."""
        if not self.is_ready or is_capturing():
            return False
        if monitor.reporter.log.is_open:
            if self.weights is None and (root := monitor.root()) is not None:
                self.weights = _checksum(list(root.parameters()))
            self.options = _options(monitor)
        return True

    def hash(self, monitor: Monitor) -> str:
        return short_hash((self.weights, sorted(monitor.ranks.machines)))
