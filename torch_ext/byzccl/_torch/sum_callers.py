# SPDX-License-Identifier: MIT
"""Recognizes the functions of torch that ask the backend "byzccl" for a sum.

All ranks must agree on whether a sum gets the rule. So the decision depends only on the functions
of torch that request the sum, never on values or on the program's own functions. If torch renames
one of them, its sums are no longer recognized, and the program must declare them.
"""

from __future__ import annotations

from types import FrameType
from typing import Any, NamedTuple

import torch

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
    "torch.distributed.algorithms.ddp_comm_hooks.mixed_precision_hooks",
    "torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook",
    "torch.distributed.algorithms.model_averaging.utils",  # Local SGD averages replicas instead.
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

Site = tuple[str, int]
"""A file and a line."""


class Stack(NamedTuple):
    names: set[str]
    """The modules and functions of torch on the stack."""
    nearest: set[str]
    """The subset that is inside the program's innermost frame, and so called no program code."""
    site: Site | None
    """The program's innermost frame, if it has one."""
    zero_3: FrameType | None
    """The frame in which DeepSpeed's ZeRO-3 reduce-scatters gradients, if it is on the stack."""

    def is_exact(self) -> bool:
        return bool(self.names & _EXACT)

    def is_partial(self) -> bool:
        """Returns whether the sum adds the parts of a DTensor."""
        return _PARTIAL in self.names


def read_stack(frame: FrameType | None) -> Stack:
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
    return Stack(names, nearest, site, zero_3)


def is_gradient(caller: FrameType | None, stack: Stack) -> bool:
    node = torch._C._current_autograd_node()
    if _PARTIAL in stack.names:
        # The backward pass of parameter.redistribute(), which is how DTensor alone shards a model.
        if _PARTIAL_IN_BACKWARD not in stack.names:
            return False
        edges: list[Any] = [edge for edge, _ in node.next_functions if _is_accumulator(edge)]
        return any(isinstance(edge.variable, torch.nn.Parameter) for edge in edges)
    return is_ddp_reducer(caller) or bool(stack.nearest & _GRADIENTS)


def is_ddp_reducer(caller: FrameType | None) -> bool:
    """It is C++ code, which runs in the hook of a parameter or at the end of the backward pass."""
    node = torch._C._current_autograd_node()
    if caller is None:  # A GPU's autograd thread has no Python frame at all.
        return _is_accumulator(node)
    is_engine = caller.f_code.co_name == "_engine_run_backward"
    return is_engine and (node is None or _is_accumulator(node))


def _is_accumulator(node: torch.autograd.graph.Node | None) -> bool:
    return node is not None and node.name() == "torch::autograd::AccumulateGrad"
