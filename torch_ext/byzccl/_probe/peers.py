# SPDX-License-Identifier: MIT
"""The connection between the ranks of a probe.

It is a Gloo backend of its own, on the hosts. So it needs no place in the order of the job's
collectives, also in the middle of a backward pass, and the rule's traffic does not include it.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from typing import Any

import torch
from torch._C._distributed_c10d import PrefixStore, ProcessGroupGloo

from byzccl._inputs.input_limits import MIB
from byzccl._inputs.timeouts import in_milliseconds
from byzccl._inputs.user_input import error_line
from byzccl.communicator import Communicator
from byzccl.errors import Error

PATIENCE = 5.0
"""The seconds for which a rank waits for the others before a probe is postponed."""
_MAX_JSON = 16 * MIB


class Impossible(Error):
    """No probe of this job can succeed any more. The message gives the reason."""


class Peers:
    """All methods but meet() must be called on all ranks, and raise Impossible if one is lost."""

    def __init__(self, communicator: Communicator) -> None:
        self.rank, self.size = communicator.rank, communicator.size
        self._store = PrefixStore("probe", communicator.store)
        assert communicator._options.timeout is not None
        self._timeout = in_milliseconds(communicator._options.timeout)
        self._gloo: Any = None
        self._failure = ""

    def meet(self, key: str) -> bool:
        """Returns whether all ranks have called this with `key` in time. All get the same answer.

        No rank can know that the others are about to run the same forward pass: it may be
        evaluating alone, while they wait for it in a barrier.
        """
        store, answer, is_last = self._store, f"{key}/answer", False
        deadline, pause = time.monotonic() + PATIENCE, 1e-4
        try:
            is_last = store.add(key, 1) == self.size
            while not (is_last or store.check([answer]) or time.monotonic() > deadline):
                time.sleep(pause)
                pause = min(1.3 * pause, 0.05)
        finally:  # A rank that a signal handler interrupts withdraws.
            has_met = store.compare_set(answer, "", "yes" if is_last else "no") == b"yes"
        if not has_met:
            return False
        self.agree(0)  # All ranks have read the answer.
        if is_last:
            store.delete_key(key)
            store.delete_key(answer)
        return True

    def agree(self, number: int) -> bool:
        """Returns whether all ranks give the same number, after log2(n) messages."""
        extremes = torch.tensor([number, -number], device="cpu")
        for round in range((self.size - 1).bit_length()):
            theirs = torch.empty_like(extremes)
            to, source = ((self.rank + sign * 2**round) % self.size for sign in (1, -1))
            self._wait(
                lambda gloo: gloo.recv([theirs], source, 0),  # noqa: B023
                lambda gloo: gloo.send([extremes], to, 0),  # noqa: B023
            )
            extremes = torch.maximum(extremes, theirs)
        return bool(extremes[0] == -extremes[1])

    def gather(self, own: torch.Tensor) -> torch.Tensor:
        """Returns `own` [...] of all ranks, as [n, ...] on the CPU."""
        table = torch.empty(self.size, *own.shape, dtype=own.dtype, device="cpu")
        self._wait(lambda gloo: gloo.allgather(list(table), own.cpu().contiguous()))
        return table

    def gather_json(self, own: object) -> list[Any]:
        """Returns each rank's value, which consists of the types of JSON."""
        text = json.dumps(own).encode()
        size = max(self.gather_sizes(len(text), _MAX_JSON))
        table = self.gather(torch.frombuffer(bytearray(text.ljust(size)), dtype=torch.uint8))
        return [json.loads(bytes(row)) for row in table.tolist()]

    def gather_sizes(self, own: int, limit: int) -> list[int]:
        sizes: list[int] = self.gather(torch.tensor([own], device="cpu")).flatten().tolist()
        if not 0 <= min(sizes) <= max(sizes) <= limit:
            raise Impossible(f"a rank has announced a message of more than {limit:,} bytes")
        return sizes

    def broadcast(self, message: torch.Tensor, source: int) -> None:
        self._wait(lambda gloo: gloo.broadcast(message, source))

    def close(self, reason: str) -> None:
        """Closes the connections, so that no other rank waits for this one."""
        self._gloo, self._failure = None, reason

    def _wait(self, *starts: Callable[[Any], Any]) -> None:
        if self._failure:
            raise Impossible(self._failure)
        try:
            if self._gloo is None:
                self._gloo = ProcessGroupGloo(self._store, self.rank, self.size, self._timeout)
            for work in [start(self._gloo) for start in starts]:
                work.wait()
        except RuntimeError as error:  # The next reduction names a rank that is lost.
            self.close(f"a rank did not answer: {error_line(error)}")
            raise Impossible(self._failure) from None
