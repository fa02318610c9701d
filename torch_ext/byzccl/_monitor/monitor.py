# SPDX-License-Identifier: MIT
"""Gives a job's events to the Driver of C++, and runs the sources that Python adds to its own.

torch_ext/csrc/replicas/driver.hpp has the order of a step. docs/internals/architecture.md has a
picture.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Protocol

import torch
from torch.distributed import PrefixStore, Store

from byzccl import _C
from byzccl._base.interrupts import tolerating_errors
from byzccl._base.process_end import identity_of
from byzccl._base.ranks import Ranks
from byzccl._base.settings import Settings
from byzccl._base.user_input import user_path
from byzccl._base.verdict import Verdict
from byzccl._collectives.voters import Voters
from byzccl._messages import Logged, failure, recorders, say, unrecorded
from byzccl._monitor.advice import Moment
from byzccl._monitor.findings import CheckEnded, Finding, StepBegins
from byzccl._monitor.model import WeakModel
from byzccl._monitor.optimizer_loads import OptimizerLoads
from byzccl._monitor.optimizers import Optimizers
from byzccl._monitor.saved import Saved
from byzccl._torch.dcp_planner import allow_missing_state
from byzccl._torch.optim import has_shards, is_zero_redundancy
from byzccl.errors import FaultyDeviceError

_STORE_TIMEOUT_MS = 5000
_MAIL_TIMEOUT_MS = 2000
DEVICES = "devices"
"""Verification and probes both give their evidence under this name."""
DETAILS = "details"
"""Under this key, the report of an Inspection may have long texts, by hashes that the rest of the
report contains. Only those that merge() looks up are fetched. It gets None for one that has not
arrived, and then runs again later."""


@dataclass
class Step:
    """A step that has ended. On a CUDA device it reaches the monitor one step late."""

    number: int
    reductions: Sequence[Any] = ()
    """Each is like a _C.StepReport. There are none under byzccl.verify()."""

    @cached_property
    def reports(self) -> list[_C.Report]:
        return [each.report for each in self.reductions]


class Source:
    """A source of findings. It overrides what it needs, and must not keep the monitor alive."""

    name: str
    """A source replaces an earlier one of the same name."""

    def before_step(self, monitor: Monitor) -> Iterable[Finding]:
        """Runs before each forward pass of a robustified model."""
        return ()

    def after_step(self, monitor: Monitor, step: Step) -> Iterable[Finding]:
        """Gets each step once. After the capture of a CUDA graph, another thread may call it."""
        return ()

    def containing_errors(self) -> AbstractContextManager[None]:
        """Surrounds after_step(), and the work of the monitor on its findings."""
        return nullcontext()

    def before_close(self, monitor: Monitor) -> Iterable[Finding]:
        """Yields what it has held back, when the watch closes. A new watch may follow later."""
        return ()

    def finish(self, monitor: Monitor) -> Iterable[Finding]:
        """Runs when verification ends. It must wait for no other rank."""
        return ()

    def metrics(self) -> Mapping[str, float]:
        """Returns the same keys throughout a job, without the prefix "byzccl/"."""
        return {}

    def resume(self) -> None:
        """Runs when the monitor continues from a checkpoint, or among other processes."""

    def watch_saves(self, monitor: Monitor) -> None:
        """Runs when a fault may have damaged the checkpoints that follow."""

    def before_save(self, monitor: Monitor) -> None:
        """Runs when the monitor's own state is saved, on this rank alone."""

    def delays_stop(self) -> bool:
        """Returns whether `on_fault` must wait for another step before it stops the job."""
        return False

    def own_log(self, path: Path) -> Path:
        """Returns another file for the run log, if other ranks write this one."""
        return path


@dataclass
class _Details:
    """Stands for the details of one report on the merging rank."""

    fetch: Callable[[int], bytes | None]
    rank: int

    @cached_property
    def _all(self) -> Any:
        return json.loads(self.fetch(self.rank) or "null")

    def __getitem__(self, key: str) -> Any:
        return None if self._all is None else self._all[key]


class Inspection(Source):
    """A source that looks at the model in each periodic check. No step is clean unless it passes.

    csrc/health/inspections/inspection.hpp describes the methods, and calls them. Reports and
    results travel as JSON.
    """

    is_in_model_check = False
    confirmation: _C.Confirmation | None = None

    def applies(self, monitor: Monitor) -> bool:
        return True

    def in_core(self, monitor: Monitor) -> _C.Inspection | None:
        """Returns an inspection of C++, which then replaces report(), merge() and judge()."""
        return None

    def before_update(self, optimizer: torch.optim.Optimizer) -> None:
        """Runs before each call of an optimizer in a verified step."""

    def restart(self) -> None:
        """No outcome will follow for the reports so far."""

    def after_load(self) -> None:
        """The model may have got other values, from a checkpoint or from another rank."""

    def report(self, monitor: Monitor, step: int) -> Any:
        raise NotImplementedError

    def texts(self, monitor: Monitor, step: int) -> tuple[str, str]:
        """Returns the report and its details."""
        if isinstance(report := self.report(monitor, step), dict) and DETAILS in report:
            return json.dumps(report | {DETAILS: None}), json.dumps(report[DETAILS])
        return json.dumps(report), ""

    def parse(self, text: bytes, fetch: Callable[[int], bytes | None], rank: int) -> Any:
        """The ranks with the same text share the result, and the details of the first of them."""
        if isinstance(report := json.loads(text), dict) and DETAILS in report:
            report[DETAILS] = _Details(fetch, rank)
        return report

    def merge(self, monitor: Monitor, reports: Mapping[int, Any]) -> Any:
        raise NotImplementedError

    def judge(self, monitor: Monitor, step: int, merged: Any) -> Iterable[Finding]:
        raise NotImplementedError

    def can_repair(self) -> bool:
        return False

    def repair(self, monitor: Monitor, step: int, has_met: bool) -> None:
        """Repairs what judge() has found. `has_met` if all ranks are known to make this call."""

    def summary(self) -> str:
        """Returns a clause that says what the last check has covered, or ""."""
        return ""


class KnownFaults(Inspection):
    """A confirmed device may pass its checks by chance, also after a restart."""

    name = "known faults"

    def in_core(self, monitor: Monitor) -> _C.Inspection:
        return monitor.driver.known_faults(monitor.ranks.machines)


class Gradients(Protocol):
    """What robustify adds. A row is a voter."""

    rows: frozenset[int]

    def rule(self) -> str: ...

    def ignore(self, rows: Collection[int]) -> None: ...

    def exclude(self, row: int) -> bool:
        """Excludes a faulty device's gradient. Returns False if the rule cannot."""

    def include(self, row: int) -> None: ...


class Host:
    """What the Driver asks of Python. driver.hpp and csrc/health/host.hpp describe the methods."""

    def __init__(self, monitor: Monitor, ranks: Ranks, gradients: Gradients | None) -> None:
        self._monitor = weakref.ref(monitor)
        self.ranks = ranks
        self.gradients = gradients
        self.sources: dict[str, Source] = {}
        self.voters: Voters | None = None
        """Those of the newest watch."""
        self.stalls: object = None
        """A sources.stalls.Stalls, if the job has a model to search."""
        self.start: Any = None
        """A sources.start.Start, if the job refuses to repeat a failure."""

    @property
    def monitor(self) -> Monitor:
        monitor = self._monitor()
        assert monitor is not None  # It alone keeps this object alive.
        return monitor

    def all_sources(self) -> list[Source]:
        """Returns a copy, because a source may add another."""
        return list(self.sources.values())

    def deliver_mail(self) -> None:
        deliver = self.monitor.reporter.log.deliver_mail
        with suppress(RuntimeError):  # Python starts no thread while it exits.
            if threading.main_thread().is_alive():
                threading.Thread(target=deliver, name="byzccl-mailbox", daemon=False).start()

    def has_shards(self) -> bool:
        return any(is_zero_redundancy(x) or has_shards(x) for x in self.monitor.optimizers.all())

    def reductions_per_update(self) -> int:
        return self.monitor.optimizers.reductions_per_update()

    def watch_saves(self) -> None:
        for source in self.all_sources():
            source.watch_saves(self.monitor)

    def metrics(self) -> list[Mapping[str, float]]:
        return [source.metrics() for source in self.all_sources()]

    def resume(self, has_loaded: bool) -> None:
        for each in self.monitor.inspections(all=True) if has_loaded else ():
            each.after_load()
        for source in self.all_sources():
            source.resume()

    def own_log(self, path: Path) -> Path:
        for source in self.all_sources():
            path = source.own_log(path)
        return path

    def delays_stop(self) -> bool:
        return any(each.delays_stop() for each in self.all_sources())

    def on_faulty_device(self, verdict: Verdict) -> None:
        if (function := self.monitor.settings.on_faulty_device) is not None:
            function(verdict)

    def parameters(self) -> list[tuple[str, torch.Tensor]]:
        with tolerating_errors():  # The program may have dropped the model.
            if (model := self.monitor.model) is not None:
                return list(model().parameters.items())
        return []


class Monitor:
    """All ranks give it the same findings at the same step, so they act alike."""

    def __init__(
        self,
        ranks: Ranks,
        settings: Settings = Settings(),  # noqa: B008
        optimizers: Optimizers | None = None,
        gradients: Gradients | None = None,
        enforces: bool = True,
    ) -> None:
        self.ranks = ranks
        self.settings = settings
        self.optimizers = optimizers or Optimizers()
        self.model: WeakModel | None = None
        self.store: _C.TimedStore | None = None
        """The sources of these ranks share it."""
        self.host = Host(self, ranks, gradients)
        self.driver = _C.Driver(self.host, enforces)
        self.core = self.driver.monitor
        self.record, self.reporter = self.core.record, self.core.reporter
        self.verdicts, self.checks = self.core.verdicts, self.core.checks
        self._log = self.reporter.log
        self._loads = OptimizerLoads(self._log_optimizer_load)
        self._process = os.getpid()
        self._handled: Hashable = None
        """The exception in whose handler the last step has begun, as after a missing checkpoint."""
        self.open_log(None)
        self.settings = self._with_own_log(settings)
        self.core.preset(self.settings)
        while unrecorded:
            self.reporter.record_warning(unrecorded.popleft())

    # Setting up

    def add(self, source: Source) -> None:
        """Sources run in the order in which their names were first added."""
        self.host.sources[source.name] = source

    def describe(self, model: WeakModel) -> None:
        self.model = model
        if model.has_shards:
            self.verdicts.note_shards()

    def root(self) -> torch.nn.Module | None:
        return None if self.model is None else self.model.root()

    def modules(self) -> list[torch.nn.Module]:
        return self.optimizers.modules() if (root := self.root()) is None else [root]

    def configure(self, settings: Settings) -> None:
        """Takes other settings, and warns if the exclude file lists a host of this job."""
        self.settings = self._with_own_log(settings)
        self.core.configure(self.settings)

    def _with_own_log(self, settings: Settings) -> Settings:
        """Two models of one process must not mix their steps in the environment's log."""
        if (shared := settings.log) is None or not settings.is_log_preset:
            return settings
        others = [x for x in recorders.values() if isinstance(x, Monitor) and x is not self]
        taken = {x.settings.log for x in others if x._process == self._process}
        own, number = shared, 1
        while own in taken:
            own = shared.with_suffix(f".model{(number := number + 1)}{shared.suffix}")
        if own != shared and self.ranks.speaks():
            say("log-shared", shared=shared, own=own)
        return settings._replace(log=own)

    def connect(self, store: Store, reads: bool = False) -> None:
        """Lets the ranks forward their warnings. `reads` if this one is about to open the log."""
        mail = _C.TimedStore(PrefixStore("mailbox", store), _MAIL_TIMEOUT_MS, may_connect=False)
        own = PrefixStore("monitor", store)
        self.store = _C.TimedStore(own, _STORE_TIMEOUT_MS, may_connect=False)
        self.reporter.connect(self.store, mail, reads)

    def open_log(self, path: str | os.PathLike[str] | None) -> None:
        """Begins a run in that file. After an OSError, each step tries to open it again."""
        recorders[id(self)] = self
        self.core.open_log(None if path is None else user_path(path).absolute())

    def regroup(self, ranks: Ranks) -> None:
        """Continues among other processes, as a restarted job would."""
        self.ranks = self.host.ranks = ranks
        self.driver.regroup()
        self.configure(self.settings)

    # The steps

    def before_step(self) -> None:
        for source in self.host.all_sources():
            self.take(source.name, source.before_step(self))

    def after_step(self, step: Step) -> None:
        self.driver.after_reduction(step)
        for source in self.host.all_sources():
            with source.containing_errors():
                self.take(source.name, source.after_step(self, step))
        self.reporter.end_findings(step.number)
        if self._log.is_open:
            self._loads.follow(self.optimizers.all())

    def before_close(self) -> None:
        self.driver.before_close()
        for source in self.host.all_sources():
            self.take(source.name, source.before_close(self))

    def finish(self) -> None:
        for source in self.host.all_sources():
            self.take(source.name, source.finish(self))

    def act(self) -> None:
        """Applies `on_fault`. Call it on all ranks before each step. Raises FaultyDeviceError."""
        self._handled = identity_of(sys.exc_info()[1])
        self.driver.before_pass()

    def is_failure(self, error: BaseException | None) -> bool:
        """Returns False for an exception in whose handler the program has trained."""
        return error is not None and identity_of(error) != self._handled

    def close(self, error: BaseException | None = None, may_stop: bool = False) -> None:
        """Ends the run, because of `error` if there is one. open_log() may begin another.

        With `may_stop`, it applies `on_fault` to damage unless the job has failed or stopped.
        """
        last = failure(error) if error is not None and self.is_failure(error) else None
        try:
            self.core.close(last, isinstance(error, FaultyDeviceError), may_stop)
        finally:
            recorders.pop(id(self), None)

    # Findings

    def take(self, source: str, findings: Iterable[Finding]) -> None:
        """Acts on each finding before it asks for the next."""
        for finding in findings:
            match finding:
                case StepBegins(step):
                    self.repair(step)
                case CheckEnded(step, devices):
                    self.checks.conclude(step, devices, [each.name for each in self.inspections()])
                case _:
                    self.core.take(source, finding)

    def record_warning(self, warning: Logged) -> None:
        """Takes what this rank has logged or raised outside of the sources, from any thread."""
        if os.getpid() == self._process:
            self.reporter.record_warning(warning)

    # Checks, which verification and probes carry out

    def inspections(self, all: bool = False) -> list[Inspection]:
        """With `all`, it includes those that do not apply to the job so far."""
        found = (each for each in self.host.all_sources() if isinstance(each, Inspection))
        return [each for each in found if all or each.applies(self)]

    def moment(self, step: int) -> Moment:
        """Returns the present, for a step that is about to begin."""
        return Moment(step, time.time(), self.optimizers.updates_before(step))

    def together(self) -> _C.Inspections:
        """Returns the inspections as one. It keeps the monitor alive."""
        return _C.Inspections(self, self.inspections())

    def repairs(self) -> bool:
        """Returns whether a replica that differs from the majority is repaired."""
        return self.settings.enforces and any(each.can_repair() for each in self.inspections())

    def repair(self, step: int, has_met: bool = False) -> None:
        for each in self.inspections():
            each.repair(self, step, has_met)

    # Checkpoints

    def state_dict(self) -> dict[str, Any]:
        allow_missing_state()
        for source in self.host.all_sources():
            source.before_save(self)
        return self.core.saved()

    def load_state_dict(self, state: Mapping[str, Any], step: int) -> None:
        """Takes a state of any number of ranks, which was saved before `step`. Verdicts stay.

        Raises InvalidArgument.
        """
        self.core.load(step, Saved.read(state).write())

    def _log_optimizer_load(self) -> None:
        if os.getpid() == self._process:
            self.reporter.write("optimizer_loaded")

    def note_load(self) -> None:
        self.driver.after_load()
        for each in self.inspections(all=True):
            each.after_load()
