# SPDX-License-Identifier: MIT
"""The source that finds NaN and infinity in the model, and values that have become absurd.

It collects the tensors, which torch_ext/csrc/replicas/finite_values.hpp reads and judges.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from byzccl import _C
from byzccl._base.interrupts import is_interrupt, tolerating_errors
from byzccl._base.user_input import error_line
from byzccl._messages import say
from byzccl._monitor.findings import Finding
from byzccl._monitor.monitor import Inspection, Monitor
from byzccl._monitor.replicas.checksums import values_of
from byzccl._monitor.sources.model_copies import ModelCopies
from byzccl._monitor.weak_values import WeakValues
from byzccl._torch import pytree
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.modules import saved_tensors
from byzccl._torch.optim import is_zero_redundancy
from byzccl._torch.tensors import is_capturing, is_dtensor, local_part, without_torch_function

_FLOATS = {torch.float16, torch.bfloat16, torch.float32, torch.float64}


class _Saved(NamedTuple):
    """A tensor that a checkpoint would hold. The binding reads the fields by position."""

    name: str
    tensor: torch.Tensor
    is_trained: bool
    is_parameter: bool = False
    root: int = 0
    """The id() of its model, because the tensors of two models may have the same name."""
    state_of: int | None = None
    """The id() of the tensor for which an optimizer keeps it."""
    is_of_copy: bool = False


def _saved_by(
    monitor: Monitor, roots: list[torch.nn.Module], copies: list[torch.nn.Module]
) -> list[_Saved]:
    """Each parameter precedes its state."""
    found: dict[int, _Saved] = {}
    for root in roots:
        for name, each in saved_tensors(root):
            is_parameter = isinstance(each, torch.nn.Parameter)
            saved = _Saved(name, each, each.requires_grad, is_parameter, id(root))
            found.setdefault(id(each), saved)
    for name, optimizer, each in monitor.optimizers.parameters():
        if id(each) not in found:
            found[id(each)] = _Saved(name, each, True, isinstance(each, torch.nn.Parameter))
        owner = found[id(each)].name
        for where, leaf in _state_tensors(optimizer.state.get(each)):
            found.setdefault(id(leaf), _Saved(f"{where} of {owner}", leaf, True, state_of=id(each)))
    for optimizer in monitor.optimizers.all():
        shared = {key: x for key, x in optimizer.state.items() if not torch.is_tensor(key)}
        for where, leaf in _state_tensors(shared):
            is_parameter = isinstance(leaf, torch.nn.Parameter)
            found.setdefault(id(leaf), _Saved(where, leaf, False, is_parameter, id(optimizer)))
    for copy in copies:
        for name, each in copy.named_parameters():
            saved = _Saved(
                f"{name} of a copy of the model", each, False, True, id(copy), None, True
            )
            found.setdefault(id(each), saved)
    return list(found.values())


def _state_tensors(state: object) -> Iterator[tuple[str, torch.Tensor]]:
    for key, value in state.items() if isinstance(state, Mapping) else [(0, state)]:
        leaves = [value] if isinstance(value, torch.Tensor) else pytree.tree_leaves(value)
        for k, leaf in enumerate(filter(torch.is_tensor, leaves)):
            yield f"the optimizer's state[{key!r}]" + (f"[{k}]" if k else ""), leaf


def _floats_of(tensor: torch.Tensor) -> torch.Tensor | None:
    values = values_of(tensor)
    is_float = values is not None and (values.dtype in _FLOATS or values.is_complex())
    return values if is_float else None


def _is_unreadable(tensor: torch.Tensor) -> bool:
    """An empty shard and a lazy parameter have nothing to read."""
    with tolerating_errors():  # A subclass may lack even these.
        if torch.nn.parameter.is_lazy(tensor) or tensor.is_meta:
            return False
        return tensor.is_floating_point() and local_part(tensor).numel() > 0
    return True


def _shard_of(saved: _Saved) -> tuple[str, str]:
    """Returns a text that is equal on all parts of the tensor, and one that is on its replicas."""
    tensor: Any = saved.tensor
    if not is_dtensor(tensor):
        return saved.name, ""
    with without_torch_function():
        shape = tuple(tensor.shape)
    mesh = tensor.device_mesh
    places = zip(mesh.get_coordinate(), tensor.placements, strict=True)
    shard = [place for place, how in places if not how.is_replicate()]
    # The stages of a pipeline may use the same names.
    return f"{saved.name} {shape} {int(mesh.mesh.min())}", str(shard)


class _Weight(NamedTuple):
    """A trained parameter, without a reference that would keep it alive."""

    name: str
    shape: torch.Size
    values: WeakValues


class FiniteValues(Inspection):
    name = "finite values"
    is_in_model_check = True

    def __init__(self) -> None:
        self._core = _C.FiniteValues()
        self._copies = ModelCopies()
        self.was_copied = False
        """Whether the program has copied or pickled the model since the last check."""
        self._weights: dict[int, list[_Weight]] = {}
        """Those of the last search, by the id() of their model."""
        self._endings: dict[int, weakref.finalize[Any, Any]] = {}
        self._last_error: str | None = None
        """Why a reading for last_search() has failed."""

    def _model(self, monitor: Monitor, seeks_copies: bool) -> _C.SavedModel:
        roots = monitor.modules()
        self._copies.look(roots, seeks_copies)
        saved = _saved_by(monitor, roots, self._copies.all())
        values = [_floats_of(each.tensor) for each in saved]
        unread = (each.tensor for each, own in zip(saved, values, strict=True) if own is None)
        if roots:
            self._follow_models(monitor, roots, saved, values)
        return _C.SavedModel(
            saved,
            values,
            knows_modules=bool(roots),
            has_unreadable=any(map(_is_unreadable, unread)),
            shards_state=any(map(is_zero_redundancy, monitor.optimizers.all())),
            shard_of=lambda index: _shard_of(saved[index]),
        )

    def _follow_models(
        self,
        monitor: Monitor,
        modules: list[torch.nn.Module],
        saved: list[_Saved],
        values: list[torch.Tensor | None],
    ) -> None:
        roots = {id(each): each for each in modules}
        self._weights = {root: [] for root in roots}
        for each, own in zip(saved, values, strict=True):
            if each.is_trained and each.root in roots and own is not None:
                weight = _Weight(each.name, each.tensor.shape, WeakValues(own))
                self._weights[each.root].append(weight)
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
            with values._noting_errors():
                if not is_capturing():
                    values._read_freed(monitor, root)

    @contextmanager
    def _noting_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if is_interrupt(error):
                raise
            self._last_error = error_line(error)

    def forget_models(self) -> None:
        """No last_search() follows, so nothing is read when a model is freed."""
        self._weights = {}

    def _read_freed(self, monitor: Monitor, root: int) -> None:
        if weights := self._weights.pop(root, ()):
            saved = [
                _Saved(name, torch.empty(shape, device="meta"), True, True, root)
                for name, shape, _ in weights
            ]
            model = _C.SavedModel(saved, [each.values() for each in weights])
            self._core.read_freed(monitor.core, model)

    def search(self, monitor: Monitor, seeks_copies: bool = False) -> _C.Damage | None:
        """Returns the damage that this rank can tell without the others."""
        return self._core.search(monitor.core, self._model(monitor, seeks_copies))

    def search_if_possible(self, monitor: Monitor) -> _C.Damage | None:
        """The next check reports any error."""
        if not is_in_backward() and not is_capturing():
            with tolerating_errors():
                return self.search(monitor)
        return None

    def last_search(self, monitor: Monitor) -> _C.Damage | None:
        """Like search(), but a program may have freed its model before the job closes.

        No check follows that would report an error, so it logs a warning.
        """
        damage = None
        with self._noting_errors():
            living = set(map(id, monitor.modules()))
            for root in self._weights.keys() - living:  # The collector has not called back yet.
                self._read_freed(monitor, root)
            damage = self._core.damage_of_freed() or self.search(monitor)
        if self._last_error is not None:
            say("model-not-searched", error=self._last_error)
            self._last_error = None
        return damage

    def report(self, monitor: Monitor, step: int) -> Any:
        was_copied, self.was_copied = self.was_copied, False
        return self._core.report(monitor.core, self._model(monitor, was_copied))

    def merge(self, monitor: Monitor, reports: Mapping[int, Any]) -> Any:
        return self._core.merge(dict(reports))

    def judge(self, monitor: Monitor, step: int, merged: Any) -> list[Finding]:
        return self._core.judge(
            monitor.core, step, merged, monitor.repairs(), lambda: bool(monitor.modules())
        )

    def ruin(self, monitor: Monitor, step: int, merged: Any) -> list[Finding]:
        """Judges a merge() after which no repair or broadcast can save the model."""
        return self._core.ruin(monitor.core, step, merged)

    def resume(self) -> None:
        self._core.resume()

    def after_load(self) -> None:
        self._core.after_load()
        self._weights = {}
