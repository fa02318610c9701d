# SPDX-License-Identifier: MIT
"""Runs a forward and a backward pass on this rank, without any effect on the training."""

from __future__ import annotations

import re
import threading
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.autograd.graph import get_gradient_edge
from torch.nn.modules import module as modules
from torch.nn.parallel import DistributedDataParallel

from byzccl._base.arguments import to_local
from byzccl._monitor.last_pass import Pass
from byzccl._monitor.probe import random_state
from byzccl._monitor.probe.peers import Impossible
from byzccl._monitor.probe.saved_state import SavedState
from byzccl._monitor.probe.summary import Summary
from byzccl._monitor.probe.tensor_tree import TensorTree
from byzccl._torch import ddp as torch_ddp
from byzccl._torch import fsdp, pytree
from byzccl._torch.autograd import running_first, without_accumulation_hooks
from byzccl._torch.isolation import instead_of_backward, isolated
from byzccl._torch.modules import replace_buffers
from byzccl.errors import InvalidArgument


class Model(NamedTuple):
    """What a probe tests: the monitor's Model, and the state in which the probe finds it."""

    root: torch.nn.Module
    parameters: Mapping[str, torch.Tensor]
    ddp: DistributedDataParallel | None = None
    has_compiled_caller: bool = False
    """Whether the training calls `root` from within torch.compile."""
    awaits_backward: bool = False
    """Whether DDP would take a call of its hooks for a part of the training's backward pass."""


class Work(NamedTuple):
    """What a probe runs. The passes of one rank replace those of the others."""

    function: Callable[..., Any]
    passes: Sequence[Pass]
    autocast: torch.dtype | None
    why_unsent: str = ""
    """Why this rank's passes cannot be repeated."""


class Trial:
    """One run of a Work on this rank."""

    def __init__(self, model: Model, device: torch.device, seed: int) -> None:
        self._model, self._device, self._seed = model, device, seed
        self._stack = ExitStack()
        compared = [*model.parameters.values(), *model.root.buffers()]
        self.state = SavedState(self._stack, seed, compared)
        self.summary = Summary(len(model.parameters), device)
        self.draws = 0
        """This shows how many random numbers the last forward pass has drawn."""
        self._thread = threading.get_ident()
        self._under_fsdp: list[torch.nn.Module] = []
        self._rows: dict[int, int] = {}
        owners = dict(model.root.named_modules())
        places = (name.rpartition(".") for name in model.parameters)
        self._places = [(owners.get(path, model.root), name) for path, _, name in places]
        for row, (owner, _) in enumerate(self._places, len(model.parameters)):
            self._rows.setdefault(id(owner), row)

    def run(
        self, work: Work, buffers: Mapping[str, torch.Tensor], given: list[object], factor: float
    ) -> None:
        """Runs the passes with these buffers, and with the output's gradient times `factor`.

        `given` are the objects in this rank's own arguments, whose generators the passes use.
        """
        model, generators = self._model, random_state.global_generators(self._device)
        with self._stack, isolated():
            self._adopt("", model.root)
            if model.ddp is not None:
                self._adopt("", model.ddp)
            others = filter(random_state.is_generator, given)
            self.state.add("", [*generators, *others, *model.parameters.values()])
            replace_buffers(model.root, buffers)
            for one in work.passes:
                for generator, state in zip(generators, one.random_state, strict=False):
                    random_state.set_state(generator, state)
                with self._forward(work.autocast):
                    outputs = _differentiable(work.function(*one.args, **one.kwargs))
                self.draws = random_state.position(self._device)
                with torch.autocast(self._device.type, enabled=False, cache_enabled=False):
                    self._backward(outputs, factor)
                del outputs  # This frees the graph before the next pass.

    def _adopt(self, name: str, root: torch.nn.Module) -> None:
        """Saves the state of a module, and keeps it from logging and from reducing gradients."""
        new = [module for module in root.modules() if module not in self.state]
        under_fsdp = fsdp.reshard(new)
        self._under_fsdp += under_fsdp
        if self._device.type == "cuda" and any(map(_has_cudnn_dropout, new)):
            raise Impossible("the random state of an RNN's dropout in cuDNN cannot be restored")
        self.state.add(name, root)
        for module in under_fsdp:
            fsdp.silence(self._stack, module)
        for module in new:  # Restoring the state removes these attributes.
            if isinstance(module, DistributedDataParallel):
                torch_ddp.silence(module)
            elif hasattr(type(module), "training_step"):  # Lightning calls that as forward().
                vars(module)["log"] = lambda *args, **kwargs: None

    @contextmanager
    def _forward(self, autocast: torch.dtype | None) -> Iterator[None]:
        # A cached cast would become part of the next graph of the training.
        casts = torch.autocast(self._device.type, autocast, autocast is not None, False)
        with (
            casts,
            modules.register_module_forward_pre_hook(self._before_module),
            modules.register_module_forward_hook(self._after_module),
            instead_of_backward(_refuse_backward),
            _without_warning_of_hooks(),
        ):
            yield

    def _before_module(self, module: torch.nn.Module, args: object) -> None:
        """A loss may call modules outside of the model, such as a discriminator."""
        if threading.get_ident() == self._thread and module not in self.state:
            self._adopt(type(module).__name__, module)

    def _after_module(self, module: torch.nn.Module, args: object, output: object) -> None:
        if id(module) in self._rows and threading.get_ident() == self._thread:
            first = output[0] if isinstance(output, tuple) and output else output
            self.summary.add(self._rows[id(module)], first)

    def _backward(self, outputs: Sequence[torch.Tensor], factor: float) -> None:
        generator = torch.Generator(self._device).manual_seed(self._seed)
        gradients = []
        for output in outputs:
            self.summary.add(2 * self.summary.parameters, output)
            gradient = torch.ones(output.shape, dtype=output.dtype, device=self._device)
            if output.numel() > 1:  # A norm of 1 does not overflow in float16.
                gradient.normal_(0, output.numel() ** -0.5, generator=generator)
            gradients.append(gradient.mul_(factor).to(output.device))
        gathered, leaves = fsdp.gathered(self._under_fsdp), []
        with ExitStack() as hooks:
            for row, parameter in enumerate(self._model.parameters.values()):
                leaf = gathered.get(id(parameter), parameter)
                if leaf is not None and leaf.requires_grad:
                    hooks.enter_context(leaf.register_hook(partial(self._take, row)))
                    leaves.append(leaf)
                # Under DDP a tensor-parallel layer uses a DTensor that was made from the parameter
                # long ago. Autograd would leave that oldest node for last, and so hide the order.
                owner, name = self._places[row]
                if node := getattr(vars(owner).get(name), "grad_fn", None):
                    hooks.enter_context(running_first(node))
            # An autograd Function may call backward() itself, as custom checkpointing does.
            others = [tensor for tensor in self.state.trainable if id(tensor) not in gathered]
            for leaf in (*others, *gathered.values()):
                if leaf is not None and leaf.requires_grad and not leaf.is_inference():
                    hooks.enter_context(self._without_accumulation(leaf))
            # Unlike backward(), this runs neither DDP's hooks nor anything else that follows the
            # accumulation of a gradient. An attribute of a module may share the training's graph.
            torch.autograd.grad(outputs, leaves, gradients, retain_graph=True, allow_unused=True)

    @contextmanager
    def _without_accumulation(self, leaf: torch.Tensor) -> Iterator[None]:
        """Also suspends the hooks that follow an accumulation, which may run an optimizer."""
        node = get_gradient_edge(leaf).node  # The leaf does not keep it alive.
        with node.register_prehook(self._discard), without_accumulation_hooks(leaf):
            yield

    def _discard(self, gradients: object) -> tuple[None]:
        if self._model.awaits_backward:
            raise InvalidArgument("it has a nested backward(), and DDP is waiting for gradients")
        return (None,)

    def _take(self, row: int, gradient: torch.Tensor | None) -> torch.Tensor | None:
        """Returns zeros without memory, because under FSDP the gradients would not fit."""
        if gradient is None or gradient.layout != torch.strided:
            return None
        self.summary.add(row, gradient)
        return torch.zeros((), dtype=gradient.dtype, device=gradient.device).expand(gradient.shape)


@contextmanager
def _without_warning_of_hooks() -> Iterator[None]:
    """Unlike warnings.catch_warnings(), it keeps the filters that other threads add meanwhile."""
    filters: Any = warnings.filters
    filters.insert(0, own := ("ignore", re.compile(".*global hooks on modules"), Warning, None, 0))
    try:
        yield
    finally:
        with suppress(ValueError):
            filters.remove(own)


def _has_cudnn_dropout(module: torch.nn.Module) -> bool:
    return isinstance(module, torch.nn.RNNBase) and module.training and module.dropout > 0


def _refuse_backward(*args: object, **kwargs: object) -> None:
    raise Impossible("the forward pass calls backward(), so it would train the model")


def _differentiable(output: Any) -> list[torch.Tensor]:
    """Returns the tensors at which the backward pass starts: the loss, or else all outputs."""
    loss = output.get("loss") if isinstance(output, Mapping) else getattr(output, "loss", None)
    for find in (lambda: [loss], lambda: pytree.tree_leaves(output), lambda: _inside(output)):
        found = {id(x): x for x in find() if isinstance(x, torch.Tensor) and x.requires_grad}
        if found:
            return [to_local(x) for x in found.values()]
    raise InvalidArgument("no output of the forward pass requires a gradient")


def _inside(output: object) -> list[torch.Tensor]:
    return TensorTree(output).tensors
