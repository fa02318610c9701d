# SPDX-License-Identifier: MIT
"""A robust average of parameters, for ranks that take several steps alone."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.model_averaging.averagers import ModelAverager
from torch.distributed.algorithms.model_averaging.utils import get_params_to_average

from byzccl import _C
from byzccl._base.arguments import integer_of
from byzccl._monitor import coverage
from byzccl._monitor.model import WeakModel
from byzccl._rules.rule import RuleLike
from byzccl._training import setting, unknown_rule
from byzccl.errors import InvalidArgument
from byzccl.integrations._buckets import connect, joined
from byzccl.integrations._parameters import center_rule, spoils_parameters
from byzccl.options import TrainingKeywords


class RobustModelAverager(ModelAverager):
    """torch's PeriodicModelAverager, with a robust aggregate in place of the mean.

        averager = RobustModelAverager(model, period=8)
        optimizer = PostLocalSGDOptimizer(optimizer, averager)

    Build it on every rank of `process_group`. Each rank is one vote, and the rule selects once over
    all parameters. It sees only how the ranks' parameters differ, not how large they are. clip,
    arc, cge and the uncentered clipped_mean therefore first find a center, with one more
    all-reduce.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        period: int,
        warmup_steps: int = 0,
        process_group: dist.ProcessGroup | None = None,
        *,
        rule: RuleLike | None = None,
        against: str | None = None,
        **options: Any,
    ) -> None:
        """`options` are those of byzccl.integrations.deepspeed.robustify.

        Raises InvalidArgument for a model without parameters, a period below 1, or a bad option.
        """
        super().__init__(process_group)
        self.period = integer_of(period, "period")
        self.warmup_steps = integer_of(warmup_steps, "warmup_steps")
        if self.period < 1 or self.warmup_steps < 0:
            raise InvalidArgument("period must be at least 1, and warmup_steps at least 0")
        parameters = list(model.parameters())
        if not parameters:
            raise InvalidArgument("the model has no parameters")
        unknown_rule.check_rule(rule, lambda: self.process_group)
        given = options | {"against": against}
        arguments = setting.arguments_of(
            rule, TrainingKeywords, given, "a model averager", "RobustModelAverager"
        )
        self._reducer = connect(self.process_group, parameters[0].device, arguments)
        self.robust = self._reducer.robust
        """Reports and counts, in which each average is one step."""
        self.robust._job.describe(WeakModel(model))
        coverage.guard(self, parameters)
        self.robust._begin_step()

    def average_parameters(self, params: Iterable[Any]) -> None:
        """Counts a step, and averages those parameters that have a gradient if that is due.

        `params` are parameters or an optimizer's param_groups. If the reduction fails, it raises
        its Error and leaves the parameters unchanged. If its result is wrong, each rank keeps
        its own parameters until the next average.
        """
        if self.step >= self.warmup_steps and (self.step - self.warmup_steps) % self.period == 0:
            self._average(get_params_to_average(params))
        self.step += 1

    def _average(self, parameters: list[torch.Tensor]) -> None:
        if not parameters:
            return
        with joined(parameters) as values:
            if not self._reduce(values):
                values.copy_(torch.cat([each.detach().flatten() for each in parameters]))
        self.robust._begin_step()

    def _reduce(self, values: torch.Tensor) -> bool:
        """Replaces `values` by their aggregate, and returns whether the model may get it."""
        communicator, center = self.robust.communicators[0], None
        if finder := center_rule(self.robust.rule, communicator.size // communicator._subgroups):
            ballot = _C.Ballot(lowers_f=communicator._subgroups > 1)
            ballot.checks_result = self.robust._step._checks_result and self.robust.enforce
            found = communicator._all_reduce(center := values.clone(), finder, None, ballot)
            found.wait()
            if spoils_parameters(found.report()):
                # This reduction takes the place of the average in the reports.
                self.robust._selections.select("parameters", lambda: found, lambda _: found)
                return False
            values -= center
        self._reducer.start("parameters", values)()
        # On a GPU, a failure would leave NaN without an error if the report were not read.
        report = self.robust.reports()["parameters"]
        if center is not None:
            values += center
        return not spoils_parameters(report)
