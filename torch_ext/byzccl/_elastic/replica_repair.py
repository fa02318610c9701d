# SPDX-License-Identifier: MIT
"""Runs check_replicas() among the damaged ranks and a few others, while the rest wait.

These ranks connect for the purpose. So the cost does not grow with the job, and a failure does not
affect the communicator of the gradients.
"""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, nullcontext, suppress

import torch

from byzccl import _C
from byzccl._distributed.reduction_sequence import ReductionSequence
from byzccl._distributed.store_meeting import meet, timed
from byzccl._elastic import drift
from byzccl._elastic.replica_parts import Part
from byzccl._messages import library_muted, say
from byzccl._training.voters import MeshCommunicator
from byzccl.communicator import Communicator
from byzccl.errors import DriftError, Error, MismatchError
from byzccl.options import CommunicatorOptions

Tensors = Mapping[str, Mapping[str, torch.Tensor]]
"""For each parameter, its values under "", and its state."""

_TRIES = 3
"""If the ranks do not meet before so many steps, the repair waits for the next check."""


class Repair:
    def __init__(
        self, job: Communicator, nonce: str, donors: list[int], wanted: Mapping[int, list[str]]
    ) -> None:
        """Each rank in `wanted` is to get those parameters, as most of the `donors` hold them."""
        self._job, self._donors, self._wanted = job, donors, wanted
        self._store, self._key = timed(job.store), f"repair/{nonce}/{donors[0]}"
        self._tried: set[int] = set()
        self.is_over = False

    def attempt(self, step: int, has_met: bool, own: Tensors | None, also: Sequence[str]) -> None:
        """Call it on all replicas. `own` is None on a rank that has fallen behind since the check.

        All damaged ranks get the parameters in `also` too.
        """
        if step in self._tried:
            return
        self._tried.add(step)
        job, interrupts = self._job, list[Exception]()
        ranks = [k for k in job.left if (k - job.rank) % job._options.parts == 0]
        team = [k for k in (*self._donors, *self._wanted) if k in ranks][: _C.most_vectors]
        try:
            has_met = has_met or meet(
                self._store, f"{self._key}/{step}", job.rank, ranks, interrupts
            )
            self.is_over = has_met or len(self._tried) == _TRIES
            if not has_met:
                raise Error("the ranks did not begin a step at about the same time")
            if job.rank in team:
                self._run(team, own, also)
            elif team:
                self._wait()
        except (Error, torch.OutOfMemoryError) as error:
            if self.is_over and job.rank in self._wanted:
                say("repair-failed", job_ranks=[job._job_ranks[job.rank]], error=error)
        if interrupts:
            raise interrupts[0]

    def _wait(self) -> None:
        """In the next reduction, a long repair would count against the timeout."""
        last, since = None, (start := time.monotonic())
        while not self._store.has([f"{self._key}/done"]):
            if (progress := self._store.get(f"{self._key}/progress")) != last:
                last, since = progress, time.monotonic()
            elif time.monotonic() - since > 2 * self._job._timeout_ms / 1000:
                return
            time.sleep(_C.poll_pause(self._job.size, time.monotonic() - start).total_seconds())

    def _run(self, team: list[int], own: Tensors | None, also: Sequence[str]) -> None:
        job = self._job
        ranks = torch.tensor([[job.global_ranks[rank]] for rank in team], device="cpu")
        # The GPUs are full by now, and NCCL allocates for each peer and channel.
        options = CommunicatorOptions(timeout=job._options.timeout, max_channels=1)
        with ExitStack() as stack:
            stack.callback(self._store.put, f"{self._key}/done", "yes")
            among = stack.enter_context(closing(MeshCommunicator(ranks, job.device, options)))
            behind, _ = ReductionSequence(among).gather(ranks.new_tensor([own is None]))
            if own is None or behind.any():
                raise Error("a rank has run out of data")
            # check_replicas() would warn again of each tensor, and number the ranks differently.
            stack.enter_context(library_muted())
            names = sorted(set(also).union(*self._wanted.values()))
            listed = json.dumps([(name, key) for name in names for key in own.get(name, ())])
            taken = {*self._wanted[job.rank], *also} if job.rank in self._wanted else ()
            for name, key in json.loads(self._store.put_first(f"{self._key}/list", listed)):
                self._store.put(f"{self._key}/progress", f"{name}/{key}")
                tensor = own.get(name, {}).get(key, ranks[:0])
                copy = tensor.clone(memory_format=torch.contiguous_format)
                # State is a rank's own if others lack it, disagree on it, or keep zeros instead.
                with suppress(MismatchError, DriftError) if key else nullcontext():
                    votes = ReductionSequence(among, votes=job.rank in self._donors)
                    drift.check(votes, [Part(name, copy)], heal=True)
                    if name in taken and (not key or copy.view(-1).view(torch.uint8).any()):
                        tensor.copy_(copy)
            self._store.remove([f"{self._key}/list", f"{self._key}/progress"])
