# SPDX-License-Identifier: MIT
"""The source that finds NaN and infinity in the model, and values that have become absurd."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from enum import IntEnum
from typing import Any, NamedTuple

import torch

from byzccl import _C
from byzccl._health.checksums import in_memory_order, values_of
from byzccl._health.findings import Damaged, Failed, Finding, NotCovered, Notice, Passed
from byzccl._health.interrupts import tolerating_errors
from byzccl._health.monitor import Inspection, Monitor
from byzccl._torch import pytree
from byzccl._torch.autograd import version_of
from byzccl._torch.modules import saved_tensors
from byzccl._torch.optim import is_zero_redundancy
from byzccl._torch.tensors import local_part, without_torch_function

_JUMP = 2.0**20
"""A tensor is damaged if its largest value grows by this factor, and exceeds the next limits."""
_LARGEST_WEIGHT, _LARGEST_STATE = 2.0**40, 2.0**60
"""A flip of the top exponent bit multiplies an ordinary value by 2^128. State may hold squares."""
_REPAIR_STEPS = 8
"""A replica is repaired within so many steps after the result of a check has arrived."""
_FIRST_UPDATE_STEPS = 256
"""ZeRO-3's parameters are empty, so nothing can be read until its optimizer has stepped. A job may
accumulate so many gradients before that."""
_PIECE = 2**23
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
        leaves = [value] if isinstance(value, torch.Tensor) else pytree.tree_leaves(value)
        for k, leaf in enumerate(filter(torch.is_tensor, leaves)):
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


def _finite_extremes(values: torch.Tensor) -> tuple[float, float]:
    """It works in pieces, because the device may be full."""
    ends = [x.nan_to_num(0, 0, 0).aminmax() for x in values.reshape(-1).split(_PIECE)]
    return min(low.item() for low, _ in ends), max(high.item() for _, high in ends)


def _may_be_constant(saved: _Saved, values: torch.Tensor, limit: float) -> bool:
    """A program fills masks and bounds with one huge number, which no flipped bit does."""
    low, high = _finite_extremes(values)
    if high > limit and saved.parameter is None:
        return False
    value, pieces = high if high > limit else low, values.reshape(-1).split(_PIECE)
    is_repeated = sum(int((each == value).count_nonzero()) for each in pieces) > 1
    return is_repeated or abs(value) == torch.finfo(values.dtype).max


def _is_lone_spike(values: torch.Tensor, size: float, limit: float) -> bool:
    """A damaged checkpoint has no earlier size to compare with, but one arbitrary huge value."""
    rounding = torch.finfo(values.dtype).eps
    pieces = values.reshape(-1).split(_PIECE)
    count = sum(int((each.nan_to_num(0, 0, 0).abs() > limit).count_nonzero()) for each in pieces)
    is_round = math.isclose(size, 10.0 ** round(math.log10(size)), rel_tol=rounding)
    return count == 1 and not is_round and size < torch.finfo(values.dtype).max


class _Place(IntEnum):
    """Where damage is, in the order of its gravity."""

    MASK = 0
    """There is only -inf, which the program may have written."""
    BUFFER = 1
    """DDP's next broadcast may overwrite it."""
    TRAINED = 2
    """A repair of the replica would overwrite it."""
    UNCOMPARED = 3
    """No replica has it, or none is compared, as with ZeRO's state and frozen parameters."""


def _place_of(monitor: Monitor, saved: _Saved, now: _Counts) -> _Place:
    if now.below == sum(now) > saved.is_trained:
        return _Place.MASK
    if saved.parameter is not None and any(map(is_zero_redundancy, monitor.optimizers.all())):
        return _Place.UNCOMPARED
    if saved.is_trained:
        return _Place.TRAINED
    return _Place.UNCOMPARED if isinstance(saved.tensor, torch.nn.Parameter) else _Place.BUFFER


class Damage(NamedTuple):
    """What one rank has found in its tensors."""

    tensors: str
    place: int
    size: float = 0
    """The largest value of the first tensor, if that is finite and has jumped."""

    def is_grave(self) -> bool:
        return self.place >= _Place.TRAINED

    def notice(self, step: int, who: str, case: str = "lasting") -> Notice:
        values = {"who": who, "tensors": self.tensors, "size": self.size, "case": case}
        code = "parameter-jumped" if self.size else "non-finite-model"
        return Notice(code, step, values, {"failed": True})


class _Size(NamedTuple):
    largest: float
    version: int
    """That of a frozen parameter, which shows whether the program has written to it."""


_Key = tuple[int, str, torch.Size]


class FiniteValues(Inspection):
    """A shard has no replica, and replicas that are all NaN are equal, so only this finds them."""

    name = "finite values"

    def __init__(self) -> None:
        self._allowed: dict[_Key, _Counts] = {}
        self._at_first: dict[_Key, int] = {}
        """The values that were not finite when a tensor was first seen."""
        self._sizes: dict[_Key, _Size] = {}
        self._since: dict[int, int] = {}
        """By rank: the first of the checks in a row that have found damage there."""
        self._first_check: int | None = None

    def search(self, monitor: Monitor) -> tuple[Damage | None, list[str], bool]:
        """Returns the damage, what is not covered, and whether any tensor was read."""
        gaps = [] if monitor.modules() else ["NaN in tensors that no optimizer holds"]
        dense: list[tuple[_Saved, torch.Tensor]] = []
        for saved in _saved_by(monitor):
            if (values := values_of(saved.tensor)) is not None and values.is_complex():
                values = torch.view_as_real(values.resolve_conj())
            if values is not None and values.dtype in _FLOATS:
                dense += [(saved, in_memory_order(values))] * (values.numel() > 0)
            elif _is_unreadable(saved.tensor):
                gaps.append("NaN in sparse, 8-bit or subclassed tensors")
        bad, allowed, sizes = list[Damage](), {}, _C.largest_magnitudes([x for _, x in dense])
        for (saved, values), size in zip(dense, sizes, strict=True):
            if saved.parameter is not None and size <= _LARGEST_STATE:  # Most tensors end here.
                self._sizes[saved.parameter.root, saved.name, values.shape] = _Size(size, 0)
                continue
            now = _Counts() if math.isfinite(size) else _Counts(*_C.count_non_finite([values])[0])
            owner = saved.parameter or saved
            key = owner.root, owner.name, owner.tensor.shape
            if saved.parameter is None:
                allowed[key] = limit = self._allowed.get(key) or _allowance(saved, now)
                if min(limit.nan + limit.above, now.nan + now.above):
                    gaps.append("values that were NaN or +inf from the start")
                if saved.is_trained and min(limit.below, now.below):
                    gaps.append("weights that were -inf from the start")
            # The recipe clears the padding of gradients, so that of weights stays as it began.
            is_fixed = monitor.settings.enforces and saved is owner
            has_grown = is_fixed and sum(now) > self._at_first.setdefault(key, sum(now))
            if _may_be_padding(owner, now) and not has_grown:
                gaps.append("a few non-finite values in master weights, which may be padding")
            elif _may_be_bound(saved, now):
                gaps.append("single numbers that are infinite, which may be bounds")
            elif _exceeds(saved, now, allowed.get(key, _Counts())):
                bad.append(Damage(saved.name, _place_of(monitor, saved, now)))
            elif owner is not saved and _may_be_padding(owner, _Counts(1)):
                gaps += ["huge values in the state of master weights"] * (size > _LARGEST_STATE)
            elif saved.is_trained or isinstance(saved.tensor, torch.nn.Parameter):
                size = max(map(abs, _finite_extremes(values))) if any(now) else size
                if self._has_jumped(saved, values, size, gaps):
                    bad.append(Damage(saved.name, _place_of(monitor, saved, _Counts()), size))
        self._allowed = allowed
        worst = max(bad, key=lambda each: each.place, default=None)
        if worst is not None and len(bad) > 1:
            worst = worst._replace(tensors=f"{worst.tensors} and {len(bad) - 1} more tensors")
        return worst, sorted(set(gaps)), bool(dense)

    def _has_jumped(
        self, saved: _Saved, values: torch.Tensor, size: float, gaps: list[str]
    ) -> bool:
        """Remembers `size` unless it is damage, and adds to `gaps` if it accepts a huge one."""
        owner, is_state = saved.parameter or saved, saved.parameter is not None
        key = owner.root, saved.name, values.shape
        now = _Size(size, 0 if saved.is_trained else _version(saved.tensor))
        if size > (least := _LARGEST_STATE if is_state else _LARGEST_WEIGHT):
            # An optimizer creates its state after the first check. One number may be a bound.
            is_odd = is_state or (saved.is_trained and _is_lone_spike(values, size, least))
            before = self._sizes.get(key, _Size(0, 0) if is_odd and values.numel() > 1 else now)
            limit = max(least, _JUMP * before.largest)
            is_unexplained = size > limit and before.version == now.version
            if is_unexplained and not _may_be_constant(saved, values, limit):
                return True
            gaps.append("huge values that the program may have set, as in masks")
        self._sizes[key] = now
        return False

    def report(self, monitor: Monitor, step: int) -> tuple[Damage | None, list[str], bool]:
        return self.search(monitor)

    def merge(self, monitor: Monitor, reports: Mapping[int, Any]) -> Any:
        found = {rank: Damage(*damage) for rank, (damage, _, _) in reports.items() if damage}
        ranks = sorted(found, key=lambda rank: -found[rank].place)
        gaps = sorted({gap for _, several, _ in reports.values() for gap in several})
        return ranks, found[ranks[0]] if ranks else None, gaps, any(x[2] for x in reports.values())

    def judge(self, monitor: Monitor, step: int, merged: Any) -> Iterator[Finding]:
        ranks, worst, gaps, has_read = merged
        yield from map(NotCovered, gaps)
        is_new, self._since = not self._since, {k: self._since.get(k, step) for k in ranks}
        if self._first_check is None:
            self._first_check = step
        if not has_read:
            is_early = monitor.modules() and step < self._first_check + _FIRST_UPDATE_STEPS
            notice = None if is_early else Notice("nothing-inspected", step)
            yield NotCovered(notice=notice, blocks=True)
        elif not ranks:
            yield Passed(step)
        else:
            damage, who = Damage(*worst), monitor.ranks.name(ranks)
            case, patience = _prospect(monitor, damage, ranks)
            if step - min(self._since.values()) >= patience:
                yield Damaged(step, damage.notice(step, who))
            else:
                yield Failed(step, damage.notice(step, who, case) if is_new else None)

    def resume(self, counters: Mapping[str, int]) -> None:
        self._since, self._first_check = {}, None

    def after_load(self) -> None:
        """The checkpoint may bring masks of its own."""
        self._allowed, self._at_first, self._sizes = {}, {}, {}


def _prospect(monitor: Monitor, damage: Damage, ranks: list[int]) -> tuple[str, float]:
    """Returns the `case` of the message, and the steps within which the damage may still go."""
    size, width = len(monitor.ranks.machines), monitor.ranks.per_row
    if damage.place == _Place.MASK:
        return "mask", math.inf
    if damage.place == _Place.BUFFER and len(ranks) < size:
        return "buffer", 1
    is_minority = 2 * len({rank // width for rank in ranks}) < size // width
    if damage.place == _Place.TRAINED and is_minority and monitor.repairs():
        # Damaged state shows in its parameter, and so gets a repair, by the next check.
        return "replica", monitor.settings.verify_every + monitor.longest_delay + _REPAIR_STEPS
    return "lasting", 0


def _version(tensor: torch.Tensor) -> int:
    with without_torch_function():
        return 0 if tensor.is_inference() else version_of(tensor)


def _is_unreadable(tensor: torch.Tensor) -> bool:
    """An empty shard and a lazy parameter have nothing to read."""
    with tolerating_errors():  # A subclass may lack even these.
        if torch.nn.parameter.is_lazy(tensor) or tensor.is_meta:
            return False
        return tensor.is_floating_point() and local_part(tensor).numel() > 0
    return True
