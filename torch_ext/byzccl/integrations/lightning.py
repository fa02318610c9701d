# SPDX-License-Identifier: MIT
"""Robust gradients in Lightning's Trainer. Fabric needs nothing more than byzccl.robustify."""

from __future__ import annotations

import os
import warnings
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from byzccl import fsdp
from byzccl._training import robust_state
from byzccl.ddp import Robust, robustify
from byzccl.errors import InvalidArgument
from byzccl.integrations import needs
from byzccl.rule import RuleLike

with needs("lightning"):
    from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy

_KEY = "byzccl"
_Path = str | os.PathLike[str]


def _restore(robust: Robust | fsdp.Robust, state: object, own: Mapping[str, Any] | None) -> None:
    try:
        robust.load_state_dict(robust_state.with_own_part(state, own))
    except InvalidArgument as error:  # Lightning may resume with a different number of ranks.
        warnings.warn(f"byzccl restarts its state: {error}", UserWarning, stacklevel=3)


class RobustDDPStrategy(DDPStrategy):
    """Lightning's DDPStrategy, with the robust aggregate of `rule` in place of the mean.

        trainer = Trainer(strategy=RobustDDPStrategy("krum(f=1)"), devices=8)

    Lightning itself drops communication hooks on the CPU; this strategy works there too.
    Checkpoints of the Trainer hold the state of `robust`. With `momentum`, every rank but the first
    keeps its own in a folder `byzccl_rank_N` beside the checkpoint.
    """

    robust: Robust | None = None
    """Reports and counts, once the model is set up for training."""

    def __init__(
        self,
        rule: RuleLike = "guarded_mean(f=1)",
        options: Mapping[str, Any] | None = None,
        **strategy: Any,
    ) -> None:
        """`options` are keywords for robustify; all other keywords go to DDPStrategy."""
        super().__init__(**strategy)
        self._rule = rule
        self._options = dict(options or {})
        self._state: Mapping[str, Any] | None = None
        self._own: Mapping[str, Any] | None = None

    def configure_ddp(self) -> None:
        super().configure_ddp()
        self.robust = robustify(self.model, self._rule, **self._options)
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
        self._state, self._own = checkpoint.get(_KEY), None  # the model is not wrapped yet
        if self._state is not None and self._has_own_file():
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
        return bool(self._options.get("momentum")) and not self.is_global_zero

    def _own_file(self, checkpoint: _Path) -> str:
        # Use a subfolder: under SLURM, Lightning would mistake a file next to the checkpoint for a
        # newer checkpoint.
        folder, name = os.path.split(checkpoint)
        return os.path.join(folder, f"byzccl_rank_{self.global_rank}", name)


class RobustModelParallelStrategy(ModelParallelStrategy):
    """Lightning's ModelParallelStrategy, with the robust aggregate of `rule` in place of the mean.

        strategy = RobustModelParallelStrategy(
            "krum(f=1)", data_parallel_size=8, tensor_parallel_size=1
        )

    The module's `configure_model` applies fully_shard, for FSDP2 or HSDP. Checkpoints of the
    Trainer hold the state of `robust`. `fit` raises the errors of byzccl.fsdp.robustify.
    """

    robust: fsdp.Robust | None = None
    """Reports and counts, once the model is set up for training."""

    def __init__(
        self,
        rule: RuleLike = "guarded_mean(f=1)",
        options: Mapping[str, Any] | None = None,
        **strategy: Any,
    ) -> None:
        """`options` are keywords for robustify; all other keywords go to ModelParallelStrategy."""
        super().__init__(**strategy)
        self._rule = rule
        self._options = dict(options or {})
        self._guarded: object = None

    def setup(self, trainer: Any) -> None:
        super().setup(trainer)
        # A second fit() may train the same module.
        if trainer.state.fn == "fit" and self.model is not self._guarded:
            assert self.model is not None
            self.robust = fsdp.robustify(self.model, self._rule, **self._options)
            self._guarded = self.model

    def save_checkpoint(self, checkpoint: dict[str, Any], *where: Any, **options: Any) -> None:
        if self.robust is not None:
            checkpoint[_KEY] = self.robust.state_dict()
        super().save_checkpoint(checkpoint, *where, **options)

    def load_checkpoint(self, *where: Any, **options: Any) -> dict[str, Any]:
        """This strategy loads a checkpoint after setup(), so `robust` exists by then."""
        checkpoint: dict[str, Any] = super().load_checkpoint(*where, **options)
        if self.robust is not None and _KEY in checkpoint:
            _restore(self.robust, checkpoint[_KEY], None)
        return checkpoint
