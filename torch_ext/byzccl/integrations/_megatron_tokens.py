# SPDX-License-Identifier: MIT
"""Counts the tokens of each rank in Megatron-Core's steps, under calculate_per_token_loss.

finalize_model_grads() is told the count, but with overlap_grad_reduce the reductions begin before
that. So it is also taken from the function by which Megatron's schedules compute each loss.
"""

from __future__ import annotations

import functools
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
import torch.distributed as dist
from megatron.core.pipeline_parallel import schedules

from byzccl import fsdp
from byzccl.integrations._buckets import before_each_pass
from byzccl.integrations._token_votes import TokenVotes
from byzccl.integrations._wrapping import around

_ATTRIBUTE = "_byzccl_tokens"


@functools.cache
def _count_in_schedules() -> None:
    @around(schedules, "forward_step_calc_loss")
    def counted(loss_of: Any, model: Any, *arguments: Any, **keywords: Any) -> Any:
        loss, count = loss_of(model, *arguments, **keywords)
        if (tokens := vars(model).get(_ATTRIBUTE)) is not None and torch.is_grad_enabled():
            tokens.add(count)
        return loss, count


class Tokens:
    """The counts of one model's current step, and the votes that follow from them."""

    def __init__(self, model: Any, robust: fsdp.Robust) -> None:
        self._model = model
        self._votes = TokenVotes(robust)
        self._own: torch.Tensor | None = None
        self._counts: list[int] | None = None
        before_each_pass(model, self._wrap_finalize)
        vars(model)[_ATTRIBUTE] = self
        _count_in_schedules()

    def add(self, count: torch.Tensor) -> None:
        self._own = count.clone() if self._own is None else self._own + count

    def are_known(self) -> bool:
        return self._own is not None

    def forget(self) -> None:
        self._own = self._counts = None

    def vote(self) -> AbstractContextManager[float]:
        """Returns the context in which a reduction starts, which yields the gradient's scale.

        The first call of a step gathers the counts, and waits for the device.
        """
        if self._own is None:
            return nullcontext(1)
        group = self._model.intra_dp_cp_group
        if self._counts is None:
            own = self._own.to(self._model.buffers[0].grad_data.device, torch.int64).reshape(1)
            dist.all_gather_into_tensor(gathered := own.new_empty(group.size()), own, group)
            self._counts = gathered.tolist()
        return self._votes.cast(self._counts, range(group.size()), carries_count=True)

    def _wrap_finalize(self) -> None:
        """Training loops set that function after they have built the model."""
        config = self._model.config
        finalize = config.finalize_model_grads_func
        if finalize is None or hasattr(finalize, _ATTRIBUTE):
            return

        def told(chunks: Any, num_tokens: Any = None, *rest: Any, **named: Any) -> None:
            for chunk in chunks:
                if num_tokens is not None and _ATTRIBUTE in vars(chunk):
                    vars(chunk)[_ATTRIBUTE]._own = num_tokens
            finalize(chunks, num_tokens, *rest, **named)

        setattr(told, _ATTRIBUTE, True)  # One wrapper serves all models that share the config.
        config.finalize_model_grads_func = told
