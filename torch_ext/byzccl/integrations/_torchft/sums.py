# SPDX-License-Identifier: MIT
"""The two ways to compute robust sums among the replica groups of a quorum of torchft."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Literal, NamedTuple

import torch
from torch.distributed import PrefixStore, ProcessGroup, Work

from byzccl import _C
from byzccl._base.machine import this_machine, with_index
from byzccl._base.timeouts import in_milliseconds
from byzccl._collectives import launch_order
from byzccl._collectives.defective_collectives import add_defect
from byzccl._collectives.lifetime import close_at_exit
from byzccl._collectives.voters import Voters
from byzccl._rules.local import aggregate
from byzccl._rules.rule import core_rule
from byzccl._torch.c10d import AllgatherOptions
from byzccl.errors import InvalidArgument, TransportError
from byzccl.integrations._parameters import center_rule, measuring_rule, spoils_parameters
from byzccl.options import CommunicatorOptions, StepOptions

Explain = Callable[[bool], _C.Report]
"""Takes whether the watch measures distances in this step, and returns a selection's report."""

Content = Literal["gradients", "changes", "parameters"]
"""What the tensors of a sum are. DiLoCo sends changes, and LocalSGD sends parameters."""

Rules = Callable[[Content, int], str]
"""Returns the rule for such tensors among so many replica groups."""


def _join(tensors: Sequence[torch.Tensor], device: torch.device) -> torch.Tensor:
    """Returns one vector with all elements. That of a single tensor shares its memory if it can."""
    flat = [tensor.to(device).contiguous().view(-1) for tensor in tensors]
    return flat[0] if len(flat) == 1 else torch.cat(flat)


def _split(result: torch.Tensor, sums: Sequence[tuple[torch.Tensor, int]]) -> None:
    """Gives each tensor its part of `result`, times its factor."""
    parts = result.split([tensor.numel() for tensor, _ in sums])
    for (tensor, factor), part in zip(sums, parts, strict=True):
        if part.data_ptr() != tensor.data_ptr():
            tensor.copy_(part.view_as(tensor))
        if factor != 1:
            tensor.mul_(factor)


class Sums:
    """The sums that one replica group has in flight."""

    content: Content = "gradients"
    """It applies to all sums in flight."""
    options: CommunicatorOptions

    def connect(self, voters: Voters) -> None:
        """Joins a quorum. All its members must call this."""

    @abstractmethod
    def start(self, tensor: torch.Tensor, factor: int, votes: bool, ignored: Sequence[int]) -> None:
        """Starts to replace `tensor` by `factor` times the aggregate, without blocking.

        `ignored` comes from this group's watch, so it may differ between the groups.
        """

    def send(self) -> None:
        """Sends the tensors of an outer step, which start() may have held back."""

    def begin_step(self) -> None:
        """Marks the start of a training step."""

    @abstractmethod
    def finish(self) -> Iterator[Explain]:
        """Writes all results, and yields each selection over more than one number.

        In a single number, healthy groups are often outliers.
        """

    def abort(self, reason: str) -> None:
        """Makes the sums in flight fail. Any thread may call this at any time."""

    @abstractmethod
    def close(self) -> None:
        """Leaves the quorum, and drops the sums in flight."""


class _Ballots(NamedTuple):
    """The decisions that all groups derive from the flags of one all-gather."""

    voters: list[int]
    ignored: list[int]
    """The groups that most voters ignore."""
    device: torch.device


class _Gather(NamedTuple):
    """The all-gather of one tensor of d elements."""

    tensor: torch.Tensor
    rows: torch.Tensor
    """[n, d + 2 + n]. The values of each group are followed by flags: whether it votes, whether it
    begins a selection here, and whether it ignores each group."""
    work: Work
    factor: int

    def wait(self) -> tuple[bool, _Ballots]:
        """Returns whether any group begins a selection with this tensor, and the ballots."""
        self.work.wait()
        flags = self.rows[:, self.tensor.numel() :].cpu() == 1
        votes, begins, ignores = flags[:, 0], flags[:, 1], flags[:, 2:]
        ignored = 2 * ignores[votes].sum(0) > votes.sum()
        voters, others = (mask.nonzero().flatten().tolist() for mask in (votes, ignored))
        return bool(begins.any()), _Ballots(voters, others, self.rows.device)


class GatheredSums(Sums):
    """Gathers all tensors over torchft's process group, and applies the rule locally.

    torchft connects and aborts that group, and each selection stands alone.
    """

    def __init__(self, group: ProcessGroup, rules: Rules, options: CommunicatorOptions) -> None:
        self.options = options
        self._group = group
        self._rules = rules
        self._in_flight: list[_Gather] = []

    def start(self, tensor: torch.Tensor, factor: int, votes: bool, ignored: Sequence[int]) -> None:
        n = self._group.size()
        flags = [votes, not self._in_flight, *(row in ignored for row in range(n))]
        own = torch.cat([tensor.flatten(), tensor.new_tensor(flags)])
        rows = own.new_empty(n, len(own))
        work = self._group.allgather([list(rows)], [own], AllgatherOptions())
        self._in_flight.append(_Gather(tensor, rows, work, factor))

    def finish(self) -> Iterator[Explain]:
        """If one group waited between two sums, all groups select separately for them."""
        gathers, self._in_flight = self._in_flight, []
        batches: list[tuple[_Ballots, list[_Gather]]] = []
        for gather in gathers:
            begins, ballots = gather.wait()
            if begins or not batches or ballots != batches[-1][0]:
                batches.append((ballots, []))
            batches[-1][1].append(gather)
        for ballots, batch in batches:
            rule = self._rules(self.content, len(ballots.voters))
            stack = self._select(batch, ballots, rule)
            if stack.size(1) > 1:
                yield partial(_explain, stack, rule, ballots.voters)

    def close(self) -> None:
        self._in_flight = []

    def _select(self, gathers: list[_Gather], ballots: _Ballots, rule: str) -> torch.Tensor:
        """Writes the results, and returns the vectors that the rule saw."""
        stack = torch.cat([gather.rows[:, : gather.tensor.numel()] for gather in gathers], dim=1)
        for row in ballots.ignored:
            stack[row] = torch.nan  # The rule leaves out a broken vector.
        participating = [row in ballots.voters for row in range(len(stack))]
        center = None
        if self.content == "parameters" and (finder := center_rule(rule, len(ballots.voters))):
            center = aggregate(stack, finder, participating=participating)
            stack -= center
        result = aggregate(stack, rule, participating=participating)
        _split(
            result if center is None else result + center, [(g.tensor, g.factor) for g in gathers]
        )
        return stack


def _explain(stack: torch.Tensor, rule: str, voters: list[int], measures: bool) -> _C.Report:
    def report(text: str) -> _C.Report:
        return _C.explain(stack, core_rule(text), participating=voters).read()

    if not measures:
        return report(rule)
    return _C.with_distances(report(rule), report(measuring_rule(rule, len(voters))))


class _Bucket(NamedTuple):
    """One vector of an exchange."""

    values: torch.Tensor
    sums: list[tuple[torch.Tensor, int]]
    """The tensors that it stands for, each with its factor."""
    center: torch.Tensor | None


class SketchedSums(Sums):
    """Makes a communicator for each quorum. The sums in flight are the buckets of one exchange.

    The tensors of an outer step are one bucket, so that the rule decides once for all of them.
    """

    def __init__(
        self,
        rules: Rules,
        options: CommunicatorOptions,
        device: torch.device,
        step: StepOptions,
        widens: bool,
    ) -> None:
        self._rules = rules
        self.options = options
        self._device = with_index(device)
        self._step, self._widens = step, widens
        self._communicator: _C.Communicator | None = None
        self._budget = _C.StepBudget()
        """It restarts with each quorum, so it is equal in all groups."""
        self._exchange: _C.Exchange | None = None
        self._in_flight: list[_Bucket] = []
        self._held: list[tuple[torch.Tensor, int]] = []
        self._votes, self._is_ignored = True, False
        self._wrong_center: _C.Report | None = None
        if device.type == "cuda":
            launch_order.warn()
        close_at_exit(self)

    def connect(self, voters: Voters) -> None:
        keys, device = PrefixStore("communicator", voters.store), self._device
        assert self.options.timeout is not None
        milliseconds = in_milliseconds(self.options.timeout) // timedelta(milliseconds=1)
        n, machine = len(voters.machines), this_machine(device).text
        met, store = _C.meet(keys, voters.own, n, milliseconds, device, machine=machine)
        add_defect(wire := _C.Wire(), list(range(n)))
        self._communicator = _C.Communicator(met, store, self.options._core(), wire, device)
        self._budget = _C.StepBudget()

    def start(self, tensor: torch.Tensor, factor: int, votes: bool, ignored: Sequence[int]) -> None:
        if self._communicator is None:
            raise TransportError("this replica group is not connected to a quorum")
        self._votes, self._is_ignored = votes, self._communicator.rank in ignored
        self._held.append((tensor, factor))
        if self.content == "gradients":
            self.send()

    def send(self) -> None:
        sums, self._held = self._held, []
        if not sums or self._communicator is None:
            return
        values, n = _join([tensor for tensor, _ in sums], self._device), self._communicator.size
        if self.content == "parameters" and len(sums) == 1:
            values = values.clone()  # A wrong result must not reach the parameter.
        # A ballot's `ignored` must be the same in all groups, which their watches do not ensure.
        # An ignored group sends a broken vector instead, which the rule leaves out.
        if self._is_ignored:
            values.fill_(torch.nan)
        rule, center = self._rules(self.content, n), None
        try:
            if self.content == "parameters" and (finder := center_rule(rule, n)):
                self._exchange = self._begin(finder)
                self._exchange.add(center := values.clone())
                exchange, self._exchange = self._exchange, None
                (found := exchange.finish()).wait()
                if spoils_parameters(report := found.report()):
                    self._wrong_center = report
                values -= center
            if self._exchange is None:
                self._exchange = self._begin(rule)
            self._exchange.add(values)
        except InvalidArgument:
            self._exchange, self._in_flight = None, []
            raise
        self._in_flight.append(_Bucket(values, sums, center))

    def _begin(self, rule: str) -> _C.Exchange:
        assert self._communicator is not None
        # Fragments differ in scale, so none is judged by the history of the others.
        budget = self._budget if self.content == "gradients" else _C.StepBudget()
        step = replace(self._step, participating=self._votes)
        ballot = step._ballot(finds_zeros=True, budget=budget, widens=self._widens)
        return self._communicator.begin(core_rule(rule), ballot)

    def begin_step(self) -> None:
        self._budget.begin_step()

    def finish(self) -> Iterator[Explain]:
        self.send()
        if self._exchange is None:
            return
        buckets, self._in_flight = self._in_flight, []
        wrong_center, self._wrong_center = self._wrong_center, None
        try:
            pending = self._exchange.finish()
            pending.wait()
            report = pending.report()  # An error on a GPU must be known before the commit.
        finally:
            self._exchange = None
        report = wrong_center or report
        for values, sums, center in buckets:
            if self.content == "parameters" and spoils_parameters(report):
                for tensor, factor in sums:  # Each group keeps its own until the next average.
                    tensor.mul_(factor)
            else:
                _split(values if center is None else values.add_(center), sums)
        if report.d > 1 or report.check.wrong:
            yield lambda measures: report

    def abort(self, reason: str) -> None:
        communicator = self._communicator
        if communicator is not None and self._exchange is not None:
            communicator.abort(reason)

    def close(self) -> None:
        self._exchange, self._communicator, self._in_flight, self._held = None, None, [], []
        self._wrong_center = None
