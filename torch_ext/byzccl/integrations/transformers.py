# SPDX-License-Identifier: MIT
"""Robust gradients in Hugging Face's Trainer."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

from byzccl._training import robust_state
from byzccl.integrations import needs
from byzccl.models import _robustify
from byzccl.rule import RuleLike

if TYPE_CHECKING:
    from byzccl import ddp, fsdp

with needs("transformers"):
    from transformers import Trainer, TrainerCallback


class RobustCallback(TrainerCallback):
    """Replaces the mean of a Trainer's gradients by the robust aggregate of `rule`.

        trainer = Trainer(model, args, train_dataset=dataset)
        trainer.add_callback(RobustCallback(trainer, "krum(f=1)"))
        trainer.train()

    The Trainer wraps the model when training begins, and does not pass the wrapper to callbacks.
    That is why this callback takes the Trainer.
    """

    robust: ddp.Robust | fsdp.Robust | None = None
    """Reports and counts, once training has begun."""

    def __init__(
        self, trainer: Trainer, rule: RuleLike = "guarded_mean(f=1)", **options: Any
    ) -> None:
        """`options` are keywords for byzccl.robustify."""
        self._trainer = trainer
        self._rule = rule
        self._options = options
        self._model: object = None

    def on_train_begin(self, args: object, state: Any, control: object, **event: Any) -> None:
        model = self._trainer.model_wrapped
        if model is not self._model:  # a second train() may reuse the same wrapper
            self.robust = _robustify(self._trainer, self._rule, **self._options)
            self._model = model
            fresh = self.robust.state_dict() if state.global_step > 0 else None
            if fresh and (fresh["parameters"] or robust_state.has_momentum(fresh)):
                logging.getLogger("byzccl").warning(
                    "the Trainer's checkpoints hold no state of byzccl, so momentum and the memory "
                    "of the rule restart at step %d",
                    state.global_step,
                )
