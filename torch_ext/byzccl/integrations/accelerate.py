# SPDX-License-Identifier: MIT
"""Robust gradients in a training loop with Accelerate."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from byzccl._training import robust_state
from byzccl.integrations import needs
from byzccl.models import _robustify
from byzccl.rule import RuleLike

if TYPE_CHECKING:
    from byzccl import ddp, fsdp

with needs("accelerate"):
    from accelerate import Accelerator

_logger = logging.getLogger("byzccl")


class _State:
    """A Robust's checkpoint state. Accelerate saves rank 0's; each other rank adds a file."""

    def __init__(self, robust: ddp.Robust | fsdp.Robust, number: int, rank: int) -> None:
        self._robust = robust
        self._file = f"byzccl_{number}_rank_{rank}.pt"
        self._is_first = rank == 0
        self._own: Mapping[str, Any] | None = None

    def save_own(self, folder: Path) -> None:
        if not self._is_first and robust_state.has_momentum(state := self.state_dict()):
            torch.save(robust_state.own_part(state), folder / self._file)

    def load_own(self, folder: Path) -> None:
        file = folder / self._file
        self._own = torch.load(file, "cpu", weights_only=True) if file.exists() else None

    def state_dict(self) -> dict[str, Any]:
        return self._robust.state_dict()

    def load_state_dict(self, state: object) -> None:
        own, self._own = self._own, None
        self._robust.load_state_dict(robust_state.with_own_part(state, own))


class _Checkpoints:
    """The hooks of one Accelerator's save_state() and load_state()."""

    def __init__(self, accelerator: Accelerator) -> None:
        self.states: list[_State] = []
        self._registered: list[object] = accelerator._custom_objects
        self._withheld: list[tuple[int, object]] = []
        accelerator.register_save_state_pre_hook(self._before_save)
        accelerator.register_load_state_pre_hook(self._before_load)

    def _before_save(self, models: object, weights: object, folder: str) -> None:
        self._register_again()
        for state in self.states:
            state.save_own(Path(folder))

    def _before_load(self, models: object, folder: str) -> None:
        self._register_again()
        saved = len(list(Path(folder).glob("custom_checkpoint_*.pkl")))
        others = [each for each in self._registered if not isinstance(each, _State)]
        if saved != len(others):
            for state in self.states:
                state.load_own(Path(folder))
            return
        # Accelerate rejects a checkpoint that has fewer objects than are registered.
        _logger.warning("%s holds no state of byzccl, so only the rest is loaded", folder)
        self._withheld = [(i, s) for i, s in enumerate(self._registered) if isinstance(s, _State)]
        self._registered[:] = others

    def _register_again(self) -> None:
        for place, state in self._withheld:
            self._registered.insert(place, state)
        self._withheld = []


_checkpoints: weakref.WeakKeyDictionary[Accelerator, _Checkpoints] = weakref.WeakKeyDictionary()


def robustify(
    accelerator: Accelerator,
    model: object,
    rule: RuleLike = "guarded_mean(f=1)",
    **options: Any,
) -> ddp.Robust | fsdp.Robust:
    """Calls byzccl.robustify on `model`, which `accelerator.prepare()` has returned.

    `accelerator.save_state()` and `load_state()` then include the state of the returned object,
    with each rank's own momentum. A checkpoint that was saved without byzccl loads with a warning.
    """
    robust = _robustify(model, rule, **options)
    if accelerator not in _checkpoints:
        _checkpoints[accelerator] = _Checkpoints(accelerator)
    states = _checkpoints[accelerator].states
    states.append(_State(robust, len(states), accelerator.process_index))
    accelerator.register_for_checkpointing(states[-1])
    return robust
