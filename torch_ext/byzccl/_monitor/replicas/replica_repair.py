# SPDX-License-Identifier: MIT
"""Finds a step before which all replicas are ready for a repair (replicas/repair.hpp)."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, closing

import torch

from byzccl import _C
from byzccl._collectives.communicator import Communicator
from byzccl._collectives.store_meeting import meet, timed
from byzccl._collectives.voters import MeshCommunicator
from byzccl._messages import library_muted, say
from byzccl.errors import Error
from byzccl.options import CommunicatorOptions

Buffers = Sequence[tuple[str, torch.Tensor]]

_TRIES = 3
"""If the ranks do not meet before so many steps, the repair waits for the next check."""


class Repair:
    def __init__(self, job: Communicator, plan: _C.RepairPlan, of: _C.ReplicaInspection) -> None:
        self._job, self._plan, self._inspection = job, plan, of
        self._is_damaged = job.rank in plan.wanted
        self._store = timed(job.store)
        self._tried: set[int] = set()
        self.is_over = False

    def attempt(
        self, step: int, has_met: bool, own: Sequence[object] | None, buffers: Buffers
    ) -> None:
        """Call it on all replicas. `own` is None if this one has fallen behind since the check."""
        if step in self._tried:
            return
        self._tried.add(step)
        job, interrupts = self._job, list[Exception]()
        ranks = [k for k in job.left if (k - job.rank) % job._options.parts == 0]
        try:
            has_met = has_met or meet(
                self._store, f"{self._plan.key}/{step}", job.rank, ranks, interrupts
            )
            self.is_over = has_met or len(self._tried) == _TRIES
            if not has_met:
                raise Error("the ranks did not begin a step at about the same time")
            self._run(own, buffers)
        except (Error, torch.OutOfMemoryError) as error:
            if self.is_over and self._is_damaged:
                say("repair-failed", job_ranks=[job._job_ranks[job.rank]], error=error)
        if interrupts:
            raise interrupts[0]

    def _run(self, own: Sequence[object] | None, buffers: Buffers) -> None:
        job, stack = self._job, ExitStack()

        def connect(team: list[int]) -> _C.Communicator:
            ranks = torch.tensor([[job.global_ranks[rank]] for rank in team], device="cpu")
            is_trusting = not job._options._is_checked
            options = CommunicatorOptions(
                "sharded" if is_trusting else "ring",
                job._options.timeout,
                "none" if is_trusting else "checked",
                planned=False,
                max_channels=1,  # The GPUs are full, and NCCL allocates for each peer and channel.
            )
            among = stack.enter_context(closing(MeshCommunicator(ranks, job.device, options)))
            # check_replicas() would warn again of each tensor, and number the ranks differently.
            stack.enter_context(library_muted())
            return among._open()

        with stack:
            _C.repair(job._open(), job.store, self._plan, self._inspection, own, buffers, connect)
