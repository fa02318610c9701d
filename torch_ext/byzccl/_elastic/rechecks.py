# SPDX-License-Identifier: MIT
"""Compares the replicas again after a rejoin, because only steps reveal state that is missing."""

from __future__ import annotations

import math

import torch

from byzccl._collectives.communicator import Communicator
from byzccl._collectives.reduction_sequence import ReductionSequence
from byzccl._elastic.transfer import Replica
from byzccl._messages import MISSING_STATE, say
from byzccl.errors import DriftError


class Rechecks:
    """Checks 1, 2, 4, ... steps after a rejoin or a repair, and after the last step.

    The checks never end, because a missing counter may show only after thousands of steps, when a
    loss scale grows.
    """

    def __init__(self, replica: Replica, steps: int) -> None:
        self._replica, self._steps = replica, steps
        self._communicator: Communicator | None = None
        self._since = 0
        self._has_joined = self._has_stepped = self._has_warned = False

    def begin(self, communicator: Communicator, step: int, votes: bool) -> bool:
        """Returns whether the new group needs checks, which then own the communicator.

        It is a collective. A group needs none if all its processes have just started together.
        """
        flag = torch.tensor([math.nan if self._has_joined or not votes else 0.0], device="cpu")
        is_rejoin = bool(ReductionSequence(communicator).reduce(flag, "mean", torch.isnan))
        self._has_joined, self._has_warned, self._since = True, False, step
        self._communicator = communicator if is_rejoin else None
        return is_rejoin

    def after_step(self, step: int) -> None:
        """Raises InvalidArgument for state that cannot be sent, and DriftError."""
        if not self._has_stepped:  # An optimizer has no state before its first step.
            self._has_stepped = True
            self._replica.check_transferable()
        is_due = (step - self._since).bit_count() == 1 or step == self._steps
        if self._communicator is None or not is_due:
            return
        try:
            if not self._replica.heal(ReductionSequence(self._communicator)):
                return
        except DriftError as error:
            raise DriftError(f"{error}. {MISSING_STATE}", error.drifts, error.camps) from None
        self._since = step
        if not self._has_warned:
            self._has_warned = True
            say("state-missing-after-rejoin", at=step)

    def close(self) -> None:
        if self._communicator is not None:
            self._communicator.close()
            self._communicator = None
