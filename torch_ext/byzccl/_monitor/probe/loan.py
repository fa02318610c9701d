# SPDX-License-Identifier: MIT
"""Lends the majority's parameters to a rank whose own differ, so that a probe can still test it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

import torch

from byzccl._monitor.probe.peers import Peers
from byzccl._monitor.probe.trial import Model
from byzccl._monitor.replicas.checksums import values_of


class Loan(NamedTuple):
    parameter: str
    size: int
    """In bytes."""
    source: int
    borrowers: Sequence[int]


@contextmanager
def lending(peers: Peers, model: Model, loans: Sequence[Loan]) -> Iterator[None]:
    """This is a collective operation. A borrower keeps its own values on the host meanwhile."""
    with ExitStack() as stack:
        for loan in loans:
            message = torch.empty(loan.size, dtype=torch.uint8, device="cpu")
            values = values_of(model.parameters[loan.parameter])
            if values is not None and peers.rank == loan.source:
                message.view(values.dtype).view(values.shape).copy_(values)
            peers.broadcast(message, loan.source)
            if values is not None and peers.rank in loan.borrowers:
                stack.callback(values.copy_, values.to("cpu", copy=True))
                values.copy_(message.view(values.dtype).view(values.shape))
        yield
