# SPDX-License-Identifier: MIT
"""Verifies one process under `byzccl run`. sitecustomize calls the public functions."""

from __future__ import annotations

import atexit
import json
import multiprocessing.util
import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType

import torch.distributed as dist
from torch.utils.data import get_worker_info

from byzccl import _C
from byzccl._base.settings import settings_of
from byzccl._monitor.sources.checks import Checks
from byzccl._monitor.verifier.resumption import Resumption
from byzccl._monitor.verifier.steps import StepEnd
from byzccl._monitor.verifier.verifier import Verifier
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.compiler import follow_compilations
from byzccl._torch.tensors import is_capturing
from byzccl.errors import FaultyDeviceError

_TRAINER = "BYZCCL_RUN_TRAINER"
"""This variable holds the id of a process that trains, so its children know that they help it."""
_ONLY_BEGINNING = (
    "the script has run no step of an optimizer and no backward(), so only the beginning of the "
    "job was verified: use byzccl.verify(manual_steps=True)"
)


class _ScriptVerifier(Verifier):
    """Does for a script what a program does around byzccl.verify()."""

    is_first = False
    """Whether the command itself has started this process."""

    def __init__(self, options: str, status: str) -> None:
        given = json.loads(options)
        self.thread, self.has_trained, self._status = threading.get_ident(), False, status
        self._unfollow: Callable[[], None] = lambda: None
        super().__init__(
            settings_of(given, only_observes=True),
            given["log"],
            _C.MAX_VERIFIED_BYTES,
            manual=False,
        )
        self._resumption = Resumption()
        if multiprocessing.parent_process() is not None:  # If forked, it runs no exit handlers.
            multiprocessing.util.Finalize(None, self._close_at_end, exitpriority=0)

    def _begin(self, checks: Checks) -> None:
        """Dynamo reads variables when it is imported, and the script may still set them."""
        checks.begin_early()

    def pause_in_compilations(self) -> None:
        if self._updates is None:
            self._unfollow = follow_compilations(self._core.pause)

    def follow_steps(self) -> None:
        if self._updates is None and self._checks is not None:
            self._checks.restart()
            super()._begin(self._checks)
            self._unfollow()
            # It must precede the handlers that end the job's groups.
            atexit.unregister(self._close_at_end)
            atexit.register(self._close_at_end)

    def close(self) -> None:
        if os.getpid() == self._process and self._is_launcher():
            self._core.release(0)  # Its children may have written to its tensors, as in Hogwild.
        self._unfollow()
        try:
            super().close()
        except FaultyDeviceError as error:
            _write_status(self._status, error.exit_code)
            raise

    def _is_launcher(self) -> bool:
        return not self.has_trained and os.path.exists(self._status)

    def note_training(self) -> None:
        if not self.has_trained:
            self.has_trained, os.environ[_TRAINER] = True, str(os.getpid())
            self._follow_rank()
            _write_status(self._status)

    def _end_step(self, end: StepEnd, is_new_group: bool) -> None:
        self.note_training()
        super()._end_step(end, is_new_group)

    def _act(self) -> None:
        try:
            super()._act()
        except FaultyDeviceError as error:
            _write_status(self._status, error.exit_code)
            _exit_if_uncaught()
            raise

    def _may_begin_run(self) -> bool:
        """The job goes on if start() replaces this verifier."""
        return _verifiers.get(self._process) is self and super()._may_begin_run()

    def _report_end(self, cause: str) -> None:
        """A launcher may build an optimizer and leave the training to its children."""
        if self._rank != 0 or _verifiers.get(self._process) is not self:
            return
        if not self.has_trained:
            if self._is_launcher() or not (self.is_first and self.verified().verified):
                return
            _write_status(self._status)
            cause = _ONLY_BEGINNING
        elif self._may_begin_run():
            super()._report_end(cause)
        said = self._source.summary()
        if not self.metrics()["byzccl/checks"]:
            cause = cause or self._cause or "the job ended before all ranks had reported one"
            said += f". No check was completed, because {cause}"
        verdicts = ", ".join(
            f"rank {each.job_rank} " * (each.outcome != "collective") + f'"{each.outcome}"'
            for each in self.verdicts()
        )
        _say(f"{said}. Verdicts: {verdicts or 'none'}")


_verifiers: dict[int, _ScriptVerifier] = {}
"""By process, because a forked child inherits it."""
_unverified: set[int] = set()


def after_torch(options: str, status: str) -> None:
    """Verifies the beginning of the command's own process, which may never train."""
    verifier = _verifiers[os.getpid()] = _ScriptVerifier(options, status)
    verifier.is_first = True


def after_dynamo() -> None:
    if (verifier := _verifiers.get(os.getpid())) is not None:
        verifier.pause_in_compilations()


def start(options: str, status: str, is_training: bool) -> None:
    """It is called when an optimizer is built, and with `is_training` before each backward pass."""
    process = os.getpid()
    verifier = _verifiers.get(process)
    if verifier is not None and verifier.has_trained:
        return
    if get_worker_info() is not None or is_in_backward() or is_capturing():
        return
    if verifier is None and not _is_rank():
        if is_training and process not in _unverified:
            _unverified.add(process)
            _write_status(status)
            _say(
                f"process {process} is not verified, because it has no process group of its own. "
                "Call byzccl.verify() in it, unless other processes write to its tensors"
            )
        return
    if verifier is None or verifier.thread != threading.get_ident():
        if verifier is not None:  # One thread has built the optimizer, and another one trains.
            _verifiers.pop(process).close()
        verifier = _verifiers[process] = _ScriptVerifier(options, status)
    verifier.follow_steps()
    if is_training:
        verifier.note_training()


def _is_rank() -> bool:
    """A child without a group may share its parameters, as in Hogwild, so results do not repeat."""
    if dist.is_initialized():
        return all(each._group() is not dist.group.WORLD for each in _verifiers.values())
    is_helper = os.environ.get(_TRAINER, str(os.getpid())) != str(os.getpid())
    return multiprocessing.parent_process() is None and not is_helper


def _write_status(path: str, *exit_code: int) -> None:
    with suppress(OSError), open(path, "ab") as file:
        file.write(bytes(exit_code))


def _say(text: str) -> None:
    with suppress(OSError, ValueError):  # The script may have closed the stream.
        print(f"byzccl: {text}", file=sys.stderr)


def _exit_if_uncaught() -> None:
    """The hook is set this late because torch and loggers replace it."""
    show = sys.excepthook

    def excepthook(
        kind: type[BaseException], error: BaseException, at: TracebackType | None
    ) -> None:
        if not isinstance(error, FaultyDeviceError):
            show(kind, error, at)
            return
        if "TORCHELASTIC_ERROR_FILE" in os.environ:
            from torch.distributed.elastic.multiprocessing.errors import ErrorHandler

            # When one rank has ended, torchrun terminates those that are still exiting, and may
            # show that signal as the root cause. It follows up with SIGKILL if an exit hangs.
            with suppress(ValueError):  # Only the main thread may set a handler.
                signal.signal(signal.SIGTERM, signal.SIG_IGN)
            try:
                raise error
            except FaultyDeviceError:  # The handler reads the exception that is being handled.
                ErrorHandler().record_exception(error)
        else:
            print(f"byzccl.{kind.__name__}: {error}", file=sys.stderr)
        sys.exit(error.exit_code)

    if getattr(show, "__module__", None) != __name__:
        sys.excepthook = excepthook
