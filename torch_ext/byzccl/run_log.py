# SPDX-License-Identifier: MIT
"""The file that a watch writes: one JSON object a line, by which anybody can follow a run."""

from __future__ import annotations

import json
import logging
import math
import os
import time
from collections.abc import Iterator, Sequence
from typing import Any, BinaryIO, TextIO

from byzccl.machine import Machine
from byzccl.suspicion import Limits, Reported, Sight, listed

_logger = logging.getLogger("byzccl")

Entry = dict[str, Any]
"""`event` says what it is: "start", "step", "suspect", "well" (a suspect no more), "released",
"exceeded" (too many suspects), "equal" (ranks that send the same gradient) or "healed".
`time` is seconds of the Unix clock. Numbers that JSON lacks (NaN, infinity) are null."""


def _plain(value: Any) -> Any:
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, (list, tuple)):
        return [_plain(one) for one in value]
    if isinstance(value, dict):
        return {name: _plain(one) for name, one in value.items()}
    return value


class RunLog:
    """Appends to a file. Each line is there for readers at once."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._file: TextIO | None = open(path, "a", encoding="utf-8")  # noqa: SIM115

    def start(
        self,
        rule: str,
        policy: str,
        limits: Limits,
        machines: Sequence[Machine],
        kind: str = "rank",
        enforced: bool = True,
    ) -> None:
        """Before the first step. `kind` is as in RankRecord."""
        ranks = [machine._asdict() for machine in machines]
        self.write(
            "start", rule=rule, enforced=enforced, policy=policy, **limits._asdict(), kind=kind,
            ranks=ranks,
        )  # fmt: skip

    def step(self, step: int, sights: Sequence[Sight], reports: Sequence[Reported]) -> None:
        waited = [0.0] * len(sights)
        for report in reports:
            for rank, seconds in enumerate(listed(report.waits)):
                waited[rank // report.ranks_per_voter] += seconds
        self.write(
            "step", step=step,
            times_farther=[round(math.sqrt(sight.ratio), 2) for sight in sights],
            not_finite=[rank for rank, sight in enumerate(sights) if not sight.finite],
            excluded=[rank for rank, sight in enumerate(sights) if sight.excluded],
            flagged=[rank for rank, sight in enumerate(sights) if sight.flagged],
            zeros=[rank for rank, sight in enumerate(sights) if sight.zero],
            waited=[round(seconds, 4) for seconds in waited],
        )  # fmt: skip

    def write(self, event: str, **content: Any) -> None:
        entry = {"event": event, "time": round(time.time(), 3), **content}
        if self._file is None:
            return
        try:
            # In one piece: readers may look at any moment.
            self._file.write(json.dumps(_plain(entry), separators=(",", ":")) + "\n")
            self._file.flush()
        except OSError as error:  # a full disk must not end the training
            _logger.warning("%s is not written any further: %s", self._file.name, error)
            self._file = None

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


def entries(file: BinaryIO) -> Iterator[Entry]:
    """Those from where the file stands on. A line that is still being written is left for the next
    call; one that is no entry, as after a crash, is passed over."""
    position = file.tell()
    for line in iter(file.readline, b""):
        if not line.endswith(b"\n"):
            file.seek(position)
            return
        position = file.tell()
        try:
            entry = json.loads(line)
        except ValueError:
            continue
        if isinstance(entry, dict) and "event" in entry:
            yield entry
