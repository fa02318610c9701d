# SPDX-License-Identifier: MIT
"""Starts the probe of a robustified model, which is imported only once a program asks for it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from byzccl import _C
from byzccl._base.arguments import count_of, type_name
from byzccl._base.verdict import Verdict
from byzccl._collectives import capture
from byzccl._collectives.communicator import Communicator
from byzccl._messages import say
from byzccl._monitor.job import Job, Reductions
from byzccl._monitor.last_pass import LastPass, is_of_training
from byzccl._monitor.model import WeakModel
from byzccl._monitor.watch.rank_watch import Watch
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.compiler import outside_compiler
from byzccl.errors import InvalidArgument
from byzccl.options import LEAST_MAJORITY

if TYPE_CHECKING:
    from byzccl._monitor.probe.prober import Prober

NEEDS = (
    "needs a model under DDP, or under FSDP2 with all parameters sharded over the same ranks: "
    "elsewhere, an extra pass would disturb the framework's own reductions. verify_every and "
    "byzccl.verify() check the devices without one"
)


class Schedule(NamedTuple):
    """The same on all ranks."""

    every: int
    has_recipe: bool
    """Whether `against` warns of too few ranks."""


def schedule_of(arguments: Mapping[str, Any]) -> Schedule:
    """Returns the schedule among the `arguments` of robustify. Raises InvalidArgument."""
    every = arguments["probe_every"]
    if isinstance(every, bool):
        raise InvalidArgument(f"probe_every must be a number of steps, got {every}")
    every = count_of(every, "probe_every")
    _C.check_training(probes=every > 0, survives=bool(arguments.get("survive")))
    return Schedule(every, arguments["enforce"] and arguments["threat"] == "faults")


class Probes:
    """Until the first probe, it only remembers the last forward pass, and keeps no batch alive."""

    def __init__(
        self,
        communicator: Communicator,
        model: WeakModel,
        steps: Reductions,
        job: Job,
        schedule: Schedule,
        *,
        computing: int,
        holding: int,
    ) -> None:
        """`computing` and `holding` are as in the probe's Layout."""
        self._communicator, self._model, self._steps, self._job = communicator, model, steps, job
        self._layout = computing, holding
        self._last = LastPass()
        self._prober: Prober | None = None
        if schedule.every and communicator.size // computing >= LEAST_MAJORITY:
            self.prober().schedule(schedule.every)
        elif schedule.every and communicator.rank == 0 and not schedule.has_recipe:
            say("probes-need-replicas")

    def prober(self) -> Prober:
        """Raises InvalidArgument for an unsuited torch."""
        if self._prober is None:
            from byzccl._monitor.probe.prober import Prober
            from byzccl._monitor.probe.survey import Layout

            layout = Layout(*self._layout)
            self._prober = Prober(
                self._communicator, layout, self._model, self._steps, self._job, self._last
            )
        return self._prober

    def before_forward(
        self, watch: Watch, module: torch.nn.Module, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> None:
        if not is_of_training():
            return
        if self._prober is not None:
            self._prober.before_forward(watch, module, args, kwargs)
        elif not capture.is_capturing(device := self._communicator.device):
            self._last.note_weakly(self._steps.begun, module, args, kwargs, device)

    def expect_forward(self) -> None:
        """Called in each backward pass of a model whose forward passes may bypass its hooks."""
        if self._prober is not None:
            self._prober.expect_forward()

    @outside_compiler
    def probe(
        self, watch: Watch, loss: Callable[[Any], object] | None, batch: object
    ) -> tuple[Verdict, ...]:
        """Implements Robust.probe."""
        if loss is not None and not callable(loss):
            raise InvalidArgument(f"loss must be callable, got {type_name(loss)}")
        if loss is None and batch is not None:
            raise InvalidArgument("a batch needs a function: call probe(loss, batch)")
        if is_in_backward() or capture.is_capturing(self._communicator.device):
            raise InvalidArgument("probe() cannot run in a backward pass or a CUDA graph's capture")
        _C.check_training(probes=True, survives=self._communicator.survives)
        _C.check_training(probes=True, has_subgroups=self._communicator._subgroups > 1)
        return self.prober().probe(watch, loss, batch)
