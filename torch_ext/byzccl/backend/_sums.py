# SPDX-License-Identifier: MIT
"""Distinguishes gradients from other sums for the backend "byzccl", and warns if it cannot.

All ranks must agree on whether a sum gets the rule. So the decision depends only on the functions
of torch that request the sum, never on values or on the program's own functions. If torch renames
one of them, its sums are no longer recognized, and they cause a warning.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from types import FrameType
from typing import Any, NamedTuple

import torch

from byzccl._training import coverage
from byzccl._training.zero_padding import clear_padding
from byzccl.errors import InvalidArgument

_log = logging.getLogger("byzccl")

# The tables name modules and functions.
_EXACT = {
    "torch.distributed.algorithms.join._get_num_nonjoined_procs",
    "torch.distributed.algorithms.join._notify_procs_to_terminate",
    "torch.distributed.algorithms.join.notify_join_context",
    "torch.distributed.fsdp._flat_param.unshard_grad",  # counts missing gradients
    "torch.distributed.fsdp.fully_sharded_data_parallel.clip_grad_norm_",
    "torch.distributed.fsdp.sharded_grad_scaler.unscale_",
    "torch.distributed.tensor._ops._math_ops._reduce_shard_value",  # norms of DTensors
    "torch.distributed.tensor._ops._math_ops._reduce_value",
    "torch.distributed.tensor.experimental._context_parallel._cp_custom_ops",
    "torch.distributed.tensor.parallel.loss",
    "torch.nn.modules._functions",  # SyncBatchNorm
    "torch.nn.parallel.distributed._check_global_requires_backward_grad_sync",
    "torch.nn.utils.clip_grad",
}
_GRADIENTS = {
    "torch.distributed.algorithms._comm_hooks.default_hooks",
    "torch.distributed.algorithms.ddp_comm_hooks.default_hooks",
    "torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook",
    "torch.distributed.fsdp._fully_shard._fsdp_collectives",
    "torch.distributed.fsdp._runtime_utils._reduce_grad",
    "torch.distributed.fsdp._runtime_utils._reduce_grad_no_shard",
    "torch.nn.parallel.distributed._delayed_all_reduce_hook",
    "torch.nn.parallel.distributed._match_all_reduce_for_bwd_pass",
    "torch.nn.parallel.distributed.compiled_accum_grad_hook",
}
_PARTIAL = "torch.distributed.tensor._redistribute.redistribute_local_tensor"
_PARTIAL_IN_BACKWARD = "torch.distributed.tensor._redistribute.backward"
_ZERO_3 = ("deepspeed.runtime.comm.coalesced_collectives", "reduce_scatter_coalesced")

_UNKNOWN = (
    "byzccl cannot tell whether this sum is a gradient, and applies the group's rule, which may "
    "leave ranks out or alter their values. If it is a metric or a sum of partial results, the "
    "result can be wrong: use a group from dist.new_group(pg_options=byzccl.Options(None)). If it "
    "is a gradient, byzccl.Options(rule, assume_gradients=True) turns this warning off"
)
_PARTIAL_IS_PLAIN = (
    "byzccl adds the parts of this Partial DTensor exactly, without the group's rule. If they are "
    "the gradients of data-parallel ranks, they are not protected: use "
    "byzccl.Options(rule, assume_gradients=True). Otherwise use a group with byzccl.Options(None), "
    "which does not warn"
)
_UNPROTECTED = "this sum may be a gradient, but byzccl does not protect it, because "
_REASONS = {
    "collectives": "the group's option `collectives` does not include this collective",
    "min_numel": "it has fewer than min_numel elements: use byzccl.Options(rule, min_numel=1) for "
    "gradients, and a group with byzccl.Options(None) for losses",
    "sparse": "it is sparse: use dense gradients, as with nn.Embedding(sparse=False)",
}

_Site = tuple[str, int]
"""A file and a line."""

_warned: set[tuple[_Site | None, str]] = set()


class _Stack(NamedTuple):
    names: set[str]
    """The modules and functions of torch on the stack."""
    nearest: set[str]
    """The subset that is inside the program's innermost frame, and so called no program code."""
    site: _Site | None
    """The program's innermost frame, if it has one."""
    zero_3: FrameType | None
    """The frame in which DeepSpeed's ZeRO-3 reduce-scatters gradients, if it is on the stack."""


@torch.compiler.disable  # type: ignore[untyped-decorator]
def review(caller: FrameType | None, reason: str, assume_gradients: bool) -> bool:
    """Returns whether a sum may get the rule. The backend calls this for each floating-point sum.

    Args:
        caller: the innermost Python frame of the calling thread, if it has one.
        reason: a key of _REASONS if the sum is plain in any case, and otherwise empty.
        assume_gradients: as in byzccl.Options.
    """
    stack = _read_stack(caller)
    if stack.names & _EXACT:
        return False
    is_gradient = stack.zero_3 is not None or _is_gradient(caller, stack)
    if reason:
        if is_gradient or reason == "sparse":
            _warn_once(stack, _UNPROTECTED + _REASONS[reason])
        return False
    if not (is_gradient or assume_gradients):
        if _PARTIAL in stack.names:
            _warn_once(stack, _PARTIAL_IS_PLAIN)
            return False
        _warn_once(stack, _UNKNOWN)
    if stack.zero_3 is not None:
        _clear_zero_3_padding(stack.zero_3.f_locals)
    coverage.guard_by_backend()
    return True


def _clear_zero_3_padding(variables: Mapping[str, Any]) -> None:
    """Only the variables of DeepSpeed's function tell where the padding lies."""
    try:
        buffer, n = variables["tensor_partition_flat_buffer"], variables["world_sz"]
        counts = [tensor.numel() for tensor in variables["tensors"]]
    except KeyError:
        raise InvalidArgument(
            "ZeRO-3 pads gradients with uninitialized memory, which byzccl cannot find in this "
            'version of DeepSpeed: set "reduce_scatter" to false in "zero_optimization"'
        ) from None
    clear_padding(buffer, counts, n)


def _read_stack(frame: FrameType | None) -> _Stack:
    names: set[str] = set()
    nearest = names
    site = zero_3 = None
    while frame is not None:
        module = frame.f_globals.get("__name__") or "torch"  # Code that torch generates has none.
        if module.partition(".")[0] == "torch":
            names.update((module, f"{module}.{frame.f_code.co_name}"))
        else:
            if site is None:
                nearest, site = set(names), (frame.f_code.co_filename, frame.f_lineno)
            if (module, frame.f_code.co_name) == _ZERO_3:
                zero_3 = frame
        frame = frame.f_back
    return _Stack(names, nearest, site, zero_3)


def _is_gradient(caller: FrameType | None, stack: _Stack) -> bool:
    node = torch._C._current_autograd_node()
    if _PARTIAL in stack.names:
        # The backward pass of parameter.redistribute(), which is how DTensor alone shards a model.
        if _PARTIAL_IN_BACKWARD not in stack.names:
            return False
        edges: list[Any] = [edge for edge, _ in node.next_functions if _is_accumulator(edge)]
        return any(isinstance(edge.variable, torch.nn.Parameter) for edge in edges)
    # DDP's reducer is C++ code. It runs in the hook of a parameter, or at the end of the backward
    # pass. On a GPU's autograd thread there is no Python frame at all.
    if caller is None:
        return _is_accumulator(node)
    if caller.f_code.co_name == "_engine_run_backward":
        return node is None or _is_accumulator(node)
    return bool(stack.nearest & _GRADIENTS)


def _is_accumulator(node: torch.autograd.graph.Node | None) -> bool:
    return node is not None and node.name() == "torch::autograd::AccumulateGrad"


def _warn_once(stack: _Stack, text: str) -> None:
    """Logs, because a warning that is turned into an error would fail a collective on one rank."""
    site = stack.site
    if (site, text) not in _warned:
        _warned.add((site, text))
        where = "a thread without Python code" if site is None else f"{site[0]}:{site[1]}"
        _log.warning("%s: %s", where, text)
