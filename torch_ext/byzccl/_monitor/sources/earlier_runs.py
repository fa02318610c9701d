# SPDX-License-Identifier: MIT
"""The source that applies what a job's earlier runs have shown: faulty devices, and failures.

csrc/health/inspections/earlier_runs.hpp decides. This module hashes the weights and the optimizers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from numbers import Number

import torch
from torch.optim import Optimizer

from byzccl import _C
from byzccl._base.interrupts import tolerating_errors
from byzccl._monitor.findings import Finding
from byzccl._monitor.monitor import KNOWN_FAULTS, Inspection, Monitor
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


class KnownFaults(Inspection):
    """A confirmed device may pass its checks by chance, also after a restart."""

    name = KNOWN_FAULTS

    def in_core(self, monitor: Monitor) -> _C.Inspection:
        return _C.known_faults_inspection(monitor.core, monitor.ranks.machines)


class RepeatedFailures(Inspection):
    """Refuses a third attempt after two have stopped at the same step from the same start."""

    name = "repeated failures"

    def __init__(self, is_ready: bool = True) -> None:
        self.is_ready = is_ready
        """Whether the monitor knows its ranks and its log."""
        self._weights: str | None = None
        self._options = ""
        self._has_asked = False
        self._core = _C.RepeatedFailures()

    def applies(self, monitor: Monitor) -> bool:
        """It has no part in a check, but must see the weights before their first update."""
        return False

    def before_update(self, optimizer: Optimizer) -> None:
        if self._weights is None:
            self._weights = _checksum(parameters_of(optimizer))

    def _start(self, monitor: Monitor) -> tuple[str, str, Callable[[], str]]:
        def hash_of_start() -> str:
            return short_hash((self._weights, sorted(monitor.ranks.machines)))

        return self._weights or "", self._options, hash_of_start

    def before_action(self, monitor: Monitor) -> list[Finding]:
        if self._has_asked:
            return self._core.before_action(monitor.core)
        if not self.is_ready or is_capturing():
            return []
        self._has_asked = True
        if monitor.reporter.log.is_open:
            if self._weights is None and (root := monitor.root()) is not None:
                self._weights = _checksum(list(root.parameters()))
            self._options = _options(monitor)
        return self._core.ask(monitor.core, *self._start(monitor))

    def before_stop(self, monitor: Monitor, step: int) -> list[Finding]:
        return self._core.before_stop(monitor.core, step, *self._start(monitor))
