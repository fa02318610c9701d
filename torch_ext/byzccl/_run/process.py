# SPDX-License-Identifier: MIT
"""Verifies one process under `byzccl run`. sitecustomize calls start()."""

from __future__ import annotations

import json
import multiprocessing.util
import os
import sys
import threading
from contextlib import suppress
from types import TracebackType

import torch.distributed as dist
from torch.utils.data import get_worker_info

from byzccl import _C
from byzccl._health.settings import settings_of
from byzccl._torch.autograd import is_in_backward
from byzccl._verify.checks import is_capturing
from byzccl._verify.resumption import Resumption
from byzccl._verify.steps import StepEnd
from byzccl._verify.verifier import Verifier
from byzccl.errors import FaultyDeviceError

_TRAINER = "BYZCCL_RUN_TRAINER"
"""This variable holds the id of a process that trains, so its children know that they help it."""


class _ScriptVerifier(Verifier):
    """Does for a script what a program does around byzccl.verify()."""

    def __init__(self, options: str, status: str) -> None:
        given = json.loads(options)
        self.thread, self.has_trained, self._status = threading.get_ident(), False, status
        super().__init__(settings_of(given), given["log"], _C.MAX_VERIFIED_BYTES, manual=False)
        self._resumption = Resumption()
        if multiprocessing.parent_process() is not None:  # If forked, it runs no exit handlers.
            multiprocessing.util.Finalize(None, self.close, exitpriority=0)

    def note_training(self) -> None:
        if not self.has_trained:
            self.has_trained, os.environ[_TRAINER] = True, str(os.getpid())
            self._follow_rank()
            _write_status(self._status)

    def _end_step(self, end: StepEnd, is_new_group: bool) -> None:
        self.note_training()
        try:
            super()._end_step(end, is_new_group)
        except FaultyDeviceError as error:
            _write_status(self._status, error.exit_code)
            _exit_if_uncaught()
            raise

    def _report_end(self, cause: str) -> None:
        """A launcher may build an optimizer and leave the training to its children."""
        if not self.has_trained or self._rank != 0:
            return
        said = str(self.verified())
        if self._replicas is not None:
            said += f"; {self._replicas.summary()}"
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
            verifier.close()
        verifier = _verifiers[process] = _ScriptVerifier(options, status)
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

            try:
                raise error
            except FaultyDeviceError:  # The handler reads the exception that is being handled.
                ErrorHandler().record_exception(error)
        else:
            print(f"byzccl.{kind.__name__}: {error}", file=sys.stderr)
        sys.exit(error.exit_code)

    if getattr(show, "__module__", None) != __name__:
        sys.excepthook = excepthook
