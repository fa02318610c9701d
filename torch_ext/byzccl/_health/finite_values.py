# SPDX-License-Identifier: MIT
"""The source that finds NaN and infinity in the model, and long runs of non-finite gradients."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch

from byzccl import _C
from byzccl._health.checksums import in_memory_order, values_of
from byzccl._health.findings import Failed, Finding, NotCovered, Notice, Passed
from byzccl._health.interrupts import tolerating_errors
from byzccl._health.monitor import Inspection, Monitor, Step
from byzccl._torch import pytree
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.modules import saved_tensors
from byzccl._torch.tensors import is_capturing, local_part

LONG_RUN, LONG_START = 25, 100
"""A GradScaler skips fewer updates in a row: after its first success, and before it."""
_ASSUMED_PASSES = 10
"""The reductions of one update, until an update has shown their number."""
_FLOATS = torch.float16, torch.bfloat16, torch.float32, torch.float64
_STATISTICS = "running_mean", "running_var"


class _Counts(NamedTuple):
    nan: int = 0
    above: int = 0
    """The elements that are +inf."""
    below: int = 0


class _Saved(NamedTuple):
    """A tensor that a checkpoint would hold."""

    name: str
    tensor: torch.Tensor
    is_trained: bool
    parameter: _Saved | None = None
    """The one for which an optimizer keeps it."""
    root: int = 0
    """The id() of its model, because the tensors of two models may have the same name."""


def _saved_by(monitor: Monitor) -> list[_Saved]:
    """Each parameter precedes its state."""
    found: dict[int, _Saved] = {}
    for root in monitor.modules():
        for name, each in saved_tensors(root):
            found.setdefault(id(each), _Saved(name, each, each.requires_grad, root=id(root)))
    for name, optimizer, each in monitor.optimizers.parameters():
        owner = found.setdefault(id(each), _Saved(name, each, True))
        for where, leaf in _state_tensors(optimizer.state.get(each)):
            found.setdefault(id(leaf), _Saved(f"{where} of {owner.name}", leaf, True, owner))
    for optimizer in monitor.optimizers.all():
        shared = {key: x for key, x in optimizer.state.items() if not torch.is_tensor(key)}
        for where, leaf in _state_tensors(shared):
            found.setdefault(id(leaf), _Saved(where, leaf, False, root=id(optimizer)))
    return list(found.values())


def _state_tensors(state: object) -> Iterator[tuple[str, torch.Tensor]]:
    for key, value in state.items() if isinstance(state, Mapping) else [(0, state)]:
        for k, leaf in enumerate(filter(torch.is_tensor, pytree.tree_leaves(value))):
            yield f"the optimizer's state[{key!r}]" + f"[{k}]" * (k > 0), leaf


def _allowance(saved: _Saved, first: _Counts) -> _Counts:
    """Returns which of the values that a tensor has when it is first seen may be intended."""
    if saved.name.endswith(_STATISTICS):
        return _Counts()
    return first._replace(nan=0) if saved.is_trained else first


def _may_be_padding(owner: _Saved, now: _Counts) -> bool:
    """ZeRO-3 pads gradients with uninitialized memory, which reaches its flat master weights."""
    is_copy = owner.is_trained and not isinstance(owner.tensor, torch.nn.Parameter)
    return is_copy and owner.tensor.dim() == 1 and 0 < 100 * sum(now) < owner.tensor.numel()


def _may_be_bound(saved: _Saved, now: _Counts) -> bool:
    """A program may reset a number such as its best loss to infinity at any time."""
    is_number = not saved.is_trained and saved.tensor.numel() == 1
    return is_number and now.above + now.below > 0 and not saved.name.endswith(_STATISTICS)


def _exceeds(saved: _Saved, now: _Counts, allowed: _Counts) -> bool:
    if saved.parameter is not None:  # A single number may be a bound, such as the best loss.
        is_bound = saved.tensor.numel() == 1 < saved.parameter.tensor.numel()
        return (now.nan if is_bound else sum(now)) > sum(allowed)
    may_grow = not saved.is_trained and allowed.above + allowed.below > 0  # as a mask does
    return now.nan > allowed.nan or (sum(now) > sum(allowed) and not may_grow)


class FiniteValues(Inspection):
    """Replicas that are all NaN are equal, and their operators repeat, so only this finds them."""

    name = "finite values"

    def __init__(self) -> None:
        self._allowed: dict[tuple[int, str, torch.Size], _Counts] = {}
        self._has_warned = False
        self._run, self._long_run = 0, 0
        """The steps in a row with a non-finite gradient, and the number that gets a warning."""
        self._had_finite_step = False
        self._look_at: int | None = None

    def report(self, monitor: Monitor, step: int) -> tuple[str, list[str]]:
        """Returns what is not finite, or "", and what is not covered."""
        gaps = [] if monitor.modules() else ["NaN in tensors that no optimizer holds"]
        dense: list[tuple[_Saved, torch.Tensor]] = []
        for saved in _saved_by(monitor):
            if (values := values_of(saved.tensor)) is not None and values.is_complex():
                values = torch.view_as_real(values.resolve_conj())
            if values is not None and values.dtype in _FLOATS:
                dense += [(saved, in_memory_order(values))] * (values.numel() > 0)
            elif _is_unreadable(saved.tensor):
                gaps.append("NaN in sparse, 8-bit or subclassed tensors")
        bad, allowed = [], {}
        counts = map(_Counts._make, _C.count_non_finite([x for _, x in dense]))
        for (saved, _), now in zip(dense, counts, strict=True):
            owner = saved.parameter or saved
            key = owner.root, owner.name, owner.tensor.shape
            if saved.parameter is None:
                allowed[key] = limit = self._allowed.get(key) or _allowance(saved, now)
                if min(limit.nan + limit.above, now.nan + now.above):
                    gaps.append("values that were NaN or +inf from the start")
                if saved.is_trained and min(limit.below, now.below):
                    gaps.append("weights that were -inf from the start")
            if _may_be_padding(owner, now):
                gaps.append("a few non-finite values in master weights, which may be padding")
            elif _may_be_bound(saved, now):
                gaps.append("single numbers that are infinite, which may be bounds")
            elif _exceeds(saved, now, allowed.get(key, _Counts())):
                bad.append(saved.name)
        self._allowed = allowed
        more = f" and {len(bad) - 1} more tensors" * (len(bad) > 1)
        return "".join(bad[:1]) + more, sorted(set(gaps))

    def merge(self, monitor: Monitor, reports: Mapping[int, Any]) -> tuple[str, str, list[str]]:
        ranks = [rank for rank, (bad, _) in reports.items() if bad]
        gaps = sorted({gap for _, several in reports.values() for gap in several})
        return monitor.ranks.name(ranks), reports[ranks[0]][0] if ranks else "", gaps

    def judge(self, monitor: Monitor, step: int, merged: Any) -> Iterator[Finding]:
        who, bad, gaps = merged
        yield from map(NotCovered, gaps)
        notice = None if self._has_warned else _notice(step, who, bad)
        self._has_warned = bool(bad)
        yield Failed(step, notice) if bad else Passed(step)

    def after_step(self, monitor: Monitor, step: Step) -> Iterator[Finding]:
        if not any(each.report.failed for each in step.reductions):
            self._run, self._had_finite_step = 0, True
            return
        if not self._run:
            passes = monitor.optimizers.reductions_per_update() or _ASSUMED_PASSES
            self._long_run = passes * (LONG_RUN if self._had_finite_step else LONG_START)
        self._run += 1
        if self._run > 1 and self._run.bit_count() == 1:
            self._look_at = step.number
        if self._run == self._long_run:
            self._long_run *= 10
            yield Notice("non-finite-steps", step.number, {"count": self._run})

    def before_step(self, monitor: Monitor) -> Iterator[Finding]:
        """One rank looks at its model without waiting for a check, which alone tells the others."""
        if self._look_at is None or is_in_backward() or is_capturing() or _C.is_observed():
            return
        step, self._look_at, bad = self._look_at, None, ""
        if monitor.ranks.speaks() and not self._has_warned:
            with tolerating_errors():
                bad, _ = self.report(monitor, step)
        if bad:
            self._has_warned = True
            yield _notice(step, monitor.ranks.name([monitor.ranks.own]), bad)

    def resume(self, counters: Mapping[str, int]) -> None:
        self._has_warned, self._run = False, 0

    def after_load(self) -> None:
        self._allowed = {}  # The checkpoint may bring masks of its own.


def _is_unreadable(tensor: torch.Tensor) -> bool:
    """An empty shard and a lazy parameter have nothing to read."""
    if torch.nn.parameter.is_lazy(tensor) or tensor.is_meta:
        return False
    return tensor.is_floating_point() and local_part(tensor).numel() > 0


def _notice(step: int, who: str, tensors: str) -> Notice:
    return Notice("non-finite-model", step, {"who": who, "tensors": tensors}, {"failed": True})
