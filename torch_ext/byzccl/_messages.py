# SPDX-License-Identifier: MIT
"""Logs the messages of the table in csrc/health/message_table.cpp, and gives them to monitors."""

from __future__ import annotations

import logging
import threading
import warnings
import weakref
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from enum import IntEnum
from logging import ERROR, WARNING
from typing import Any, NamedTuple, Protocol

from byzccl import _C
from byzccl.errors import DriftError, FaultyDeviceError, TransportError


class Repeat(IntEnum):
    """Which occurrences of a message the monitor logs."""

    ALWAYS = 0
    ONCE = 1
    TENFOLD = 2

    def is_due(self, count: int) -> bool:
        return _C.is_due(self, count)


class Message(NamedTuple):
    """A row of the table. csrc/health/messages.hpp describes the fields."""

    seen: str
    action: str | Mapping[str, str]
    advice: str | Mapping[str, str]
    event: str
    level: int
    repeat: int
    alarm: str


SECTIONS = {
    title: {code: Message(*row) for code, row in rows.items()}
    for title, rows in _C.message_table().items()
}
MESSAGES = {code: message for section in SECTIONS.values() for code, message in section.items()}
SELFTEST = str(MESSAGES["other-group-link"].advice)
MISSING_STATE = str(MESSAGES["state-missing-after-rejoin"].advice)


class Logged(NamedTuple):
    """A warning or an error that other ranks may not have seen."""

    code: str
    step: int | None
    said: str
    seen: str
    job_ranks: Sequence[int] = ()
    """The ranks that it is about."""


def emit(warning: Logged, level: int) -> None:
    """The record gets the attribute `code`, and at the level ERROR the current traceback."""
    logging.getLogger("byzccl").log(
        level,
        "%s",
        _C.warning_text(warning),
        extra={"code": warning.code},
        exc_info=level >= ERROR or None,
    )


class Recorder(Protocol):
    def record_warning(self, warning: Logged) -> None:
        """Any thread may call it."""


recorders: weakref.WeakValueDictionary[int, Recorder] = weakref.WeakValueDictionary()
"""The open monitors of this process, by their id()."""
unrecorded: deque[Logged] = deque(maxlen=16)
"""The next monitor takes these warnings, which were logged while its job was set up."""
relaying: set[int] = set()
"""The threads that are logging a warning of the C++ library, which may hold its locks then."""
_muted: set[int] = set()


def _record(warning: Logged) -> None:
    held = _give_to_recorders(warning)
    # These may be the last references to a communicator, whose own thread must not destroy it.
    if held and threading.get_ident() != threading.main_thread().ident:
        with suppress(RuntimeError):  # Python starts no thread while it exits.
            threading.Thread(target=held.clear, name="byzccl-release", daemon=False).start()


def _give_to_recorders(warning: Logged) -> list[Recorder]:
    found = [each for weak in recorders.valuerefs() if (each := weak()) is not None]
    for recorder in found:
        recorder.record_warning(warning)
    if not found and not MESSAGES[warning.code].alarm:  # An alarm belongs to an earlier job.
        unrecorded.append(warning)
    return found


def say(
    code: str,
    step: int | None = None,
    level: int = 0,
    /,
    *,
    job_ranks: Sequence[Any] = (),
    **values: object,
) -> None:
    """Logs a message on this rank, and gives a warning to the monitors, for their run logs.

    Its entry blames the `job_ranks`. A source of the monitor yields a Notice instead.
    """
    announce(_C.make_warning(code, values, step, job_ranks), level)


def announce(warning: Logged, level: int = 0) -> None:
    """Like say(), for a message that is worded already."""
    level = level or MESSAGES[warning.code].level
    emit(warning, level)
    if level >= WARNING:
        _record(warning)


def warn_in_python(text: str, category: type[Warning], stacklevel: int) -> None:
    """Like warnings.warn(), for the warnings that programs filter that way. The run log gets it."""
    _record(Logged("python-warning", None, text, text))
    warnings.warn(text, category, stacklevel=stacklevel + 1)


def relay(code: str, seen: str, job_ranks: Sequence[int] = ()) -> None:
    """Like say(), for a warning of a communicator, which says in its own words what it has seen."""
    if (thread := threading.get_ident()) in _muted:
        return
    try:
        relaying.add(thread)
        announce(_C.with_advice(Logged(code, None, "", seen, job_ranks)))
    finally:
        relaying.discard(thread)


@contextmanager
def library_muted() -> Iterator[None]:
    """Drops the warnings and failures that the C++ library gives in this thread."""
    _muted.add(thread := threading.get_ident())
    try:
        yield
    finally:
        _muted.discard(thread)


def _in_job(ranks: Sequence[int], job_ranks: Sequence[int]) -> list[int]:
    return [job_ranks[rank] for rank in sorted(set(ranks)) if 0 <= rank < len(job_ranks)]


def failure(error: BaseException, job_ranks: Sequence[int] = ()) -> Logged:
    """Describes an exception. `job_ranks` are those of the communicator that has raised it."""
    ranks: Sequence[int] = error.suspects if isinstance(error, TransportError) else ()
    if isinstance(error, DriftError):
        ranks = [each.rank for each in error.drifts]
    seen = " ".join(f"{type(error).__name__}: {error}".split()).rstrip(".:")
    return _C.make_warning("step-failed", {"error": seen}, None, _in_job(ranks, job_ranks))


def record_failure(error: BaseException, job_ranks: Sequence[int] = ()) -> None:
    """Gives the monitors an exception that is about to reach the program."""
    if threading.get_ident() not in _muted and not isinstance(error, FaultyDeviceError):
        _record(failure(error, job_ranks))
