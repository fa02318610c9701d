# SPDX-License-Identifier: MIT
"""Synchronises a DDP's buffers by the median over all ranks instead of a broadcast from rank 0.

DDP broadcasts rank 0's buffers before a forward pass, which bypasses the rule.
"""

from __future__ import annotations

import torch
from torch.nn.parallel import DistributedDataParallel

from byzccl import _C
from byzccl._collectives.communicator import Communicator
from byzccl._messages import say
from byzccl._torch.compiler import outside_compiler
from byzccl._torch.ddp import named_buffers, register_buffer_hook
from byzccl._torch.modules import remove_forward_hooks
from byzccl.errors import InvalidArgument, TransportError
from byzccl.options import CommunicatorOptions, StepOptions

_PACK_ELEMENTS = _C.pack_elements


class RobustBuffers:
    """The buffer hook of one DDP. A copy of the hook has no communicator, and does nothing."""

    def __init__(
        self,
        communicator: Communicator | None = None,
        hook: _C.ReducerHook | None = None,
        resets: bool = True,
    ) -> None:
        self._communicator = communicator
        self._hook = hook
        self.has_joined = False
        """Whether this rank has had no data since the last exchange, under Join."""
        self._medians = _C.BufferMedians(resets, _PACK_ELEMENTS)

    def __reduce__(self) -> tuple[type[RobustBuffers], tuple[()]]:
        return RobustBuffers, ()

    @outside_compiler
    def exchange(self, state: object, buffers: dict[str, torch.Tensor]) -> None:
        """Replaces `buffers` by their medians. DDP calls this where it would broadcast them.

        The exchange happens once per gradient reduction, even if DDP calls more often: this rank
        may repeat a forward pass that a signal handler interrupted, while the other ranks exchange
        only once.
        """
        communicator, hook = self._communicator, self._hook
        if communicator is None or hook is None:
            return
        # A planned device cannot stay out of a median.
        is_planned = communicator._options.planned and communicator.device.type == "cuda"
        votes = bool(is_planned or not self.has_joined)
        try:
            self._medians.exchange(communicator._open(), list(buffers.items()), hook.begun, votes)
        except TransportError as error:
            communicator._fail(error)
            raise

    @outside_compiler
    def keep_finite(self, model: DistributedDataParallel, inputs: object, output: object) -> None:
        """A forward hook that resets non-finite buffer elements to their last agreed values.

        This rank's own batch may have caused them, and the reset lets the buffers be saved or
        evaluated at any time. Non-finite values that were agreed on, such as the -inf of a mask,
        stay.
        """
        self._medians.keep_finite(list(model.module.named_buffers()))


def _is_ours(hook: object) -> bool:
    return isinstance(getattr(hook, "__self__", None), RobustBuffers)


def are_robust(model: DistributedDataParallel) -> bool:
    hook = getattr(model, "buffer_hook", None)
    return hook is not None and _is_ours(hook.buffer_comm_hook)


def note_join(model: DistributedDataParallel, has_joined: bool) -> None:
    """A rank without data only holds the last medians, which must not outvote newer values."""
    if are_robust(model):
        model.buffer_hook.buffer_comm_hook.__self__.has_joined = has_joined  # type: ignore[attr-defined]


def check_buffers(model: DistributedDataParallel) -> None:
    """Raises InvalidArgument if the model's buffers cannot be exchanged."""
    hook = getattr(model, "buffer_hook", None)
    if hook is not None and not _is_ours(hook.buffer_comm_hook):
        raise InvalidArgument("the model has a buffer hook already; DDP takes one")
    for name, buffer in named_buffers(model).items():
        if buffer.layout != torch.strided or _C.exchanged_dtype(buffer.dtype) is None:
            raise InvalidArgument(
                f"robust_buffers needs dense buffers of numbers or booleans, got {name} of "
                f"{buffer.dtype} and {buffer.layout}"
            )


def _are_broadcast(model: DistributedDataParallel) -> bool:
    """Returns whether DDP itself synchronises buffers, or will once a copy's hook is detached."""
    has_other_hook = hasattr(model, "buffer_hook") and not are_robust(model)
    return bool(model.broadcast_buffers and model.modules_buffers) and not has_other_hook


def _obstacle(model: DistributedDataParallel, options: CommunicatorOptions) -> str:
    """Returns why a job that works with DDP's broadcast could fail with the median, or ""."""
    odd = (
        name
        for name, buffer in named_buffers(model).items()
        if not _is_plain(buffer) or _C.exchanged_dtype(buffer.dtype) is None
    )
    ranks = model.process_group.size()
    return _C.find_obstacle_to_medians(bool(options.planned), ranks, next(odd, None))


def _is_plain(buffer: torch.Tensor) -> bool:
    is_dense = buffer.layout == torch.strided and not buffer.is_nested and not buffer.is_meta
    return is_dense and type(buffer) in (torch.Tensor, torch.nn.Parameter)


def are_robust_by_default(
    model: DistributedDataParallel, options: CommunicatorOptions, step: StepOptions
) -> bool:
    """Returns whether the recipe replaces DDP's broadcast. Logs a warning if it should but cannot.

    Without a broadcast each rank keeps its own buffers, which no other rank can alter.
    """
    is_wanted = step.against == "attackers" and step.enforce and step.robust_buffers is None
    if not is_wanted or not _are_broadcast(model):
        return False
    obstacle = _obstacle(model, options)
    if obstacle and model.process_group.rank() == 0:
        say("buffers-trusted", obstacle=obstacle)
    return not obstacle


def attach(
    model: DistributedDataParallel,
    communicator: Communicator,
    hook: _C.ReducerHook,
    *,
    resets: bool,
) -> None:
    """Registers the hooks that exchange the model's buffers, regardless of broadcast_buffers.

    With `resets`, they also keep the buffers finite between two exchanges.
    """
    ours = RobustBuffers(communicator, hook, resets)
    register_buffer_hook(model, ours.exchange)
    if resets:
        model.register_forward_hook(ours.keep_finite)
    model.broadcast_buffers = True  # DDP also checks this flag before it calls a buffer hook


def detach(model: DistributedDataParallel) -> None:
    """Removes the buffer hooks that a copied DDP has inherited from its original."""
    if are_robust(model):
        del model.buffer_hook
        remove_forward_hooks(model, _is_ours)


def warn_of_unreached(model: DistributedDataParallel, holders: list[torch.nn.Module]) -> None:
    """Logs a warning if `holders` have buffers outside of the DDP, as under replicate()."""
    inside = {id(buffer) for buffer in model.module.buffers()}
    outside = [name for h in holders for name, b in h.named_buffers() if id(b) not in inside]
    if outside:
        say("buffers-unguarded", example=outside[0])
