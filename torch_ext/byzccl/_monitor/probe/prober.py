# SPDX-License-Identifier: MIT
"""The probes of one robustified model: when they run, and what follows from their verdicts."""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch

from byzccl import _C
from byzccl._base.input_limits import MIB
from byzccl._base.interrupts import is_interrupt
from byzccl._base.ranks import Ranks
from byzccl._base.user_input import error_line
from byzccl._base.verdict import Diagnosis, Verdict
from byzccl._collectives import capture, jobs
from byzccl._collectives.communicator import Communicator
from byzccl._messages import say
from byzccl._monitor.findings import CheckEnded, Missed, Notice, Passed
from byzccl._monitor.job import Job, Reductions
from byzccl._monitor.last_pass import Call, LastPass, Pass, autocast_of, call_of
from byzccl._monitor.model import WeakModel
from byzccl._monitor.monitor import DEVICES
from byzccl._monitor.probe.evidence import Evidence
from byzccl._monitor.probe.examination import EMPTY, Examination, Result, Site
from byzccl._monitor.probe.local_state import Constants
from byzccl._monitor.probe.peers import Impossible, Peers
from byzccl._monitor.probe.survey import Layout
from byzccl._monitor.probe.suspects import Suspects, without_replay
from byzccl._monitor.probe.trial import Model, Work
from byzccl._monitor.watch.rank_watch import Watch
from byzccl._monitor.watch.suspicion import RankRecord
from byzccl._torch import ddp as torch_ddp
from byzccl._torch import fsdp, isolation
from byzccl._torch.compiler import is_in_compiled_call, outside_compiler
from byzccl._torch.tensors import is_transformed
from byzccl.errors import InvalidArgument

_BATCH_IS_GONE = (
    "the program has freed the last step's batch. Call probe(loss, batch), or call probe() again "
    "after the next step"
)
MAX_BYTES = 256 * MIB
"""The limit for the inputs and buffers that one rank sends."""
_SOME_BATCHES = 3
"""A probe runs this many batches for suspects, and at most as many that have no gradient."""
_MAX_BATCHES = 16
_MAX_MISSES = 10
"""After so many steps without all ranks, a probe is given up. The next ones get two steps."""
_TOLERANCE_LIFE = 10
"""The noise of nondeterministic kernels is measured again after this many probes."""


class Prober:
    """All ranks see the same findings, so they keep the same state and act alike."""

    def __init__(
        self,
        communicator: Communicator,
        layout: Layout,
        model: WeakModel,
        steps: Reductions,
        job: Job,
        last: LastPass,
    ) -> None:
        """Raises InvalidArgument for an unsuited torch."""
        isolation.check()
        fsdp.check(model().root)
        self._model, self._last, self._every = model, last, 0
        self._steps, self._job, self._monitor = steps, job, job.monitor
        ranks = communicator.global_ranks
        names = jobs.ranks_in_job(ranks)
        self.site = Site(
            Peers(communicator), layout, communicator.device, ranks, names, Constants()
        )
        self._ranks = Ranks(communicator.machines, names, communicator.rank)
        self._evidence = Evidence(communicator.size // layout.computing)
        self._suspects = Suspects()
        self._tolerances: dict[int, torch.Tensor] = {}
        self._has_compiled_caller = False
        self._probes = self._batches = self._misses = 0
        self._period = 0, 0
        """The resumptions and the period of `every` job steps that last had a probe."""
        self._next_try = 0
        self._releases: Counter[int] = Counter()
        self._has_passed = False
        self._interrupts: list[Exception] = []
        """Signal handlers have raised these in a pass. They wait for the end of the probe."""
        self._why_stopped = ""
        """Why probing has stopped."""

    def schedule(self, every: int) -> None:
        """Connects at once, so that a job that cannot do so fails now, and not hours later."""
        self._every = every
        self.site.peers.connect()

    def model(self) -> Model:
        return Model(*self._model())

    def before_forward(
        self, watch: Watch, module: torch.nn.Module, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> None:
        """Keeps the inputs of a step's first forward pass, and runs a probe if one is due."""
        if self._why_stopped:
            return
        device, every, step = self.site.device, self._every, self._steps.begun
        if capture.is_capturing(device):
            if every:
                raise capture.needs_host("probe_every")
            return
        last = self._last
        is_first = last.call is None or last.call.step != step
        may_probe = every and step >= self._next_try
        if is_first or may_probe:
            call = call_of(step, module, _detached_pass(args, kwargs), device)
            if is_first:
                last.call, self._has_compiled_caller = call, is_in_compiled_call()
            if may_probe:
                self._probe_if_due(watch, call, step)
        last.step = step

    def expect_forward(self) -> None:
        is_due = 0 < self._every <= self._steps.begun
        if is_due and self._last.call is None and not self._why_stopped:
            self._unschedule("the training does not call the model's forward()")

    def _probe_if_due(self, watch: Watch, call: Call, step: int) -> None:
        period = self._monitor.record.resumptions, self._job.next_step() // self._every
        suspects = self._suspects.due(watch) if self._is_watched_alike(watch) else []
        if period == self._period and not suspects:
            return
        model = self.model()
        if not any(parameter.requires_grad for parameter in model.parameters.values()):
            return  # A discriminator is frozen while the generator trains.
        self._next_try = step + 1
        if model.ddp is not None and torch_ddp.may_join(model.ddp):
            self._unschedule("the model is in a Join context, in which ranks run out of batches")
        elif self._meet(f"{step} {[record.rank for record in suspects]}"):
            self._period = period
            self._run(watch, self._work_of(call), suspects)
            self._monitor.act()

    def _unschedule(self, reason: str) -> None:
        self._every = 0
        self._monitor.reporter.tell(
            Notice("probes-unscheduled", self._job.next_step(), {"reason": reason})
        )

    def _meet(self, key: str) -> bool:
        has_met = False
        with self._stopping_on_error():
            has_met = self.site.peers.meet(key, self._interrupts)
        self._misses = 0 if has_met or self._why_stopped else self._misses + 1
        if self._misses == _MAX_MISSES:
            self._misses -= 2
            self._next_try += max(self._every, _MAX_MISSES)
            reason = "the ranks did not begin a step at about the same time, which a probe needs"
            self._monitor.take(DEVICES, [Missed(self._job.next_step(), reason, "late")])
        if not has_met:
            self.raise_interrupt()
        return has_met

    def raise_interrupt(self) -> None:
        if self._interrupts:
            first, self._interrupts[:] = self._interrupts[0], []
            raise first

    def probe(
        self, watch: Watch, loss: Callable[[Any], object] | None, batch: object
    ) -> tuple[Verdict, ...]:
        if self._why_stopped:
            raise InvalidArgument(f"no more probes run, because {self._why_stopped}")
        if loss is not None:
            work = Work(loss, [Pass((batch,), {})], autocast_of(self.site.device))
        elif self._last.call is not None:
            work = self._work_of(self._last.call)
        else:
            raise InvalidArgument(
                "probe() repeats a forward pass of the training, and has not seen one: call it "
                "after the first step, or call probe(loss, batch)"
            )
        return self._run(watch, work, [])

    def _work_of(self, call: Call) -> Work:
        function, inputs = partial(_forward, call, self.model()), call.inputs
        if isinstance(inputs, Pass):
            return Work(function, [inputs], call.autocast)
        if (alive := inputs.get()) is None:  # Other ranks may have theirs, so this cannot raise.
            return Work(function, [], call.autocast, _BATCH_IS_GONE)
        self._last.call = call._replace(inputs=(kept := _detached_pass(*alive)))
        return Work(function, [kept], call.autocast)

    def _run(self, watch: Watch, work: Work, suspects: Sequence[RankRecord]) -> tuple[Verdict, ...]:
        step, subjects = self.next_step(), dict[int, RankRecord]()
        for record in suspects:
            self._suspects.mark(watch, record)
            subjects |= dict.fromkeys(self.ranks_of(watch, record), record)
        sources = [self._probes * self.site.layout.computing]
        if subjects:
            sources = (list(subjects) * _SOME_BATCHES)[:_SOME_BATCHES]
        findings, gradients = self.examine(step, work, sources, MAX_BYTES)
        for record in suspects:
            finding = without_replay(record, watch.limits.k)
            is_first = subjects[sources[0]] is record and sources[0] in gradients
            if is_first and not gradients[sources[0]].isfinite().all():
                finding = Diagnosis("data", "no rank gets a finite gradient from its batch")
            self.explain(findings, watch, record, finding)
        self.publish(step, findings, subjects)
        self.raise_interrupt()
        verdict_of = partial(self._monitor.verdicts.verdict_of, step, among=self._ranks)
        return tuple(verdict_of(rank, findings[rank]) for rank in sorted(findings))

    def next_step(self) -> int:
        """Returns the job's number of the step that follows. Waits for a CUDA device."""
        return self._job.first + self._steps.counts().passes

    def _is_watched_alike(self, watch: Watch) -> bool:
        """With enforce=False, DDP has one watch for each part of a tensor-parallel model."""
        return watch.voters.kind != "rank" or self.site.layout.computing == 1

    def ranks_of(self, watch: Watch, record: RankRecord) -> Sequence[int]:
        """Returns the ranks behind a suspect, which may be a voter or a replica."""
        size = self.site.peers.size // len(watch.voters.machines)
        if record.member is not None:
            return [record.member]
        return range(record.rank * size, (record.rank + 1) * size)

    def explain(
        self, findings: dict[int, Diagnosis], watch: Watch, record: RankRecord, finding: Diagnosis
    ) -> None:
        """Gives `finding` to a suspect's ranks, unless the probe has found another cause."""
        ranks = self.ranks_of(watch, record)
        if all(findings[rank].outcome == "healthy" for rank in ranks):
            findings.update(dict.fromkeys(ranks, finding))

    @outside_compiler
    def examine(
        self, number: int, work: Work, sources: Sequence[int], max_bytes: int
    ) -> tuple[dict[int, Diagnosis], dict[int, torch.Tensor]]:
        """Runs the batches of `sources`, and those of the next ranks while a result is wrong.

        Returns a finding for every rank, and the `gradients` of the first batch's Result.
        `number` is the job's step.
        """
        site, evidence, size = self.site, self._evidence, self.site.peers.size
        released, self._has_passed = self._monitor.record.releases - self._releases, False
        self._releases += released
        for rank in map(site.names.index, released):
            for member in site.layout.team(rank):
                evidence.forget(member)
        self._probes += 1
        if self._probes % _TOLERANCE_LIFE == 0:
            self._tolerances.clear()
        with self._stopping_on_error(), torch.inference_mode(False), torch.enable_grad():
            if self._why_stopped:
                raise Impossible(self._why_stopped)
            model = self.model()._replace(has_compiled_caller=self._has_compiled_caller)
            if model.ddp is not None:  # It learns a static graph from the hooks' first calls.
                step = self._steps.begun
                awaits = self._last.step == step or (model.ddp.static_graph and step == 0)
                model = model._replace(awaits_backward=awaits)
            is_sound = self._inspect(number)
            examination = Examination(
                site, model, work, evidence.confirmed, max_bytes, self._interrupts
            )
            findings, gradients = self._run_batches(examination, sources)
            # The record knows whether a confirmed device's gradient is excluded.
            faulty = {x.job_rank for x in self._monitor.record.verdicts() if x.outcome == "device"}
            others = (x for k, x in findings.items() if self._ranks.job_ranks[k] not in faulty)
            self._has_passed = is_sound and all(each.outcome == "healthy" for each in others)
            return findings, gradients
        stopped = Diagnosis("inconclusive", self._why_stopped, is_quiet=True)
        return dict.fromkeys(range(size), stopped) | evidence.confirmed, {}

    def _inspect(self, step: int) -> bool:
        """Runs the monitor's inspections. Returns whether they have passed on all ranks."""
        monitor, peers = self._monitor, self.site.peers
        monitor.checks.note_check(peers.gather_json(monitor.moment(step))[0])
        inspections = monitor.together()
        texts = peers.gather_json(inspections.report(step))
        gathered = dict(zip(self.site.names, texts, strict=True))
        reports = {rank: gathered[each] for rank, each in enumerate(monitor.ranks.job_ranks)}
        has_passed = inspections.judge(step, inspections.merge(reports))
        monitor.repair(step, has_met=True)
        return peers.agree(int(has_passed)) and has_passed

    def _run_batches(
        self, examination: Examination, sources: Sequence[int]
    ) -> tuple[dict[int, Diagnosis], dict[int, torch.Tensor]]:
        results, wrong, source = list[Result](), dict[int, Diagnosis](), 0
        for turn in range(_MAX_BATCHES):
            source = sources[turn] if turn < len(sources) else source + self.site.layout.computing
            self._batches += 1
            seed = zlib.crc32(f"probe {self._batches}".encode())
            source %= self.site.peers.size
            result = examination.run(source, seed, self._tolerances, self._batches == 1)
            results.append(result)
            errors = {r: e for r, e in result.errors.items() if r not in self._evidence.confirmed}
            wrong |= self._evidence.add(result.findings, errors)
            telling = [each for each in results if EMPTY not in each.findings.values()]
            is_open = errors.keys() - self._evidence.confirmed.keys()
            if turn + 1 >= (len(sources) if telling else _SOME_BATCHES) and not is_open:
                break
        findings = (telling or results)[0].findings
        return findings | wrong | self._evidence.confirmed, results[0].gradients

    @contextmanager
    def _stopping_on_error(self) -> Iterator[None]:
        """No failure of a probe ends the training. If a rank is lost, the next step names it."""
        try:
            yield
        except Impossible as error:
            self._stop(str(error), False)
        except BaseException as error:  # Only this rank may know of it.
            self.site.peers.close("a probe was interrupted")
            self._stop(f"one ended with {type(error).__name__}: {error_line(error)}", True)
            if is_interrupt(error):
                raise

    def _stop(self, reason: str, is_local: bool) -> None:
        if not self._why_stopped:
            step, values = self._job.next_step(), {"reason": reason}
            self._monitor.reporter.tell(Notice("probes-ended", step, values, is_local=is_local))
        self._why_stopped, self._last.call = reason, None

    def publish(
        self, step: int, findings: Mapping[int, Diagnosis], subjects: Collection[int]
    ) -> list[Verdict]:
        """Records and returns the verdicts on `subjects`, and those on others that are news."""
        verdicts = self._monitor.verdicts.publish(step, findings, subjects, self._ranks)
        devices = Passed(step) if self._has_passed else _C.evidence_of(step, findings)
        self._monitor.take(DEVICES, [CheckEnded(step, devices)])
        if not verdicts and self._ranks.speaks():
            healthy = sum(finding.outcome == "healthy" for finding in findings.values())
            say("probe-summary", step, healthy=healthy, count=len(findings))
        return verdicts


def _forward(call: Call, model: Model, /, *args: Any, **kwargs: Any) -> object:
    module = call.module()
    assert module is not None
    if call.forward is not None:  # The saved state undoes this.
        vars(module)["forward"] = call.forward
    if model.ddp is not None:
        args, kwargs = torch_ddp.move_inputs(model.ddp, *args, **kwargs)
    return module(*args, **kwargs)


def _detached_pass(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Pass:
    return Pass(_detached(args), _detached(kwargs))


def _detached(value: Any) -> Any:
    """Copies built-in containers, which the model may change, and keeps no graph alive."""
    if isinstance(value, torch.Tensor):
        if value.is_leaf or is_transformed(value):
            return value
        leaf = value.detach().requires_grad_()
        return leaf[...] if leaf.layout == torch.strided and not leaf.is_nested else leaf
    if type(value) is dict:
        return {key: _detached(item) for key, item in value.items()}
    return type(value)(map(_detached, value)) if type(value) in (list, tuple) else value
