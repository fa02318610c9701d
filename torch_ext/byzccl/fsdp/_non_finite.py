# SPDX-License-Identifier: MIT
"""Shows the gradient of each parameter in FSDP's buffers to _C.NonFiniteGradients."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from byzccl._collectives.communicator import Communicator
from byzccl._torch.fsdp_groups import ParameterGroup
from byzccl.errors import Error
from byzccl.fsdp._buffer_layout import BufferLayout
from byzccl.fsdp._selections import Selections


class GroupGradients:
    """The parameters in the buffer of one group's next reduction."""

    def __init__(self, group: ParameterGroup) -> None:
        """Call it just before FSDP reduces the group."""
        layout, parameters = BufferLayout.of_next_reduction(group), group.parameters
        self.parameters = [parameters[index] for index in layout.offsets]
        self._sizes = layout.sizes()

    def fits(self, buffer: torch.Tensor, shards: int) -> bool:
        return bool(self._sizes) and buffer.numel() == shards * sum(self._sizes)

    def split(self, buffer: torch.Tensor, shards: int = 1) -> list[torch.Tensor]:
        """Returns a view [shards, size] for each parameter."""
        return list(buffer.view(shards, -1).split(self._sizes, dim=1))


class Isolation:
    """Keeps the gradients that stay non-finite out of the selections of one mesh."""

    def __init__(self, selections: Selections, among: Sequence[Communicator]) -> None:
        self._selections, self._among = selections, among
        self.core = selections.non_finite
        self._next: dict[ParameterGroup, GroupGradients] = {}

    def begin_step(self) -> None:
        """Call it on all ranks, once in each backward pass."""
        if len(self._among) > 1:  # Ranks would disagree on whether a reduction has failed.
            return
        selections = self._selections
        rule, communicator = selections.parsed_rule, self._among[0]._open()
        ballot = selections.step._ballot()
        self.core.begin_step(selections.tally, communicator, rule, ballot, selections.may_isolate)

    def before_reduction(self, group: ParameterGroup) -> None:
        if self.core.is_on:
            self._next[group] = GroupGradients(group)

    def expects(self, group: ParameterGroup) -> bool:
        """Returns whether the group's next reduction needs take()."""
        return group in self._next

    def take(
        self, group: ParameterGroup, buffer: torch.Tensor, shards: int = 1
    ) -> GroupGradients | None:
        """Returns None in an ordinary step, and for a buffer of an unknown layout."""
        gradients = self._next.pop(group, None)
        is_known = gradients is not None and gradients.fits(buffer, shards)
        return gradients if is_known and self.core.is_on else None

    def set_aside(
        self,
        buffers: Sequence[tuple[GroupGradients, torch.Tensor]],
        shards: int = 1,
    ) -> torch.Tensor | None:
        """Call it on all ranks before these buffers are sent. Returns the argument of restore()."""
        parameters = [each for gradients, _ in buffers for each in gradients.parameters]
        views = [each for gradients, buffer in buffers for each in gradients.split(buffer, shards)]
        if not self.core.isolates:
            self.core.look(parameters, views)
            return None
        selections = self._selections
        try:
            ballot = selections.step._ballot()
            return self.core.set_aside(self._among[0]._open(), ballot, parameters, views)
        except Error as error:
            selections.fail(error)
            return None

    def restore(self, aside: torch.Tensor | None, results: Sequence[torch.Tensor]) -> None:
        if aside is not None:
            self.core.restore(aside, list(results))
