# SPDX-License-Identifier: MIT
"""The source that finds NaN and infinity in the model, and values that have become absurd."""

from __future__ import annotations

import math
import os
import weakref
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, NamedTuple

import torch

from byzccl import _C
from byzccl._health.checksums import in_memory_order, values_of
from byzccl._health.findings import Damaged, Failed, Finding, NotCovered, Notice, Passed
from byzccl._health.interrupts import tolerating_errors
from byzccl._health.monitor import Inspection, Monitor
from byzccl._health.shard_masks import JUMP, Extreme, parts_of_masks
from byzccl._health.weak_values import WeakValues
from byzccl._torch import pytree
from byzccl._torch.autograd import version_of
from byzccl._torch.modules import saved_tensors
from byzccl._torch.optim import is_zero_redundancy
from byzccl._torch.tensors import is_capturing, is_dtensor, local_part, without_torch_function

_LARGEST_WEIGHT, _LARGEST_STATE = 2.0**40, 2.0**60
"""Only a jump beyond these is damage. State may hold squares."""
_FLIPPED = 2.0**105, 2.0**127
"""A flip of the top exponent bit multiplies an ordinary value by 2^128, into this range."""
_REPAIR_STEPS = 8
"""A replica is repaired within so many steps after the result of a check has arrived."""
_FIRST_UPDATE_STEPS = 256
"""ZeRO-3's parameters are empty, so nothing can be read until its optimizer has stepped. A job may
accumulate so many gradients before that."""
_PIECE = 2**23
_FLOATS = torch.float16, torch.bfloat16, torch.float32, torch.float64
_HUGE_CONSTANTS = "huge values that the program may have set, as in masks"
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


def _is_round(size: float, dtype: torch.dtype) -> bool:
    return math.isclose(size, 10.0 ** round(math.log10(size)), rel_tol=torch.finfo(dtype).eps)


def _is_lone_spike(values: torch.Tensor, size: float, limit: float) -> bool:
    """A damaged checkpoint has no earlier size to compare with, but one arbitrary huge value."""
    pieces = values.reshape(-1).split(_PIECE)
    count = sum(int((each.nan_to_num(0, 0, 0).abs() > limit).count_nonzero()) for each in pieces)
    is_arbitrary = not _is_round(size, values.dtype) and size < torch.finfo(values.dtype).max
    return count == 1 and is_arbitrary


def _extreme_of(saved: _Saved, values: torch.Tensor, value: float) -> Extreme | None:
    """Returns None unless `values` are a part of the tensor."""
    tensor: Any = saved.tensor
    with without_torch_function():
        shape = tuple(tensor.shape)
    if values.numel() >= math.prod(shape):
        return None
    if not is_dtensor(tensor):
        return Extreme(saved.name, "", value)
    mesh = tensor.device_mesh
    places = zip(mesh.get_coordinate(), tensor.placements, strict=True)
    shard = [place for place, how in places if not how.is_replicate()]
    # The stages of a pipeline may use the same names.
    return Extreme(f"{saved.name} {shape} {int(mesh.mesh.min())}", str(shard), value)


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

    def is_ruin(self, is_on_lowest: bool) -> bool:
        """Returns whether it spoils a checkpoint, which has the buffers of the lowest rank."""
        return self.is_grave() or (self.place == _Place.BUFFER and is_on_lowest)

    def notice(self, step: int, who: str, case: str = "lasting") -> Notice:
        values = {"who": who, "tensors": self.tensors, "size": self.size, "case": case}
        code = "parameter-jumped" if self.size else "non-finite-model"
        return Notice(code, step, values, {"failed": True})


class _Size(NamedTuple):
    largest: float
    version: int
    """That of a frozen parameter, which shows whether the program has written to it."""


_Key = tuple[int, str, torch.Size]


class _Doubt(NamedTuple):
    """Damage in a shard, unless the other shards show that it is a part of a mask."""

    damage: Damage
    extreme: Extreme
    is_likely: bool = False
    """Whether the value looks like a flipped bit, and like no number that a program chooses."""


@dataclass
class _Search:
    """What one rank has found."""

    damages: list[Damage] = field(default_factory=list)
    doubts: list[_Doubt] = field(default_factory=list)
    extremes: list[Extreme] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)
    """What is not covered."""
    has_read: bool = False

    def report(self) -> dict[str, Any]:
        return {
            "worst": max(self.damages, key=_gravity, default=None), "count": len(self.damages),
            "doubts": [each[:2] for each in self.doubts], "extremes": self.extremes,
            "gaps": sorted(set(self.gaps)), "has_read": self.has_read,
        }  # fmt: skip

    def alone(self) -> Damage | None:
        """Returns the damage that needs no look at other shards."""
        damages = self.damages + [each.damage for each in self.doubts if each.is_likely]
        return _worst(damages, len(damages))


def _gravity(damage: Damage) -> int:
    return damage.place


def _worst(damages: list[Damage], count: int) -> Damage | None:
    """`count` tensors are damaged in all."""
    worst = max(damages, key=_gravity, default=None)
    if worst is not None and count > 1:
        return worst._replace(tensors=f"{worst.tensors} and {count - 1} more tensors")
    return worst


def _damage_in(report: Mapping[str, Any], masks: set[Extreme]) -> Damage | None:
    damages = []
    for fields, extreme in report["doubts"]:
        damage = Damage(*fields)
        if Extreme(*extreme) not in masks:
            damages.append(damage)
        elif not damage.size:
            damages.append(damage._replace(place=_Place.MASK))
    certain = [Damage(*report["worst"])] if report["worst"] else []
    return _worst(certain + damages, report["count"] + len(damages))


class _Weight(NamedTuple):
    """A trained parameter, without a reference that would keep it alive."""

    name: str
    shape: torch.Size
    values: WeakValues


class FiniteValues(Inspection):
    """A shard has no replica, and replicas that are all NaN are equal, so only this finds them."""

    name = "finite values"

    def __init__(self) -> None:
        self._allowed: dict[_Key, _Counts] = {}
        self._at_first: dict[_Key, int] = {}
        """The values that were not finite when a tensor was first seen."""
        self._sizes: dict[_Key, _Size] = {}
        self._doubted: dict[tuple[str, str, float], tuple[_Key, _Size]] = {}
        """The sizes that count once the other shards have explained these extremes."""
        self._since: dict[int, int] = {}
        """By rank: the first of the checks in a row that have found damage there."""
        self._first_check: int | None = None
        self._weights: dict[int, list[_Weight]] = {}
        """Those of the last search, by the id() of their model."""
        self._endings: dict[int, weakref.finalize[Any, Any]] = {}
        self._freed = _Search()
        """What the models that were freed since the last search have held at that moment."""

    def last_search(self, monitor: Monitor) -> Damage | None:
        """Like search(), but a program may have freed its model before the job closes."""
        living = set(map(id, monitor.modules()))
        for root in self._weights.keys() - living:  # The collector has not called back yet.
            self._read_freed(monitor, root)
        return self._freed.alone() or self.search(monitor)

    def _follow_models(self, monitor: Monitor, dense: list[tuple[_Saved, torch.Tensor]]) -> None:
        roots = {id(each): each for each in monitor.modules()}
        if not roots:
            return
        self._weights, self._freed = {root: [] for root in roots}, _Search()
        for saved, values in dense:
            if saved.is_trained and saved.parameter is None and saved.root in roots:
                weight = _Weight(saved.name, saved.tensor.shape, WeakValues(values))
                self._weights[saved.root].append(weight)
        self._endings = {root: x for root, x in self._endings.items() if x.alive}
        for root in roots.keys() - self._endings.keys():
            arguments = weakref.ref(self), weakref.ref(monitor), root, os.getpid()
            self._endings[root] = weakref.finalize(roots[root], self._model_ends, *arguments)
            self._endings[root].atexit = False

    @staticmethod
    def _model_ends(
        source: weakref.ref[FiniteValues], owner: weakref.ref[Monitor], root: int, process: int
    ) -> None:
        values, monitor = source(), owner()
        if values is not None and monitor is not None and os.getpid() == process:
            with tolerating_errors():
                if not is_capturing():
                    values._read_freed(monitor, root)

    def forget_models(self) -> None:
        """No last_search() follows, so nothing is read when a model is freed."""
        self._weights = {}

    def _read_freed(self, monitor: Monitor, root: int) -> None:
        dense = []
        for name, shape, weak in self._weights.pop(root, ()):
            if (values := weak()) is not None:
                parameter = torch.nn.Parameter(torch.empty(shape, device="meta"))
                dense.append((_Saved(name, parameter, True, root=root), values))
        if dense:
            self._read(monitor, dense, self._freed)

    def search(self, monitor: Monitor) -> Damage | None:
        """Returns the damage that this rank can tell without the others."""
        return self._search(monitor).alone()

    def _search(self, monitor: Monitor) -> _Search:
        gaps = [] if monitor.modules() else ["NaN in tensors that no optimizer holds"]
        dense: list[tuple[_Saved, torch.Tensor]] = []
        for saved in _saved_by(monitor):
            if (values := values_of(saved.tensor)) is not None and values.is_complex():
                values = torch.view_as_real(values.resolve_conj())
            if values is not None and values.dtype in _FLOATS:
                dense += [(saved, in_memory_order(values))] * (values.numel() > 0)
            elif _is_unreadable(saved.tensor):
                gaps.append("NaN in sparse, 8-bit or subclassed tensors")
        found = _Search(gaps=gaps, has_read=bool(dense))
        self._allowed = self._read(monitor, dense, found)
        self._follow_models(monitor, dense)
        return found

    def _read(
        self, monitor: Monitor, dense: list[tuple[_Saved, torch.Tensor]], found: _Search
    ) -> dict[_Key, _Counts]:
        """Adds to `found`, and returns the values that these tensors are allowed."""
        gaps, allowed, sizes = found.gaps, {}, _C.largest_magnitudes([x for _, x in dense])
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
            extreme = _extreme_of(saved, values, -math.inf) if now.below else None
            if extreme is not None:
                found.extremes.append(extreme)
            # The recipe clears the padding of gradients, so that of weights stays as it began.
            is_fixed = monitor.settings.enforces and saved is owner
            has_grown = is_fixed and sum(now) > self._at_first.setdefault(key, sum(now))
            if _may_be_padding(owner, now) and not has_grown:
                gaps.append("a few non-finite values in master weights, which may be padding")
            elif _may_be_bound(saved, now):
                gaps.append("single numbers that are infinite, which may be bounds")
            elif _exceeds(saved, now, allowed.get(key, _Counts())):
                damage = Damage(saved.name, _place_of(monitor, saved, now))
                if extreme is not None and now == _Counts(below=1):
                    found.doubts.append(_Doubt(damage, extreme))
                else:
                    found.damages.append(damage)
            elif owner is not saved and _may_be_padding(owner, _Counts(1)):
                gaps += ["huge values in the state of master weights"] * (size > _LARGEST_STATE)
            elif saved.is_trained or isinstance(saved.tensor, torch.nn.Parameter):
                size = max(map(abs, _finite_extremes(values))) if any(now) else size
                self._follow_size(monitor, saved, values, size, found)
        return allowed

    def _follow_size(
        self, monitor: Monitor, saved: _Saved, values: torch.Tensor, size: float, found: _Search
    ) -> None:
        """Remembers `size` unless it has jumped, and adds to `found` if it is huge."""
        owner, is_state = saved.parameter or saved, saved.parameter is not None
        key = owner.root, saved.name, values.shape
        now = _Size(size, 0 if saved.is_trained else _version(saved.tensor))
        if size <= (least := _LARGEST_STATE if is_state else _LARGEST_WEIGHT):
            self._sizes[key] = now
            return
        # An optimizer creates its state after the first check. One number may be a bound.
        is_odd = is_state or (saved.is_trained and _is_lone_spike(values, size, least))
        before = self._sizes.get(key, _Size(0, 0) if is_odd and values.numel() > 1 else now)
        limit = max(least, JUMP * before.largest)
        is_unexplained = size > limit and before.version == now.version
        low, high = _finite_extremes(values)
        extreme = _extreme_of(saved, values, high if high > limit or high > -low else low)
        if not is_unexplained or _may_be_constant(saved, values, limit):
            self._sizes[key] = now
            found.gaps.append(_HUGE_CONSTANTS)
            if extreme is not None:
                found.extremes.append(extreme._replace(is_accepted=True))
            return
        damage = Damage(saved.name, _place_of(monitor, saved, _Counts()), size)
        if extreme is None:
            found.damages.append(damage)
            return
        may_repeat, is_first = is_state or high <= limit, not is_state and key not in self._sizes
        extreme = extreme._replace(may_repeat=may_repeat, is_first=is_first)
        is_flipped = _FLIPPED[0] < size < _FLIPPED[1] and not _is_round(size, values.dtype)
        found.doubts.append(_Doubt(damage, extreme, is_flipped or not may_repeat))
        found.extremes.append(extreme)
        self._doubted[extreme[:3]] = key, now

    def report(self, monitor: Monitor, step: int) -> dict[str, Any]:
        return self._search(monitor).report()

    def merge(self, monitor: Monitor, reports: Mapping[int, Any]) -> Any:
        masks = parts_of_masks(Extreme(*x) for each in reports.values() for x in each["extremes"])
        found = {k: damage for k, each in reports.items() if (damage := _damage_in(each, masks))}
        ranks = sorted(found, key=lambda rank: -found[rank].place)
        gaps = {gap for each in reports.values() for gap in each["gaps"]}
        if huge := sorted(each[:3] for each in masks if math.isfinite(each.value)):
            gaps.add(_HUGE_CONSTANTS)
        has_read = any(each["has_read"] for each in reports.values())
        return ranks, found[ranks[0]] if ranks else None, sorted(gaps), has_read, huge

    def judge(self, monitor: Monitor, step: int, merged: Any) -> Iterator[Finding]:
        ranks, worst, gaps, has_read, masks = merged
        self._sizes.update(self._doubted.pop(x) for x in map(tuple, masks) if x in self._doubted)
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

    def ruin(self, monitor: Monitor, step: int, merged: Any) -> Iterator[Damaged]:
        """Judges a merge() after which no repair or broadcast can save the model."""
        ranks, worst, *_ = merged
        if ranks and (damage := Damage(*worst)).is_ruin(monitor.ranks.lowest() in ranks):
            yield Damaged(step, damage.notice(step, monitor.ranks.name(ranks)), source=self.name)

    def resume(self, counters: Mapping[str, int]) -> None:
        self._since, self._first_check = {}, None

    def after_load(self) -> None:
        """The checkpoint may bring masks of its own."""
        self._allowed, self._at_first, self._sizes, self._doubted = {}, {}, {}, {}
        self._weights, self._freed = {}, _Search()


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
        return "replica", monitor.settings.verify_every + monitor.core.longest_delay + _REPAIR_STEPS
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
