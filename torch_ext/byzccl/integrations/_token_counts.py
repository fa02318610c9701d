# SPDX-License-Identifier: MIT
"""Counts the labels of each rank in the steps of Hugging Face's Trainer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch

from byzccl._training.robust import Robust
from byzccl.integrations._token_votes import TokenVotes

_MASKED = -100


def _depends_on(loss: torch.Tensor, tensor: torch.Tensor) -> bool:
    nodes, seen = [loss.grad_fn], set()
    while nodes:
        if (node := nodes.pop()) is not None and node not in seen:
            seen.add(node)
            nodes += [earlier for earlier, _ in node.next_functions]
    return tensor.grad_fn in seen


class TokenCounts:
    """The counts of the current step, and the votes of one Robust that follow from them."""

    def __init__(self, trainer: Any, robust: Robust) -> None:
        self._trainer = trainer
        self._counts: torch.Tensor | None = None
        """[ranks, batches] the labels that are not masked, in the batches of this step."""
        self.batch = 0
        """The index of the batch whose backward pass comes next."""
        self._total: torch.Tensor | None = None
        self._carries_count: bool | None = None
        """Whether the loss is divided by the tokens of all ranks; None until that is known."""
        self._votes = TokenVotes(robust)
        own = torch.tensor([self._votes.voter], device=trainer.accelerator.device)
        self._voters: list[int] = trainer.accelerator.gather(own).tolist()

    def begin_step(self, batches: Sequence[Any], most: int, total: Any) -> Any:
        """Gathers the counts of a step of at most `most` batches, of which this rank has `batches`.

        `total` is the Trainer's divisor, or None. Returns the one that the Trainer must use.
        """
        self._counts, self.batch = None, 0
        own = [self._count(batch) for batch in batches]
        if not own or None in own:
            return total
        accelerator, args = self._trainer.accelerator, self._trainer.args
        counts = torch.zeros(1, max(most, len(own)), dtype=torch.int64, device=accelerator.device)
        for index, count in enumerate(own):
            counts[0, index] = count
        self._counts = accelerator.gather(counts).cpu()
        if self._carries_count is None:
            if not (torch.is_tensor(total) and args.average_tokens_across_devices):
                self._carries_count = False
            else:  # Many models and subclasses accept the divisor, and ignore it.
                self._total = total = total.float().requires_grad_().clone()
        return total

    def _count(self, batch: object) -> Any:
        """Returns the number of labels that are not masked; None unless tokens have labels."""
        if not isinstance(batch, Mapping):
            return None
        labels = batch.get("shift_labels", batch.get("labels"))
        if not isinstance(labels, torch.Tensor) or labels.ndim < 2 or labels.is_floating_point():
            return None
        if "shift_labels" not in batch and getattr(self._trainer, "_loss_shifts_labels", False):
            labels = labels[..., 1:]
        return (labels != _MASKED).sum()

    def vote(self, loss: torch.Tensor) -> AbstractContextManager[float]:
        """Returns the context for the backward pass of `loss`, which yields the loss's scale."""
        if self._counts is None:
            return nullcontext(1)
        if self._total is not None:
            accelerator, total, self._total = self._trainer.accelerator, self._total, None
            uses = torch.tensor(int(_depends_on(loss, total)), device=accelerator.device)
            self._carries_count = bool(accelerator.reduce(uses, "sum"))
        # ZeRO-2 and ZeRO-3 reduce the gradient of each batch separately.
        each = getattr(self._trainer.model_wrapped, "zero_optimization_partition_gradients", bool)()
        counts = self._counts[:, self.batch] if each else self._counts.sum(1)
        return self._votes.cast(counts.tolist(), self._voters, bool(self._carries_count))
