# SPDX-License-Identifier: MIT
"""Handles for reductions in flight."""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections.abc import Sequence
from typing import Protocol

import torch

from byzccl import _C
from byzccl._base.operands import as_real, check_not_recorded, operand_of
from byzccl._base.timeouts import Timeout, in_milliseconds, in_seconds
from byzccl._collectives.future_thread import FutureThread
from byzccl._collectives.lifetime import check_process
from byzccl._collectives.pending_calls import CopyBack, PendingCalls
from byzccl._rules import report
from byzccl.errors import Error, InvalidArgument, TransportError, WaitTimeoutError

_SLICE = 0.05
"""The seconds within which a wait notices a signal."""
_DEVICE_PAUSE = 0.0001
"""The seconds between two queries of a device."""


class _Owner(Protocol):
    """The Communicator that has started a reduction."""

    _futures: FutureThread
    _calls: PendingCalls

    def _fail(self, error: TransportError) -> None: ...


class Pending:
    """A reduction that may still be in flight.

    A communicator completes its calls in order. Once wait(), is_completed(), report() or a future
    has shown that one call has ended, the tensors of all earlier calls have their results too.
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
        self._results = list(buckets) if target is None else [target]
        self._copy = None
        if target is not None and flat is not None and flat is not target:
            self._copy = CopyBack(target, flat)
        self._futures = owner._futures
        self._calls = owner._calls
        self._number = self._calls.add(core, self._copy)
        self._maker = os.getpid()

    def wait(self, timeout: Timeout = None) -> bool:
        """Waits until the tensor holds the result, and returns True.

        Raises the reduction's error if it failed, and WaitTimeoutError (a RuntimeError) if
        `timeout` passes first.

        Args:
            timeout: a timedelta or seconds. As in torch, None and 0 set no limit besides the
                communicator's own, and with a limit the host also waits for a CUDA device.
        """
        if timeout is not None and in_seconds(timeout) != 0:
            self._await_end(in_milliseconds(timeout).total_seconds())
        return self._wait(records_stream=True)

    def _await_end(self, seconds: float) -> None:
        check_process(self._maker)
        deadline = time.monotonic() + seconds
        try:
            while not self._core.done():
                if (left := deadline - time.monotonic()) <= 0:
                    raise WaitTimeoutError(
                        f"the reduction has not ended within {seconds:g} s. It continues, so you "
                        "can call wait() again"
                    )
                if self._core.wait_for(math.ceil(1000 * min(left, _SLICE))):
                    time.sleep(_DEVICE_PAUSE)
        except BaseException:
            self._calls.note_abandoned(self._core)
            raise

    def _wait(self, records_stream: bool) -> bool:
        """Without `records_stream`, the caller protects tensors that other streams allocated."""
        check_process(self._maker)
        try:
            self._core.wait(records_stream)
        except Error as error:
            if isinstance(error, TransportError) and (owner := self._owner) is not None:
                owner._fail(error)
            self._calls.note_end(self._number, self._core)
            raise
        except BaseException:  # It comes from a signal handler.
            self._calls.note_abandoned(self._core)
            raise
        self._calls.note_end(self._number, self._core)
        if self._copy is not None:
            self._copy.run()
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
        if gpus and self._copy is not None:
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


class Finished(Pending):
    """The handle of an asynchronous call that the operator has made, or that a fake group skips."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self._results = [tensor]

    def wait(self, timeout: Timeout = None) -> bool:
        return True

    def is_completed(self) -> bool:
        return True

    def get_future(self) -> torch.futures.Future[list[torch.Tensor]]:
        future: torch.futures.Future[list[torch.Tensor]] = torch.futures.Future()
        future.set_result(self._results)
        return future

    def report(self) -> report.Report:
        raise Error(
            "a call has no report if it is traced or transformed, has a wrapper tensor, or is made "
            'in a group with the backend "fake"'
        )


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
            check_not_recorded("Exchange.add")
            bucket = as_real(operand_of(tensor, "tensor"))
            before = None if previous is None else as_real(operand_of(previous, "previous"))
        except InvalidArgument as error:
            self._core.refuse(str(error))
            raise
        self._core.add(bucket, before)
        self._buckets.append(tensor)

    def finish(self) -> Pending:
        """Ends the exchange. Call it once. The results are ready when the handle's wait() ends."""
        check_process(self._maker)
        buckets, self._buckets = self._buckets, []
        return Pending(self._core.finish(), self._owner, buckets=buckets)
