# SPDX-License-Identifier: MIT
"""Robust gradients in Lightning's Trainer. Fabric needs nothing more than byzccl.robustify."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from byzccl import fsdp
from byzccl._messages import warn_in_python
from byzccl._training import robust_state
from byzccl._watch import watching
from byzccl.ddp import Robust, robustify
from byzccl.errors import FaultyDeviceError, InvalidArgument
from byzccl.integrations import _strategy
from byzccl.integrations._needs import needs

with needs("lightning"):
    from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy, Strategy

_KEY = "byzccl"
_Path = str | os.PathLike[str]


def _restore(robust: Robust | fsdp.Robust, state: object, own: Mapping[str, Any] | None) -> None:
    try:
        robust.load_state_dict(robust_state.with_own_part(state, own))
    except InvalidArgument as error:  # The model may have changed.
        warn_in_python(f"byzccl restarts its state: {error}", UserWarning, stacklevel=3)


def _is_fitting(strategy: Any) -> bool:
    module = strategy.lightning_module
    return module is not None and bool(module.trainer.state.fn == "fit")


class _LogsMetrics(Strategy):
    """Gives robust.metrics() to the loggers every `log_every_n_steps` steps, and after a fault."""

    robust: Robust | fsdp.Robust | None = None
    _logged_period = 0

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        super().on_train_batch_start(batch, batch_idx)
        self._log_metrics(is_due=False)

    def on_exception(self, exception: BaseException) -> None:
        if isinstance(exception, FaultyDeviceError):
            self._log_metrics(is_due=True)
        super().on_exception(exception)

    def _log_metrics(self, is_due: bool) -> None:
        module: Any = self.lightning_module
        step, every = module.trainer.global_step, module.trainer.log_every_n_steps
        before, self._logged_period = self._logged_period, every and (step + 1) // every
        if self.robust is not None and (is_due or self._logged_period != before):
            for logger in module.trainer.loggers:
                logger.log_metrics(self.robust.metrics(), step)
                logger.save()


class RobustDDPStrategy(_strategy.Arguments, _LogsMetrics, DDPStrategy):
    """Lightning's DDPStrategy, with the robust aggregate of `rule` in place of the mean.

        trainer = Trainer(strategy=RobustDDPStrategy(), devices=8)

    Lightning itself drops communication hooks on the CPU; this strategy works there too.
    Checkpoints of the Trainer hold the state of `robust`. With `momentum`, every rank but the first
    keeps its own in a folder `byzccl_rank_N` beside the checkpoint.
    """

    robust: Robust | None = None
    """Reports and counts, once the model is set up for training."""
    _state: Mapping[str, Any] | None = None
    _own: Mapping[str, Any] | None = None
    __init__ = _strategy.Arguments.__init__

    def configure_ddp(self) -> None:
        super().configure_ddp()
        self.robust = robustify(self.model, self._rule, **self._options)
        if self._watch is not None:
            watching.watch(self.robust, **self._watch)
        state, own, self._state, self._own = self._state, self._own, None, None
        if state is not None:
            _restore(self.robust, state, own)

    def save_checkpoint(self, checkpoint: dict[str, Any], *where: Any, **options: Any) -> None:
        filepath, *more = where or (options.pop("filepath"),)
        if self.robust is not None:
            state = checkpoint[_KEY] = self.robust.state_dict()
            if self._has_own_file():
                own = robust_state.own_part(state)
                self.checkpoint_io.save_checkpoint(own, self._own_file(filepath), *more, **options)
        super().save_checkpoint(checkpoint, filepath, *more, **options)

    def load_checkpoint(self, *where: Any, **options: Any) -> dict[str, Any]:
        checkpoint_path, *more = where or (options.pop("checkpoint_path"),)
        checkpoint: dict[str, Any] = super().load_checkpoint(checkpoint_path, *more, **options)
        # fit() loads its checkpoint before it wraps the model. No other load resumes a training.
        resumes = _is_fitting(self) and self.model is self.lightning_module
        self._state, self._own = checkpoint.get(_KEY) if resumes else None, None
        if robust_state.has_momentum(self._state or {}) and not self.is_global_zero:
            if os.path.islink(checkpoint_path):  # as with save_last="link"
                checkpoint_path = os.path.realpath(checkpoint_path)
            with suppress(FileNotFoundError):  # load_state_dict() then warns
                self._own = self.checkpoint_io.load_checkpoint(self._own_file(checkpoint_path))
        return checkpoint

    def remove_checkpoint(self, filepath: _Path) -> None:
        if self._has_own_file():
            self.checkpoint_io.remove_checkpoint(self._own_file(filepath))
        super().remove_checkpoint(filepath)

    def _has_own_file(self) -> bool:
        has_momentum = self.robust is not None and self.robust._has_momentum
        return has_momentum and not self.is_global_zero

    def _own_file(self, checkpoint: _Path) -> str:
        # Use a subfolder: under SLURM, Lightning would mistake a file next to the checkpoint for a
        # newer checkpoint.
        folder, name = os.path.split(checkpoint)
        return os.path.join(folder, f"byzccl_rank_{self.global_rank}", name)


class RobustModelParallelStrategy(_strategy.Arguments, _LogsMetrics, ModelParallelStrategy):
    """Lightning's ModelParallelStrategy, with the robust aggregate of `rule` in place of the mean.

        strategy = RobustModelParallelStrategy(
            "krum(f=1)", data_parallel_size=8, tensor_parallel_size=1
        )

    The module's `configure_model` applies fully_shard, for FSDP2 or HSDP. Checkpoints of the
    Trainer hold the state of `robust`. `fit` raises the errors of byzccl.fsdp.robustify.
    """

    robust: fsdp.Robust | None = None
    """Reports and counts, once the model is set up for training."""
    _guarded: object = None
    __init__ = _strategy.Arguments.__init__

    def setup(self, trainer: Any) -> None:
        super().setup(trainer)
        # A second fit() may train the same module.
        if _is_fitting(self) and self.model is not self._guarded:
            assert self.model is not None
            self.robust = fsdp.robustify(self.model, self._rule, **self._options)
            self._guarded = self.model
            if self._watch is not None:
                watching.watch(self.robust, **self._watch)

    def save_checkpoint(self, checkpoint: dict[str, Any], *where: Any, **options: Any) -> None:
        if self.robust is not None:
            checkpoint[_KEY] = self.robust.state_dict()
        super().save_checkpoint(checkpoint, *where, **options)

    def load_checkpoint(self, *where: Any, **options: Any) -> dict[str, Any]:
        """This strategy loads a checkpoint after setup(), so `robust` exists by then."""
        checkpoint: dict[str, Any] = super().load_checkpoint(*where, **options)
        if self.robust is not None and _KEY in checkpoint and _is_fitting(self):
            _restore(self.robust, checkpoint[_KEY], None)
        return checkpoint
