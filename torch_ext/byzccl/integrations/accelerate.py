# SPDX-License-Identifier: MIT
"""Robust gradients in a training loop with Accelerate."""

from __future__ import annotations

import os
import pickle
import re
import shutil
import weakref
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from byzccl._messages import say
from byzccl._robustify import _robustify
from byzccl._rules.rule import RuleLike
from byzccl._torch.requirements import require
from byzccl._training import robust_state
from byzccl._training.robust import Robust
from byzccl.integrations import _checkpoints
from byzccl.integrations._context_parallel import warn_of_split_sequences
from byzccl.integrations._needs import needs
from byzccl.integrations._wrapping import around
from byzccl.integrations.local_sgd import RobustModelAverager

if TYPE_CHECKING:
    from byzccl import ddp, fsdp

with needs("accelerate"):
    from accelerate import Accelerator, local_sgd

_NUMBERED = "checkpoint_*[0-9]"
"""The folders of `automatic_checkpoint_naming`."""
_WHOLE = f"{_NUMBERED}/random_states_0.pkl"
"""Accelerate writes this file after the models and optimizers."""


def _number(checkpoint: Path) -> int:
    return int(re.findall("[0-9]+", checkpoint.name)[0])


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
        self._has_loaded = False
        # Those hooks run after Accelerate has read the model, deleted folders and chosen one.
        around(accelerator, "save_state")(self._save_state)
        around(accelerator, "load_state")(self._load_state)
        around(accelerator, "end_training")(self._end_training)

    def add(self, robust: Robust) -> None:
        # free_memory() replaces this list before a retry, and Accelerate then counts from 0 again.
        if self._accelerator._models is not self._models:
            self._models, self._robusts = self._accelerator._models, []
        self._robusts.append(weakref.ref(robust))

    def _living(self) -> list[Robust]:
        return [robust for reference in self._robusts if (robust := reference()) is not None]

    def _log(self) -> Path | None:
        return next(filter(None, map(_checkpoints.log_of, self._living())), None)

    def _folder(self) -> Path:
        return Path(self._accelerator.project_dir, "checkpoints")

    def _save_state(self, save: Any, *arguments: Any, **keywords: Any) -> Any:
        folder = self._check_and_save(save, *arguments, **keywords)
        if self._accelerator.is_main_process:
            _checkpoints.record(next(filter(_checkpoints.log_of, self._living()), None), folder)
        return folder

    def _check_and_save(self, save: Any, *arguments: Any, **keywords: Any) -> Any:
        config = self._accelerator.project_configuration
        # In all other jobs, many programs call save_state() on the main process alone.
        is_sharded = self._accelerator.distributed_type in ("FSDP", "DEEPSPEED")
        if config.automatic_checkpoint_naming or is_sharded:
            for robust in self._living():
                _checkpoints.check_model(robust)
        if not config.automatic_checkpoint_naming:
            return save(*arguments, **keywords)
        if (number := _checkpoints.from_first_rank(self._rotate)) is None:
            return save(*arguments, **keywords)
        limit, config.total_limit, config.iteration = config.total_limit, None, number
        try:
            return save(*arguments, **keywords)
        finally:
            config.total_limit = limit

    def _rotate(self) -> int | None:
        """Makes room as Accelerate would. Returns the next folder's number; None without a log."""
        if (log := self._log()) is None:
            return None
        config, folder = self._accelerator.project_configuration, self._folder()
        saved = sorted(folder.glob(_NUMBERED), key=_number)
        excess = 0 if config.total_limit is None else len(saved) + 1 - config.total_limit
        old = saved[: max(excess, 0)]
        needed = _checkpoints.protected(folder, log, _WHOLE) if old else ()
        for each in set(old).difference(file.parent for file in needed):
            shutil.rmtree(each)
        # Accelerate overwrites none, and a checkpoint that was spared or passed over is in its way.
        new = folder / f"checkpoint_{config.iteration}"
        must_follow = saved and (self._has_loaded or new in old)
        return max(int(config.iteration), _number(saved[-1]) + 1 if must_follow else 0)

    def _load_state(self, load: Any, input_dir: Any = None, *more: Any, **keywords: Any) -> Any:
        if input_dir is not None:
            if self._accelerator.is_main_process:
                _checkpoints.warn_if_doubtful(os.path.expanduser(input_dir), self._log())
        elif self._accelerator.project_configuration.automatic_checkpoint_naming:
            input_dir = _checkpoints.from_first_rank(self._latest)
        self._has_loaded = True
        return load(input_dir, *more, **keywords)

    def _latest(self) -> Path | None:
        log = self._log()
        found = log and _checkpoints.latest([self._folder()], log, _WHOLE)
        return None if found is None else found.parent

    def _end_training(self, end: Any) -> None:
        """Closing searches the model, but unlike check_model(), it compares no replicas.

        By now, the main process has often converted its own for an export, or is the only one left.
        """
        try:
            for robust in self._living():
                if robust._watch is not None:
                    robust.watch.close()
        finally:
            end()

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
                _checkpoints.load_empty_state(robust, None)  # Accelerate counts no updates.


_hooks: weakref.WeakKeyDictionary[Accelerator, _Checkpoints] = weakref.WeakKeyDictionary()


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

    `save_state()` first calls `check_model()` where all ranks must save: under FSDP2 and DeepSpeed,
    and with `automatic_checkpoint_naming`. With that naming and a run log, `total_limit` spares the
    checkpoints that a restart may need, and `load_state()` without a folder takes the newest that
    is clean or unchecked. It raises InvalidArgument if all may be damaged. A folder is obeyed, with
    a warning if it may be damaged. `end_training()` closes `robust.watch`.
    """
    require(accelerator, "_custom_objects _models", "accelerate")
    warn_of_split_sequences(accelerator)
    robust = _robustify(model, rule, against=against, **options)
    if accelerator not in _hooks:
        _hooks[accelerator] = _Checkpoints(accelerator)
    _hooks[accelerator].add(robust)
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
