# SPDX-License-Identifier: MIT
"""Robust gradients in a training loop with Accelerate."""

from __future__ import annotations

import pickle
import weakref
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from byzccl._messages import say
from byzccl._robust import Robust
from byzccl._torch.requirements import require
from byzccl._training import robust_state
from byzccl.integrations._context_parallel import warn_of_split_sequences
from byzccl.integrations._needs import needs
from byzccl.integrations.local_sgd import RobustModelAverager
from byzccl.models import _robustify
from byzccl.rule import RuleLike

if TYPE_CHECKING:
    from byzccl import ddp, fsdp

with needs("accelerate"):
    from accelerate import Accelerator, local_sgd


def _read(file: Path) -> Any:
    return torch.load(file, "cpu", weights_only=True)


class _Unused:
    """Takes the place of a state that byzccl has read itself, among Accelerate's custom objects."""

    def load_state_dict(self, state: object) -> None:
        pass


def _custom_states(folder: Path, registered: int) -> dict[int, Any]:
    """Returns the states that earlier releases saved as custom objects, by their index."""
    count = len(list(folder.glob("custom_checkpoint_*.pkl")))
    found = {}
    for index in range(count if count > registered else 0):
        with suppress(pickle.UnpicklingError):  # Another object may have saved any class.
            state = _read(folder / f"custom_checkpoint_{index}.pkl")
            if isinstance(state, Mapping) and {"rule", "excluded", "broken"} <= state.keys():
                found[index] = state
    return found


class _Checkpoints:
    """The hooks of one Accelerator's save_state() and load_state().

    The states have files of their own, because Accelerate loads custom objects only into a job
    that has registered equally many.
    """

    def __init__(self, accelerator: Accelerator) -> None:
        self._accelerator = weakref.proxy(accelerator)
        self._models: object = None
        self._robusts: list[weakref.ref[Robust]] = []
        accelerator.register_save_state_pre_hook(self._save)
        accelerator.register_load_state_pre_hook(self._load)

    def add(self, robust: Robust) -> None:
        # free_memory() replaces this list before a retry, and Accelerate then counts from 0 again.
        if self._accelerator._models is not self._models:
            self._models, self._robusts = self._accelerator._models, []
        self._robusts.append(weakref.ref(robust))

    def _each(self, folder: str) -> Iterator[tuple[int, Robust, Path, Path]]:
        """Yields each Robust with its number, the file of rank 0's state, and this rank's file."""
        rank = self._accelerator.process_index
        for number, reference in enumerate(self._robusts):
            if (robust := reference()) is not None:
                stem = Path(folder) / f"byzccl_{number}"
                yield number, robust, Path(f"{stem}.pt"), Path(f"{stem}_rank_{rank}.pt")

    def _custom_objects(self) -> list[object]:
        objects: list[object] = self._accelerator._custom_objects
        objects[:] = [each for each in objects if not isinstance(each, _Unused)]
        return objects

    def _save(self, models: object, weights: object, folder: str) -> None:
        self._custom_objects()
        for _, robust, first, own in self._each(folder):
            state = robust.state_dict()
            self._accelerator.save(state, first, safe_serialization=False)  # on the main process
            if self._accelerator.process_index != 0 and robust_state.has_momentum(state):
                torch.save(robust_state.own_part(state), own)

    def _load(self, models: object, folder: str) -> None:
        objects = self._custom_objects()
        custom = _custom_states(Path(folder), len(objects))
        for index in custom:
            objects.insert(index, _Unused())
        older = list(custom.values())[-len(self._robusts) :]  # The others predate a retry.
        for number, robust, first, own in self._each(folder):
            if first.exists() or number < len(older):
                state = _read(first) if first.exists() else older[number]
                own_part = _read(own) if own.exists() else None
                robust.load_state_dict(robust_state.with_own_part(state, own_part))
            else:
                say("state-absent", checkpoint=folder, place="")


_checkpoints: weakref.WeakKeyDictionary[Accelerator, _Checkpoints] = weakref.WeakKeyDictionary()


def robustify(
    accelerator: Accelerator,
    model: object,
    rule: RuleLike | None = None,
    *,
    against: str | None = None,
    **options: Any,
) -> ddp.Robust | fsdp.Robust:
    """Calls byzccl.robustify on `model`, which `accelerator.prepare()` has returned.

    `accelerator.save_state()` and `load_state()` then include the state of the returned object,
    with each rank's own momentum, in files `byzccl_*.pt`. A checkpoint that was saved without
    byzccl, or by another number of ranks, loads with a warning. Under DeepSpeed, convert the latter
    with ds_to_universal, and put the result in place of its folder `pytorch_model`.
    """
    require(accelerator, "_custom_objects _models", "accelerate")
    warn_of_split_sequences(accelerator)
    robust = _robustify(model, rule, against=against, **options)
    if accelerator not in _checkpoints:
        _checkpoints[accelerator] = _Checkpoints(accelerator)
    _checkpoints[accelerator].add(robust)
    return robust


class RobustLocalSGD(local_sgd.LocalSGD):
    """Accelerate's LocalSGD, with a robust aggregate of the parameters in place of their mean.

        with RobustLocalSGD(accelerator, model, local_sgd_steps=8) as local_sgd:

    The keywords are those of byzccl.integrations.local_sgd.RobustModelAverager. A parameter is
    averaged if it has required a gradient at the start or at any step().
    """

    robust: fsdp.Robust | None = None
    """Reports and counts; None if LocalSGD is disabled, as it is in a single process."""

    def __init__(
        self,
        accelerator: Accelerator,
        model: torch.nn.Module,
        local_sgd_steps: int,
        enabled: bool = True,
        **options: Any,
    ) -> None:
        require(local_sgd.LocalSGD, "_sync_and_avg_model_params", "accelerate")
        super().__init__(accelerator, model, local_sgd_steps, enabled)
        if self.enabled:
            self._averager = RobustModelAverager(model, local_sgd_steps, **options)
            self.robust = self._averager.robust
            self._trained = {p for p in model.parameters() if p.requires_grad}

    def step(self) -> None:
        if self.enabled:  # A GAN, for example, freezes its parts in turn.
            self._trained.update(p for p in self.model.parameters() if p.requires_grad)
        super().step()

    def _sync_and_avg_model_params(self) -> None:
        self._averager._average([p for p in self.model.parameters() if p in self._trained])
