# SPDX-License-Identifier: MIT
"""Robust gradients in Lightning's Trainer. Fabric needs nothing more than byzccl.robustify."""

from __future__ import annotations

import inspect
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from byzccl import fsdp
from byzccl._monitor.watch import watching
from byzccl._torch.requirements import require
from byzccl._training import robust_state
from byzccl.ddp import Robust, robustify
from byzccl.errors import FaultyDeviceError, InvalidArgument
from byzccl.integrations import _checkpoints, _strategy
from byzccl.integrations._needs import needs

with needs("lightning"):
    from lightning.pytorch.plugins.io import AsyncCheckpointIO
    from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy, Strategy

_KEY = "byzccl"
_Path = str | os.PathLike[str]
_KEPT = re.compile(r"\.kept-[0-9]+")
"""It marks a checkpoint that Lightning would have deleted or overwritten."""


def _restore(robust: Robust | fsdp.Robust, state: object, own: Any, step: int) -> None:
    if state is None:
        _checkpoints.restart_state(robust, "the checkpoint has none", step)
        return
    try:
        robust.load_state_dict(robust_state.with_own_part(state, own))
    except InvalidArgument as error:  # The model may have changed.
        _checkpoints.restart_state(robust, error, step)


def _is_followed(checkpoint: _Path) -> bool:
    """Only local files have times that a run log can judge. Hidden ones belong to the Tuner."""
    return "://" not in str(checkpoint) and not Path(checkpoint).name.startswith(".")


def _own_file(checkpoint: _Path, rank: int) -> str:
    # Use a subfolder: under SLURM, Lightning would mistake a file next to the checkpoint for a
    # newer checkpoint.
    folder, name = os.path.split(checkpoint)
    return os.path.join(folder, f"byzccl_rank_{rank}", name)


def _with_own_files(checkpoint: Path) -> list[Path]:
    folders = checkpoint.parent.glob("byzccl_rank_*")
    return [checkpoint, *filter(Path.exists, (each / checkpoint.name for each in folders))]


def _rename(checkpoint: Path, name: str) -> Path:
    for file in _with_own_files(checkpoint):
        file.rename(file.with_name(name))
    return checkpoint.with_name(name)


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


class _StartedElsewhere:
    """Stands in for the launcher that ModelParallelStrategy omits under torchrun or srun."""

    is_interactive_compatible = True

    def launch(self, function: Any, *arguments: Any, trainer: object, **keywords: Any) -> Any:
        return function(*arguments, **keywords)

    def kill(self, signum: int) -> None:
        """It has started no process."""


class _GuardsCheckpoints(Strategy):
    """Checks the model before a save, and lets the run log guide Lightning among checkpoints."""

    robust: Robust | fsdp.Robust | None = None
    _options: dict[str, Any]
    _watch: Mapping[str, Any] | None
    _is_training = False
    _wants_latest = False

    @property
    def _trainer(self) -> Any:
        assert self.lightning_module is not None
        return self.lightning_module.trainer

    def _log(self) -> Path | None:
        return _checkpoints.log_of(self.robust, self._watch, self._options)

    def _configure_launcher(self) -> None:
        """Only the launcher sees the `ckpt_path` of fit() before "last" has become a path."""
        super()._configure_launcher()
        launcher: Any = self.launcher or _StartedElsewhere()
        launcher.launch = partial(self._launch, launcher.launch)  # A spawn pickles it.
        self._launcher = launcher

    def _launch(self, launch: Any, function: Any, *arguments: Any, **keywords: Any) -> Any:
        require(keywords["trainer"], "_checkpoint_connector", "lightning")
        connector = keywords["trainer"]._checkpoint_connector
        require(connector, "_ckpt_path _user_managed", "lightning")
        given = inspect.signature(function).bind_partial(*arguments).arguments.get("ckpt_path")
        # Without a path, Lightning resumes by itself after an exception, and under SLURM.
        is_automatic = given is None and not connector._user_managed
        self._wants_latest = is_automatic or given in ("last", "hpc")
        return launch(function, *arguments, **keywords)

    def _chosen(self, path: _Path) -> _Path:
        """Returns the checkpoint to load when Lightning asks for `path`."""
        if not (_is_fitting(self) and path == self._trainer.ckpt_path and _is_followed(path)):
            return path
        if not self._wants_latest:
            if self.is_global_zero:
                _checkpoints.warn_if_doubtful(path, self._log())
            return path
        self._wants_latest = False
        chosen: _Path = _checkpoints.from_first_rank(lambda: self._instead_of(Path(path))) or path
        self._trainer._checkpoint_connector._ckpt_path = chosen
        return chosen

    def _instead_of(self, last: Path) -> str | None:
        if (log := self._log()) is None or not _checkpoints.may_be_damaged(last, log):
            return None
        others = (getattr(each, "dirpath", None) for each in self._trainer.checkpoint_callbacks)
        folders = dict.fromkeys(Path(each).resolve() for each in (last.parent, *others) if each)
        chosen = _checkpoints.latest(list(folders), log, f"*{last.suffix}")
        # The state of ModelCheckpoint in that checkpoint may list it as the best, by its old name.
        if chosen and not chosen.with_name(name := _KEPT.sub("", chosen.name)).exists():
            chosen = _rename(chosen, name)
        return None if chosen is None else str(chosen)

    def on_train_start(self) -> None:
        super().on_train_start()
        self._is_training, trainer = True, self._trainer
        # The strategy's own save_checkpoint() comes too late, because the model is read by then.
        if getattr(trainer.save_checkpoint, "func", None) != self._check_and_save:
            trainer.save_checkpoint = partial(self._check_and_save, trainer.save_checkpoint)

    def on_train_end(self) -> None:
        super().on_train_end()
        self._is_training = False
        _checkpoints.check_model(self.robust)

    def on_exception(self, exception: BaseException) -> None:
        self._is_training = False
        super().on_exception(exception)

    def _check_and_save(self, save: Any, filepath: _Path, *more: Any, **options: Any) -> None:
        if self._is_training:
            # After an exception or SLURM's signal, the other ranks may be anywhere.
            is_joint = not (self._trainer.interrupted or Path(filepath).match("hpc_ckpt_*"))
            if is_joint:
                _checkpoints.check_model(self.robust)
            self._keep_if_needed(filepath)
            if is_joint:
                self.barrier()  # No rank may overwrite a file that rank 0 is about to rename.
        save(filepath, *more, **options)
        is_written = not isinstance(self.checkpoint_io, AsyncCheckpointIO)
        if self.is_global_zero and _is_followed(filepath) and is_written:
            _checkpoints.record(self.robust, filepath)

    def remove_checkpoint(self, filepath: _Path) -> None:
        if not self._keep_if_needed(filepath):
            super().remove_checkpoint(filepath)
        elif self.is_global_zero:
            self._remove(Path(filepath))

    def _log_for(self, filepath: _Path) -> Path | None:
        """Returns the run log if that decides about the checkpoint, so that rank 0 acts for all."""
        return self._log() if self._is_training and _is_followed(filepath) else None

    def _remove(self, checkpoint: Path) -> None:
        for file in _with_own_files(checkpoint):
            super().remove_checkpoint(str(file))

    def _keep_if_needed(self, filepath: _Path) -> bool:
        """Renames a checkpoint that is about to go if a restart may need it, and deletes those
        that none needs any more. Returns whether the log decides."""
        if (log := self._log_for(filepath)) is None:
            return False
        if not self.is_global_zero:
            return True
        path = Path(filepath)
        pattern = f"*{path.suffix}"
        kept = [each for each in path.parent.glob(pattern) if _KEPT.search(each.name)]
        if kept or path.exists():
            # With save_last="link", a link may stand for the checkpoint.
            needed = {each.resolve() for each in _checkpoints.protected(path.parent, log, pattern)}
            if path.resolve() in needed and not path.is_symlink():
                # The name begins as before, so that "last" finds it if the next save is cut short.
                _rename(path, f"{path.stem}.kept-{path.stat().st_mtime_ns}{path.suffix}")
            for each in kept:
                if each.resolve() not in needed:
                    self._remove(each)
        return True


class RobustDDPStrategy(_strategy.Arguments, _GuardsCheckpoints, _LogsMetrics, DDPStrategy):
    """Lightning's DDPStrategy, with the robust aggregate of `rule` in place of the mean.

        trainer = Trainer(strategy=RobustDDPStrategy(), devices=8)

    Lightning itself drops communication hooks on the CPU; this strategy works there too.
    Checkpoints of the Trainer hold the state of `robust`. With `momentum`, every rank but the first
    keeps its own in a folder `byzccl_rank_N` beside the checkpoint.

    `robust.check_model()` runs before each save during training, and at its end. With a run log, a
    checkpoint that a restart may need is not deleted or overwritten, but gets `.kept-` and a number
    in its name until none does. If that of `ckpt_path="last"` or `"hpc"` may be damaged, `fit`
    takes the newest that is clean or unchecked, and raises InvalidArgument if there is none. A path
    is obeyed, with a warning if it may be damaged.
    """

    robust: Robust | None = None
    """Reports and counts, once the model is set up for training."""
    _loaded: tuple[object, object, int] | None = None
    """The arguments of _restore(), until `robust` exists."""
    __init__ = _strategy.Arguments.__init__

    def configure_ddp(self) -> None:
        super().configure_ddp()
        self.robust = robustify(self.model, self._rule, **self._options)
        if self._watch is not None:
            watching.watch(self.robust, **self._watch)
        loaded, self._loaded = self._loaded, None
        if loaded is not None:
            _restore(self.robust, *loaded)

    def save_checkpoint(self, checkpoint: dict[str, Any], *where: Any, **options: Any) -> None:
        filepath, *more = where or (options.pop("filepath"),)
        if self.robust is not None:
            state = checkpoint[_KEY] = self.robust.state_dict()
            if self._has_own_file():
                own = robust_state.own_part(state)
                file = _own_file(filepath, self.global_rank)
                self.checkpoint_io.save_checkpoint(own, file, *more, **options)
        super().save_checkpoint(checkpoint, filepath, *more, **options)

    def load_checkpoint(self, *where: Any, **options: Any) -> dict[str, Any]:
        path, *more = where or (options.pop("checkpoint_path"),)
        checkpoint: dict[str, Any] = super().load_checkpoint(
            path := self._chosen(path), *more, **options
        )
        # fit() loads its checkpoint before it wraps the model. No other load resumes a training.
        self._loaded = None
        if not (
            _is_fitting(self)
            and path == self._trainer.ckpt_path
            and self.model is self.lightning_module
        ):
            return checkpoint
        state, own = checkpoint.get(_KEY), None
        if robust_state.has_momentum(state or {}) and not self.is_global_zero:
            if os.path.islink(path):  # as with save_last="link"
                path = os.path.realpath(path)
            with suppress(FileNotFoundError):  # load_state_dict() then warns
                own = self.checkpoint_io.load_checkpoint(_own_file(path, self.global_rank))
        self._loaded = state, own, checkpoint.get("global_step", 0)
        return checkpoint

    def remove_checkpoint(self, filepath: _Path) -> None:
        if self._has_own_file() and self._log_for(filepath) is None:
            self.checkpoint_io.remove_checkpoint(_own_file(filepath, self.global_rank))
        super().remove_checkpoint(filepath)

    def _has_own_file(self) -> bool:
        has_momentum = self.robust is not None and self.robust._has_momentum
        return has_momentum and not self.is_global_zero


class RobustModelParallelStrategy(
    _strategy.Arguments, _GuardsCheckpoints, _LogsMetrics, ModelParallelStrategy
):
    """Lightning's ModelParallelStrategy, with the robust aggregate of `rule` in place of the mean.

        strategy = RobustModelParallelStrategy(
            "krum(f=1)", data_parallel_size=8, tensor_parallel_size=1
        )

    The module's `configure_model` applies fully_shard, for FSDP2 or HSDP. Checkpoints of the
    Trainer hold the state of `robust`, and are checked, kept and chosen as under
    RobustDDPStrategy. `fit` raises the errors of byzccl.fsdp.robustify.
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
        path, *more = where or (options.pop("checkpoint_path"),)
        checkpoint: dict[str, Any] = super().load_checkpoint(self._chosen(path), *more, **options)
        if self.robust is not None and _is_fitting(self):
            _restore(self.robust, checkpoint.get(_KEY), None, checkpoint.get("global_step", 0))
        return checkpoint
