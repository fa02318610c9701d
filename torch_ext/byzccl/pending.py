# SPDX-License-Identifier: MIT
"""Handles for reductions in flight."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Sequence
from typing import Protocol

import torch

from byzccl import _C, report
from byzccl._distributed.future_thread import FutureThread
from byzccl._distributed.lifetime import check_process
from byzccl._inputs.arguments import optional_tensor_of, tensor_of
from byzccl.errors import Error, InvalidArgument, TransportError


class _Owner(Protocol):
    """The Communicator that has started a reduction."""

    _futures: FutureThread

    def _fail(self, error: TransportError) -> None: ...


class Pending:
    """A reduction that may still be in flight.

    A tensor that is not contiguous gets its result when you call wait(), is_completed() or
    report(), or when its future completes.
    """

    def __init__(
        self,
        core: _C.Pending,
        owner: _Owner,
        target: torch.Tensor | None = None,
        flat: torch.Tensor | None = None,
        buckets: Sequence[torch.Tensor] = (),
    ) -> None:
        self._core = core
        self._owner: _Owner | None = owner  # keeps a temporary communicator alive
        self._target = target
        self._flat = flat
        self._results = list(buckets) if target is None else [target]
        self._futures = owner._futures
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
                with torch.inference_mode(target.is_inference()):  # Each thread has its own mode.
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

    def get_future(self) -> torch.futures.Future[list[torch.Tensor]]:
        """Returns a future whose value is a list with the tensor, or with an exchange's buckets.

        As with torch's NCCL backend, a CUDA future completes once the work is enqueued. Its wait()
        orders the current stream after the result, and its callbacks run on streams that are
        ordered so too. The call waits for other ranks only in such a callback, and for a CUDA
        tensor that is not contiguous. The communicator's next reduction or future waits until this
        one and its callbacks have completed, so a callback may start another reduction.

        If the reduction fails, the future raises a RuntimeError with the error's type and message.
        The handle's wait() raises the error itself.
        """
        check_process(self._maker)
        gpus = [each.device for each in self._results[:1] if each.is_cuda]
        start: torch.futures.Future[object] = torch.futures.Future(devices=[*gpus])

        def finish(_: object) -> list[torch.Tensor]:
            """torch runs this on a stream of its pool, so the caller's stream is not delayed."""
            self.wait()
            return self._results

        def complete() -> None:
            with torch.cuda.device(gpus[0]) if gpus else contextlib.nullcontext():
                start.set_result(None)

        # Unlike set_exception(), the error of a callback also reaches C++ code such as DDP's.
        future = start.then(finish)
        if gpus and not self._results[0].is_contiguous():
            with contextlib.suppress(Error):
                self.wait()
            start.set_result(self._results)  # This orders the future after the copy.
        else:
            self._futures.add(self._core, complete)
        return future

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
        self._buckets: list[torch.Tensor] = []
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
        self._buckets.append(tensor)

    def finish(self) -> Pending:
        """Ends the exchange. Call it once. The results are ready when the handle's wait() ends."""
        check_process(self._maker)
        buckets, self._buckets = self._buckets, []
        return Pending(self._core.finish(), self._owner, buckets=buckets)
