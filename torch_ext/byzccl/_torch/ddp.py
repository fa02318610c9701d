# SPDX-License-Identifier: MIT
"""DistributedDataParallel, its Reducer, and replicate()."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
from torch._C._distributed_c10d import _register_comm_hook
from torch.distributed._composable.replicate import DDP as Replicated
from torch.distributed._composable.replicate import replicate
from torch.distributed.utils import _to_kwargs
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parallel.distributed import _BufferCommHookLocation

from byzccl._torch.requirements import require
from byzccl.errors import InvalidArgument


def check(model: DistributedDataParallel) -> None:
    """Raises InvalidArgument if this torch is unsupported, or gradients would bypass a hook."""
    require(
        model, "_use_python_reducer _delay_all_reduce_params _module_parameters mixed_precision"
    )
    if model._use_python_reducer:
        raise InvalidArgument("optimize_ddp='python_reducer' ignores what a hook returns")
    if model._delay_all_reduce_params:
        raise InvalidArgument("delay_all_reduce_named_params averages those past the hook")
    if model.mixed_precision is not None:
        raise InvalidArgument("DDP's mixed_precision needs the hook for itself")
    if any(hasattr(p, "_in_backward_optimizers") for p in model._module_parameters):
        raise InvalidArgument("an optimizer in the backward pass needs the hook for itself")
    require(
        model,
        """_assign_modules_buffers _comm_hooks _join_config _post_forward _pre_forward
        _register_buffer_comm_hook skip_all_reduce_unused_params
        torch.distributed:Logger._set_comm_hook_name""",
    )


def check_recovery() -> None:
    """Raises InvalidArgument if this torch lacks what a model needs after the loss of a rank."""
    require(
        torch,
        """distributed.Reducer._check_reducer_finalized distributed.Reducer._reset_state
        nn.parallel.DistributedDataParallel._remove_autograd_hooks""",
    )


def ddp_behind(part: torch.nn.Module) -> DistributedDataParallel | None:
    """Returns `part` if it is a DDP, the DDP that replicate() keeps for it, or else None."""
    if isinstance(part, Replicated):
        state = replicate.state(part)
        if not state.has_initialized:  # replicate() would wait for the first forward pass
            state.lazy_init()
        part = state._ddp
    return part if isinstance(part, DistributedDataParallel) else None


def root_of(model: DistributedDataParallel, holders: Iterable[torch.nn.Module]) -> torch.nn.Module:
    """Returns the module in `holders` for which replicate() has made `model`, or else its own."""
    replicated = (m for holder in holders for m in holder.modules() if isinstance(m, Replicated))
    roots = (m for m in replicated if getattr(replicate.state(m), "_ddp", None) is model)
    root: torch.nn.Module = next(roots, model.module)
    return root


def parameters(model: DistributedDataParallel) -> list[torch.Tensor]:
    """Returns those that DDP does not ignore, also if they are no longer in their modules."""
    return list(model._module_parameters)


def sharding_of(parameter: torch.Tensor) -> Any:
    """Returns the mesh and placements of a DTensor that torch has made local for DDP, or None."""
    return getattr(parameter, "_st_info", None)


def named_buffers(model: DistributedDataParallel) -> dict[str, torch.Tensor]:
    """Returns the buffers that DDP synchronises, by name."""
    model._assign_modules_buffers()
    named: dict[str, torch.Tensor] = model.named_module_buffers
    return named


def register_buffer_hook(model: DistributedDataParallel, hook: Callable[..., None]) -> None:
    model._register_buffer_comm_hook(None, hook, _BufferCommHookLocation.PRE_FORWARD)


def may_join(model: DistributedDataParallel) -> bool:
    """Join sets this flag on all ranks, and the end of the context cannot be detected."""
    return bool(model._join_config.enable)


def counts_joined_ranks(model: DistributedDataParallel) -> bool:
    """Returns whether plain DDP would divide by all ranks under Join, even those without data."""
    return bool(model._divide_by_initial_world_size)


_TELL_JOINED = "_check_global_requires_backward_grad_sync"
"""The method in which all ranks of a Join learn whether a pass will reduce its gradients."""


class _TellJoined:
    def __init__(self, model: DistributedDataParallel, call: Callable[[bool], None]) -> None:
        self._model, self._call = weakref.ref(model), call
        self._method = getattr(type(model), _TELL_JOINED)

    def __reduce__(self) -> tuple[object, tuple[object, ...]]:
        return partial, (self._method, self._model())

    def __call__(self, is_joined_rank: bool) -> object:
        model = self._model()
        assert model is not None  # It is the caller.
        answer = self._method(model, is_joined_rank)
        if (
            answer
            if is_joined_rank
            else model.require_backward_grad_sync and torch.is_grad_enabled()
        ):
            self._call(is_joined_rank)
        return answer


def before_reduction_in_join(model: DistributedDataParallel, call: Callable[[bool], None]) -> None:
    """All ranks then run `call(has_joined)` between the same two collectives."""
    require(model, _TELL_JOINED)
    vars(model)[_TELL_JOINED] = _TellJoined(model, call)


def comm_hooks(model: DistributedDataParallel) -> list[object]:
    return [hook for hook, _ in model._comm_hooks]


def set_comm_hooks(model: DistributedDataParallel, *hooks: Callable[..., Any]) -> None:
    """Sets those that copies register with their Reducers. The model's own Reducer is unchanged."""
    model._comm_hooks = [(hook, None) for hook in hooks]


def register_with_reducer(model: DistributedDataParallel, hook: Callable[..., Any]) -> None:
    """Registers a communication hook that copies do not inherit."""
    _register_comm_hook(model.reducer, None, hook)


def log_hook_name(model: DistributedDataParallel, name: str) -> None:
    if model.logger is not None:  # DDP's constructor makes it
        model.logger._set_comm_hook_name(name)


def pre_forward(model: DistributedDataParallel, /, *inputs: object, **keywords: object) -> Any:
    """Prepares a forward pass and its reduction, as the model's class does."""
    return type(model)._pre_forward(model, *inputs, **keywords)


def replace_pre_forward(model: DistributedDataParallel, call: Callable[..., object]) -> None:
    vars(model)["_pre_forward"] = call


def move_inputs(model: DistributedDataParallel, /, *inputs: object, **keywords: object) -> Any:
    """The part of DDP's preparation for a forward pass that does not communicate."""
    if not model.device_ids:
        return inputs, keywords
    device = torch.device(model.device_type, model.device_ids[0])
    moved, moved_keywords = _to_kwargs(inputs, keywords, device, False)
    return moved[0], moved_keywords[0]


def silence(model: DistributedDataParallel) -> None:
    """Adds attributes with which a forward pass neither communicates nor prepares a reduction."""
    replace_pre_forward(model, partial(move_inputs, model))
    vars(model)["_post_forward"] = lambda output: output


def reset_copy(model: DistributedDataParallel) -> None:
    vars(model).pop("_pre_forward", None)  # a shallow copy has the original's
    vars(model).pop(_TELL_JOINED, None)
    # Otherwise a copy with static_graph mistakes its first step for a later one, and reduces
    # nothing.
    model._static_graph_delay_allreduce_enqueued = False


def keep_buckets(model: DistributedDataParallel) -> None:
    """Keeps the next forward pass from rebuilding the initial buckets."""
    if not model._has_rebuilt_buckets:
        model.reducer._check_reducer_finalized()  # The reset would hide unused parameters.
        model.reducer._reset_state()  # Without a recorded order of gradients, DDP rebuilds nothing.


def remove_autograd_hooks(model: DistributedDataParallel) -> None:
    model._remove_autograd_hooks()
