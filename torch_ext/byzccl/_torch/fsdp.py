# SPDX-License-Identifier: MIT
"""Lets modules under FSDP2 run a pass that reduces nothing, and that may end at any point.

Unlike fsdp_groups.py, this module does without FSDP's slow import.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch

from byzccl._torch.requirements import require


def parameter_groups(module: Any) -> list[Any]:
    """Returns FSDP's own parameter groups of one module; none if it is not under fully_shard."""
    if not is_sharded(module):
        return []
    require(module, "_get_fsdp_state")
    state = module._get_fsdp_state()
    has_list = torch.__version__ >= "2.15" or hasattr(state, "_fsdp_param_groups")
    require(state, "_fsdp_param_groups" if has_list else "_fsdp_param_group")
    found = state._fsdp_param_groups if has_list else [state._fsdp_param_group]
    return [group for group in found if group is not None]


def is_sharded(module: torch.nn.Module) -> bool:
    """Returns whether fully_shard was applied to this module, without FSDP's slow import."""
    return isinstance(module, getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ()))


def check(root: torch.nn.Module) -> None:
    """Raises InvalidArgument if this torch lacks what such a pass needs."""
    modules: Iterable[Any] = filter(is_sharded, root.modules())
    for module in modules:
        require(
            module._get_fsdp_state(),
            "_comm_ctx _is_root _lazy_init _modules_to_run_forward _state_ctx _training_state",
        )
        for group in parameter_groups(module):
            require(group, "_post_forward_indices reshard use_training_state wait_for_unshard")


def _parameters(modules: Iterable[torch.nn.Module]) -> Iterator[Any]:
    for module in modules:
        for group in parameter_groups(module):
            yield from group.fsdp_params


def shards(root: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Returns the sharded parameters by name, also while the modules hold gathered ones."""
    paths = {id(module): path for path, module in root.named_modules()}
    found = {}
    for parameter in _parameters(root.modules()):
        info = parameter._module_info
        found[f"{paths[id(info.module)]}.{info.param_name}".lstrip(".")] = parameter.sharded_param
    return found


def gathered(modules: Iterable[torch.nn.Module]) -> dict[int, torch.Tensor | None]:
    """Maps the id of each sharded parameter to the one that autograd sees, if there is one yet."""
    return {id(p.sharded_param): getattr(p, "_unsharded_param", None) for p in _parameters(modules)}


def reshard(modules: Iterable[torch.nn.Module]) -> list[Any]:
    """Puts the shards back into the modules, parents first. Returns those under fully_shard."""
    found: list[Any] = [module for module in modules if is_sharded(module)]
    for module in found:
        module._get_fsdp_state()._lazy_init()
        for group in parameter_groups(module):
            _reshard(group)
    return found


def _reshard(group: Any) -> None:
    with group.use_training_state(type(group._training_state).IDLE):
        group.wait_for_unshard()  # It may have been prefetched.
        group.reshard()


def silence(stack: ExitStack, module: Any) -> None:
    """Turns off the reductions of a module. Leaving `stack` reshards it and resets its state."""
    state = module._get_fsdp_state()
    _keep(stack, state, "_training_state", "_modules_to_run_forward")
    if state._is_root:
        _keep(stack, state._state_ctx, "iter_forward_root", "post_backward_final_callback_queued")
        _keep(stack, state._comm_ctx, "post_forward_order")
    for group in parameter_groups(module):
        stack.callback(_reshard, group)
        _keep(stack, group, "_training_state", "_post_forward_indices", "post_backward")
        group.post_backward = partial(_post_backward, group)
        # The next reduction takes whatever a pass has left in a gathered parameter's gradient.
        for parameter in group.fsdp_params:
            stack.callback(_swap_gradient, parameter, _swap_gradient(parameter, None))


def _swap_gradient(parameter: Any, gradient: torch.Tensor | None) -> torch.Tensor | None:
    whole: torch.Tensor | None = getattr(parameter, "_unsharded_param", None)
    if whole is None:
        return None
    previous, whole.grad = whole.grad, gradient
    return previous


def _post_backward(group: Any, *unused: object) -> None:
    group._training_state = type(group._training_state).POST_BACKWARD
    group.reshard()


def _keep(stack: ExitStack, holder: object, *names: str) -> None:
    for name in names:
        value = getattr(holder, name)
        if isinstance(value, set):  # FSDP's hooks refer to this very set.
            stack.callback(value.update, set(value))
            stack.callback(value.clear)
        else:
            stack.callback(setattr, holder, name, list(value) if isinstance(value, list) else value)
