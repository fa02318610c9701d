# SPDX-License-Identifier: MIT
"""Robust gradients in Hugging Face's Trainer."""

from __future__ import annotations

import logging
from typing import Any

from byzccl._training import robust_state
from byzccl.ddp import Robust, robustify
from byzccl.ddp._wrappers import ddp_of
from byzccl.integrations import needs
from byzccl.rule import RuleLike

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

    robust: Robust | None = None
    """Reports and counts, once training has begun."""

    def __init__(
        self, trainer: Trainer, rule: RuleLike = "guarded_mean(f=1)", **options: Any
    ) -> None:
        """`options` are keywords for byzccl.ddp.robustify."""
        self._trainer = trainer
        self._rule = rule
        self._options = options
        self._model: object = None

    def on_train_begin(self, args: object, state: Any, control: object, **event: Any) -> None:
        model = ddp_of(self._trainer)
        if model is not self._model:  # a second train() may reuse the same DDP
            self.robust = robustify(model, self._rule, **self._options)
            self._model = model
            fresh = self.robust.state_dict() if state.global_step > 0 else None
            if fresh and (fresh["parameters"] or robust_state.has_momentum(fresh)):
                logging.getLogger("byzccl").warning(
                    "the Trainer's checkpoints hold no state of byzccl, so momentum and the memory "
                    "of the rule restart at step %d",
                    state.global_step,
                )
