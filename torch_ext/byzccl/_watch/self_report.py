# SPDX-License-Identifier: MIT
"""Self-reports: where a rank's gradient was not finite, or deviated most.

Only the rank itself has seen its whole gradient, so it reports this to the others through the
store.
"""

from __future__ import annotations

import contextlib
import json
import time
from typing import NamedTuple

from torch.distributed import Store

from byzccl import _C
from byzccl.errors import Error

_LIMIT_MS = 1000
_MAX_LETTERS = 300


class SelfReport(NamedTuple):
    """The parameter that a rank reports about its own gradient; empty if the rank does not know."""

    parameter: str = ""
    bucket: int | None = None
    parameters: int = 0


def _read(text: bytes) -> SelfReport:
    """Parses a self-report. The text is untrusted, so a malformed one gives an empty report."""
    try:
        parameter, bucket, parameters = json.loads(text[:4096])
        numbers = type(parameters) is int and (bucket is None or type(bucket) is int)
        if not (numbers and isinstance(parameter, str)):
            return SelfReport()
    except (ValueError, TypeError):
        return SelfReport()
    shown = "".join(c if c.isprintable() else "?" for c in parameter[:_MAX_LETTERS])
    return SelfReport(shown, bucket, parameters)


class SelfReports:
    """The self-reports of all ranks. Only a rank's first report on a topic counts."""

    def __init__(self, store: Store, rank: int) -> None:
        self._store = _C.TimedStore(store, _LIMIT_MS)
        self._rank = rank
        self._known: dict[str, SelfReport] = {}

    def give(self, topic: str, own: _C.NotFinite | SelfReport | None) -> None:
        """Publishes this rank's report. Further calls on the same topic do nothing."""
        key = f"{topic}/{self._rank}"
        if key in self._known:
            return
        mine = SelfReport(own.parameter, own.bucket, own.parameters) if own else SelfReport()
        self._known[key] = mine
        with contextlib.suppress(Error):  # if the store is gone, the others do without the report
            self._store.put(key, json.dumps(mine))

    def of(self, topic: str, rank: int, seconds: float = 0.0) -> SelfReport:
        """Returns a rank's report, or an empty one if none has arrived after `seconds`."""
        key = f"{topic}/{rank}"
        deadline = time.monotonic() + seconds
        while key not in self._known:
            try:
                text = self._store.get(key)
            except Error:
                return SelfReport()
            if text is not None:
                self._known[key] = _read(text)
            elif time.monotonic() >= deadline:
                return SelfReport()
            else:
                time.sleep(0.01)
        return self._known[key]
