# SPDX-License-Identifier: MIT
"""Handles for reductions in flight."""

from __future__ import annotations

import contextlib
import os
import threading
from typing import Protocol

import torch

from byzccl import _C, report
from byzccl._distributed.lifetime import check_process
from byzccl._inputs.arguments import optional_tensor_of, tensor_of
from byzccl.errors import Error, InvalidArgument, TransportError


class _Owner(Protocol):
    """The Communicator that has started a reduction."""

    def _fail(self, error: TransportError) -> None: ...


class Pending:
    """A reduction that may still be in flight.

    A tensor that is not contiguous gets its result when you call wait(), is_completed() or
    report().
    """

    def __init__(
        self,
        core: _C.Pending,
        owner: _Owner,
        target: torch.Tensor | None = None,
        flat: torch.Tensor | None = None,
    ) -> None:
        self._core = core
        self._owner: _Owner | None = owner  # keeps a temporary communicator alive
        self._target = target
        self._flat = flat
        self._maker = os.getpid()
        self._copy_lock = threading.Lock()

    def wait(self) -> bool:
        """Waits until the tensor holds the result, and returns True.

        Raises the reduction's error if it failed.
        """
        return self._wait(records_stream=True)

    def _wait(self, records_stream: bool) -> bool:
        """Without `records_stream`, the caller protects tensors that other streams allocated."""
        check_process(self._maker)
        try:
            self._core.wait(records_stream)
        except TransportError as error:
            if (owner := self._owner) is not None:
                owner._fail(error)
            raise
        with self._copy_lock:  # another thread may wait, too
            target, flat = self._target, self._flat
            if target is not None and flat is not None and flat is not target:
                target.copy_(flat.view(target.shape))
            self._target = None
            self._owner = None
        return True

    def is_completed(self) -> bool:
        """Returns whether wait() would return or raise at once."""
        check_process(self._maker)
        if not self._core.done():
            return False
        with contextlib.suppress(Error):
            self.wait()
        return True

    def report(self) -> report.Report:
        """Waits for the reduction, and returns its report."""
        self.wait()
        return report.read(self._core.report())


class Exchange:
    """One reduction over several buckets, from Communicator.begin().

    If you drop it before finish(), the other ranks get a MismatchError.
    """

    def __init__(self, core: _C.Exchange, owner: _Owner) -> None:
        self._core = core
        self._owner = owner
        self._maker = os.getpid()

    def add(self, tensor: torch.Tensor, previous: torch.Tensor | None = None) -> None:
        """Starts to exchange the bucket `tensor`. Do not use it until the reduction is done.

        It must be contiguous; finish() writes the result over it. Buckets may differ in dtype.
        `previous` is for centered_clipping only: the rule's previous output for these elements,
        with the layout of `tensor` and not overlapping it. Raises InvalidArgument.
        """
        check_process(self._maker)
        try:
            tensor_of(tensor, "tensor")
            optional_tensor_of(previous, "previous")
        except InvalidArgument as error:
            self._core.refuse(str(error))
            raise
        self._core.add(tensor, previous)

    def finish(self) -> Pending:
        """Ends the exchange. Call it once. The results are ready when the handle's wait() ends."""
        check_process(self._maker)
        return Pending(self._core.finish(), self._owner)
