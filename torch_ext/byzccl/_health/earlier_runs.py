# SPDX-License-Identifier: MIT
"""The source that applies what a job's earlier runs have shown: faulty devices, and failures.

Only the lowest rank reads the run log and the exclude file, because hosts need not share a disk.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from numbers import Number
from typing import Any

import torch
from torch.optim import Optimizer

from byzccl import _C
from byzccl._health.checksums import digests, in_memory_order, values_of
from byzccl._health.findings import Damaged, Distrusted, Entry, Finding, NotCovered, Notice, Passed
from byzccl._health.interrupts import tolerating_errors
from byzccl._health.monitor import KNOWN_FAULTS, Inspection, Monitor
from byzccl._health.optimizers import parameters_of
from byzccl._health.replica_comparison import short_hash
from byzccl._torch.modules import instances_of
from byzccl._torch.tensors import is_capturing
from byzccl.errors import Error
from byzccl.machine import Machine

_PATIENCE = 60.0
"""The seconds for which the others wait for the lowest rank to say whether the job may start."""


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

    def report(self, monitor: Monitor, step: int) -> tuple[list[Machine], list[str], int]:
        """Returns the devices, the hosts, and the releases so far."""
        devices, hosts = monitor.core.known_faults() if monitor.ranks.speaks() else ((), ())
        return sorted(devices), sorted(hosts), monitor.record.releases.total()

    def merge(self, monitor: Monitor, reports: Mapping[int, Any]) -> Any:
        """Returns the fields of Distrusted, and those releases."""
        listed, hosts, releases = max(reports.values())
        if not listed and not hosts:  # This rank may have to read the machines from the store.
            return [], [], releases
        devices, sharers = (
            {*map(Machine._make, listed)},
            Counter(machines := monitor.ranks.machines),
        )
        ranks = [k for k, each in enumerate(machines) if each in devices or each.host in hosts]
        identified = [k for k in ranks if machines[k] in devices and sharers[machines[k]] == 1]
        return ranks, identified, releases

    def judge(self, monitor: Monitor, step: int, merged: Any) -> Iterator[Finding]:
        ranks, identified, releases = merged
        if not ranks:
            yield Passed(step)
        elif releases == monitor.record.releases.total():
            yield Distrusted(step, ranks, identified)
        else:
            yield NotCovered(blocks=True)


class RepeatedFailures(Inspection):
    """Refuses a third attempt after two have stopped at the same step from the same start.

    A start is known by its hosts, its weights and its optimizers, because a program need not load
    our state.
    """

    name = "repeated failures"

    def __init__(self, is_ready: bool = True) -> None:
        self.is_ready = is_ready
        """Whether the monitor knows its ranks and its log."""
        self._weights: str | None = None
        self._options = ""
        self._has_asked = self._is_refused = False

    def applies(self, monitor: Monitor) -> bool:
        """It has no part in a check, but must see the weights before their first update."""
        return False

    def before_update(self, optimizer: Optimizer) -> None:
        if self._weights is None:
            self._weights = _checksum(parameters_of(optimizer))

    def _start(self, monitor: Monitor) -> str:
        return short_hash((self._weights, sorted(monitor.ranks.machines)))

    def _earlier(self, monitor: Monitor) -> tuple[Any, bool]:
        """Returns the step at which this start has failed last, and whether it did so twice."""
        last = monitor.core.last_attempt
        if not last or not self._weights or last.get("start") != self._start(monitor):
            return None, False
        # Logs of 0.7.0 lack the options.
        if monitor.record.releases or last.get("options", self._options) != self._options:
            return None, False
        return last.get("failed_at"), bool(last.get("recurs"))

    def before_action(self, monitor: Monitor) -> Iterator[Finding]:
        if self._is_refused and monitor.record.releases:
            self._is_refused = False
            yield Passed(0)
        if self._has_asked or not self.is_ready or is_capturing():
            return
        self._has_asked = True
        if (
            self._weights is None
            and monitor.core.log.is_open
            and (root := monitor.root()) is not None
        ):
            self._weights = _checksum(list(root.parameters()))
        if monitor.core.log.is_open:
            self._options = _options(monitor)
        step, self._is_refused = json.loads(_of_lowest(monitor, json.dumps(self._earlier(monitor))))
        if self._is_refused:
            yield Damaged(0, Notice("repeated-failure", None, {"at": step, "case": "third"}))

    def before_stop(self, monitor: Monitor, step: int) -> Iterator[Finding]:
        """A stop for a distrusted host has a known cause, and says nothing about this start."""
        if (
            not self._is_refused
            and monitor.core.log.is_open
            and KNOWN_FAULTS not in monitor.record.damage
        ):
            if recurs := self._earlier(monitor)[0] == step:
                yield Notice("repeated-failure", step, {"at": step, "case": "second"})
            start = {"start": self._start(monitor), "options": self._options}
            yield Entry("attempt", {**start, "failed_at": step, "recurs": recurs})


def _of_lowest(monitor: Monitor, own: str) -> str:
    """Returns the lowest rank's text. If that is late, all ranks get that of another."""
    if (store := monitor.store) is None:
        return own
    start, size = time.monotonic(), len(monitor.ranks.machines)
    with suppress(Error):
        while not monitor.ranks.speaks() and (waited := time.monotonic() - start) < _PATIENCE:
            if (text := store.get("start")) is not None:
                return text.decode()
            time.sleep(_C.poll_pause(size, waited).total_seconds())
        return store.put_first("start", own)
    return own
