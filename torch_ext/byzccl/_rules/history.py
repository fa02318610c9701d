# SPDX-License-Identifier: MIT
"""The history filter, for loops that call a Communicator or aggregate in one process."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from byzccl import _C
from byzccl._base.arguments import count_of, tensor_of
from byzccl._rules.report import Report, read
from byzccl._rules.rule import RuleLike, core_rule
from byzccl.errors import InvalidArgument


class HistoryFilter:
    """Leaves out up to f ranks whose gradients deviate steadily, in front of a rule.

        history = byzccl.HistoryFilter()
        for gradient in ...:
            communicator.all_reduce(gradient, "krum(f=1)", history_filter=history).wait()

    Each rank keeps one object for each gradient that it reduces; robustify does that for
    `history=True`. docs/rules.md, section 11, has the definition and the memory.

    Args:
        seed: makes runs repeatable. With None the filter draws a secret seed, so that no bias can
            be fitted to its sketches.
    """

    def __init__(self, seed: int | None = None) -> None:
        self._core = _C.HistoryFilter(None if seed is None else count_of(seed, "seed"))
        self._report: _C.Report | None = None

    def aggregate(self, vectors: torch.Tensor, rule: RuleLike, step: int = 0) -> torch.Tensor:
        """Returns the aggregate [...] of `vectors` [n, ...], and adds them to the history.

        The result has their dtype and device, but is computed on the CPU. Row i must come from the
        same rank in every call, and n is at most 256. `step` and the errors are as in
        byzccl.aggregate.
        """
        stack = tensor_of(vectors, "vectors").detach()
        result, self._report = self._core.aggregate(
            stack.cpu(), core_rule(rule), count_of(step, "step")
        )
        return result.to(stack.device)

    @property
    def report(self) -> Report | None:
        """The report of the last aggregate(); None before the first."""
        return None if self._report is None else read(self._report)

    def state_dict(self) -> dict[str, Any]:
        """Returns the state for a checkpoint. It is equal on all ranks."""
        return {"history": tuple(self._core.state())}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continues from a state_dict() of any release. Raises InvalidArgument if malformed."""
        try:
            self._core.load(state["history"])
        except (TypeError, LookupError) as error:
            raise InvalidArgument("state must come from HistoryFilter.state_dict()") from error
