# SPDX-License-Identifier: MIT
"""Finds gradients that no rule guards: of parameters outside a reducer, and of bypassed steps."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

import torch
import torch.distributed as dist
from torch.utils.hooks import RemovableHandle
from torch.utils.weak import WeakIdKeyDictionary

from byzccl._base.arguments import to_local
from byzccl._collectives import capture
from byzccl._messages import say
from byzccl._monitor.optimizers import Listener, listen, parameters_of
from byzccl._torch.autograd import version_of
from byzccl._torch.modules import trainable_ids

_STEPPED_VERSION = "_byzccl_stepped_version"
"""The attribute of a gradient that holds its version counter after the last optimizer step."""


@dataclass(eq=False)
class _Guarded:
    """The parameters of one reducer."""

    ids: set[int]
    stepped_ids: set[int]
    """These include the copies that an optimizer steps in their place."""
    counter: weakref.WeakMethod[Callable[[], int | None]] | None
    has_warned: bool = False
    stepped_at: int | None = 0
    """The reductions that had begun when an optimizer last stepped these parameters."""
    hooked_at: int | None = None
    """The reductions that had begun when `hooks` were registered."""
    hooks: list[RemovableHandle] = field(default_factory=list)
    late_ids: set[int] = field(default_factory=set)
    """The parameters whose gradients have grown since then."""

    def reductions(self) -> int | None:
        count = None if self.counter is None else self.counter()
        return None if count is None else count()


_Counts = dict[_Guarded, int | None]


@dataclass
class _Stepped:
    """What is known of one optimizer from its last step."""

    ids: list[int] = field(default_factory=list)
    """Its trainable parameters."""
    counts: _Counts = field(default_factory=dict)
    """The reductions that had begun."""
    counts_by_id: dict[int, _Counts] = field(default_factory=dict)
    """The same for each parameter, as an optimizer may step its parameters in several calls."""
    is_stepping: bool = False


# These are shared by all calls of robustify, because each may guard one part of a model. They do
# not refer to tensors: a weak reference would make torch.utils.swap_tensors fail.
_guarded: dict[int, _Guarded] = {}
"""By the id of each Reducer or engine, which keeps the parameters alive. The newest is last.

The garbage collector may remove an entry at any time, so iterate over a copy.
"""
_names = WeakIdKeyDictionary()
"""The names of the guarded parameters of each module under FSDP, which swaps the tensors."""
_coverages: weakref.WeakSet[Coverage] = weakref.WeakSet()
_stepped = weakref.WeakKeyDictionary[torch.optim.Optimizer, _Stepped]()
_strays = WeakIdKeyDictionary()
"""The ids of each optimizer's parameters that a warning has named."""
_backend_guards = False


def guard(
    reducer: object,
    parameters: Iterable[torch.Tensor],
    reductions: Callable[[], int | None] | None = None,
    copies: Iterable[torch.Tensor] = (),
) -> None:
    """Records that a rule guards the gradients of these tensors, for as long as `reducer` lives.

    `reductions` is a method, held weakly, that returns how many reductions have begun, or None if
    that is unknown. With it, an optimizer that applies new gradients without one causes a warning.
    `copies` are tensors, such as master weights, that an optimizer steps in place of these.
    """
    ids = set(map(id, parameters))
    counter = None if reductions is None else weakref.WeakMethod(reductions)
    _guarded[id(reducer)] = _Guarded(ids, ids.union(map(id, copies)), counter)
    weakref.finalize(reducer, _guarded.pop, id(reducer), None).atexit = False
    listen(_listener, reducer)


def before_pass(reducer: object, module: torch.nn.Module, *, is_reduced: bool) -> None:
    """Called before a forward pass of a guarded module that records a graph.

    If a pass under no_sync() follows the reduction of a step, hooks note the gradients that it
    changes. Other passes get no hooks, so their backward passes run no Python.
    """
    guarded = _guarded[id(reducer)]
    count = None if is_reduced or guarded.has_warned else guarded.reductions()
    if count is not None and count in (guarded.stepped_at, guarded.hooked_at):
        return
    while guarded.hooks:
        guarded.hooks.pop().remove()
    if count is not None:
        late: set[int] = set()
        guarded.hooked_at, guarded.late_ids = count, late
        guarded.hooks = [
            parameter.register_post_accumulate_grad_hook(lambda p: late.add(id(p)))
            for parameter in module.parameters()
            if parameter.requires_grad and id(parameter) in guarded.ids
        ]


def trained_ids() -> set[int]:
    """Returns the ids of the guarded parameters to which an optimizer has applied a gradient."""
    return set[int]().union(*(each.counts_by_id for each in _stepped.values()))


def _guarded_ids() -> list[set[int]]:
    return [each.ids for each in _guarded.copy().values()]


def guard_by_name(module: torch.nn.Module, name: str) -> None:
    """Records that a rule guards the gradient of whichever parameter has this name."""
    _names.setdefault(module, set()).add(name)


def guard_by_backend() -> None:
    """Records that the backend "byzccl" applies a rule to some sum, which may be any gradient."""
    global _backend_guards
    _backend_guards = True


class Coverage:
    """Logs one warning for the unguarded parameters of some modules, and another if more appear."""

    def __init__(self, roots: Iterable[torch.nn.Module], framework: str = "torch") -> None:
        """`framework` selects the advice of the message "unguarded-parameters"."""
        self._framework = framework
        self._roots = [weakref.ref(root) for root in roots]
        self._checked: set[int] = set()
        self._named: set[tuple[int, str]] = set()
        _coverages.add(self)
        for root in self.roots():
            listen(_listener, root)

    def roots(self) -> list[torch.nn.Module]:
        return [root for reference in self._roots if (root := reference()) is not None]

    def check(self) -> None:
        roots = self.roots()
        trainable = trainable_ids(roots)
        new = trainable - self._checked
        names = self._unguarded(roots, new.difference(*_guarded_ids())) if new else []
        self._checked = trainable
        if names:
            say("unguarded-parameters", names=_listed(names), case=self._framework)

    def _unguarded(self, roots: list[torch.nn.Module], ids: set[int]) -> list[str]:
        """Returns the names of the unguarded parameters in `ids` that no warning has named."""
        names = []
        for path, module in (pair for root in roots for pair in root.named_modules()):
            for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
                place = (id(module), name)
                is_guarded = name in _names.get(module, ())
                if id(parameter) in ids and not is_guarded and place not in self._named:
                    self._named.add(place)
                    names.append(f"{path}.{name}".lstrip("."))
        return names


def _listed(names: list[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")


def _has_peers() -> bool:
    """Returns whether there are other ranks, whose gradients only a reducer can guard."""
    return not _backend_guards and dist.is_initialized() and dist.get_world_size() > 1


def _before_step(optimizer: torch.optim.Optimizer) -> None:
    """Checks an optimizer in its first step, and whenever its trainable parameters change."""
    if (stepped := _stepped.get(optimizer)) is None:
        stepped = _stepped[optimizer] = _Stepped()
    stepped.is_stepping = True
    ids = [id(p) for group in optimizer.param_groups for p in group["params"] if p.requires_grad]
    if ids != stepped.ids:
        stepped.ids = ids
        if _has_peers():
            warn_of_strays(optimizer, [group["params"] for group in optimizer.param_groups])
            _warn_of_opacus(optimizer)


def _warn_of_opacus(optimizer: torch.optim.Optimizer) -> None:
    """Opacus replaces `grad` by a plain all-reduce of what it keeps in `summed_grad`."""
    private = {id(each) for each in parameters_of(optimizer) if "summed_grad" in vars(each)}
    if any(each.counter and not each.ids.isdisjoint(private) for each in _guarded.copy().values()):
        say("gradients-replaced", optimizer=type(optimizer).__name__, by="Opacus")


def _after_step(optimizer: torch.optim.Optimizer) -> None:
    """Looks for a bypass. That must wait until after the step, whose closure may run the rule."""
    counts = {each: each.reductions() for each in _guarded.copy().values()}
    if {*counts.values()} <= {None} or (stepped := _stepped.get(optimizer)) is None:
        return
    own = parameters_of(optimizer)
    parameters = [p for each in counts for p in own if id(p) in each.stepped_ids]
    # The hooks run twice for a step() that calls that of its base class.
    if stepped.is_stepping:
        for each, count in counts.items():
            if count == stepped.counts.get(each, 0) and not each.has_warned:
                _check_idle(optimizer, parameters, each, stepped, counts)
            elif each.late_ids and count == each.hooked_at and not each.has_warned:
                _check_late(parameters, each)
            if not each.stepped_ids.isdisjoint(stepped.ids):
                each.stepped_at = count
    stepped.counts, stepped.is_stepping = counts, False
    for parameter in parameters:
        if (gradient := parameter.grad) is not None and not gradient.is_inference():
            setattr(gradient, _STEPPED_VERSION, version_of(gradient))
            stepped.counts_by_id[id(parameter)] = counts


class _Listener(Listener):
    before_call = staticmethod(_before_step)
    after_call = staticmethod(_after_step)


_listener = _Listener()


def _check_idle(
    optimizer: object,
    parameters: list[torch.Tensor],
    idle: _Guarded,
    stepped: _Stepped,
    counts: _Counts,
) -> None:
    """Warns of new gradients under a reducer that has not run since the optimizer's last step.

    Gradients that were applied before or are zero are what a skipped backward pass leaves behind.
    It reads the reducers from `counts`, as the garbage collector may change `_guarded` at any time.
    """
    count, reducers = counts[idle], list(counts)
    if count is None:
        return
    newer = [each.ids for each in reducers[reducers.index(idle) + 1 :]]  # It was wrapped again.
    new = [
        p.grad
        for p in parameters
        if id(p) in idle.stepped_ids
        and stepped.counts_by_id.get(id(p), {}).get(idle, 0) == count
        and not any(id(p) in ids for ids in newer)
        and p.grad is not None
        and _is_new(p.grad)
    ]
    if new and _has_peers() and _has_values(new):
        idle.has_warned = True
        say("reduction-bypassed", optimizer=type(optimizer).__name__, case="torch")


def _check_late(parameters: list[torch.Tensor], guarded: _Guarded) -> None:
    """Warns of gradients that have grown since the last reduction, unless they were zeroed."""
    late = [p.grad for p in parameters if id(p) in guarded.late_ids and p.grad is not None]
    if late and _has_peers() and _has_values(late):
        guarded.has_warned = True
        warn_of_late_pass()


def _is_new(gradient: torch.Tensor) -> bool:
    if gradient.is_inference():  # It has no version counter.
        return False
    return getattr(gradient, _STEPPED_VERSION, None) != version_of(gradient)


def _has_values(gradients: list[torch.Tensor]) -> bool:
    """Returns whether any element is not zero. It uses no collective, and waits for the device."""
    if capture.is_capturing(gradients[0].device):
        return False
    local = [g.coalesce().values() if g.is_sparse else g for g in map(to_local, gradients)]
    return bool(torch.nn.utils.get_total_norm(local, 1) != 0)


def warn_of_late_pass() -> None:
    say("late-backward-pass")


def warn_of_strays(optimizer: object, groups: Sequence[Sequence[torch.Tensor]]) -> None:
    """Warns if some of the parameters are in a robustified model, and others are in none."""
    ids = {id(parameter) for group in groups for parameter in group if parameter.requires_grad}
    if len(ids) < 2 or any(ids <= each for each in _guarded_ids()):  # It spares a walk.
        return
    # A Coverage itself warns of the unguarded parameters in its modules.
    inside = trainable_ids(root for each in _coverages for root in each.roots()).union(
        *_guarded_ids()
    )
    # An optimizer may wrap another, as ZeroRedundancyOptimizer does.
    strays = ids.difference(inside, *_strays.values())
    if not strays or ids.isdisjoint(inside):
        return
    _strays.setdefault(optimizer, set()).update(strays)
    names = [
        f'param_groups[{g}]["params"][{k}] of shape {list(parameter.shape)}'
        for g, group in enumerate(groups)
        for k, parameter in enumerate(group)
        if id(parameter) in strays
    ]
    kind = type(optimizer).__name__
    say("parameters-outside-model", optimizer=kind, names=_listed(names), case="python")
