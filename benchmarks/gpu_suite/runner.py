# SPDX-License-Identifier: MIT
"""Runs steps side by side, each with a timeout and a log of its own."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from shutil import which

GRACE = 5
"""The seconds from SIGINT to SIGKILL, in which pytest prints failures, and torchrun ends ranks."""


@dataclass(frozen=True)
class Step:
    name: str
    command: Sequence[str | Path]
    seconds: int
    processes: int | None = None
    """How many it keeps busy. A step without this number times something, and runs alone."""
    variables: Mapping[str, str] = field(default_factory=dict)
    modules: Sequence[str] = ()
    """The Python packages that it needs besides torch and pytest."""
    shown: str = r"\S"
    """The report has the lines of its output that match."""
    expected: str = ""
    """It fails unless its output matches."""
    unable: str | None = None
    """Output that matches shows that this hardware cannot run it."""


@dataclass(frozen=True)
class Outcome:
    step: Step
    result: str
    """It begins with "passed", "FAILED" or "not run"."""
    seconds: float = 0
    output: str = ""


class Running:
    """A step in a process group of its own, so that a signal reaches the ranks that it forks."""

    def __init__(self, step: Step, folder: Path, logs: Path, deadline: float) -> None:
        self.step, self.start, self.is_late = step, time.monotonic(), False
        self.deadline = min(deadline, self.start + step.seconds)
        self.log = logs / (re.sub(r"\W+", "_", step.name) + ".txt")
        self.log.write_text(f"$ {shlex.join(map(str, step.command))}\n")
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                step.command, cwd=folder, env=os.environ | dict(step.variables),
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
                # A shell's background job ignores SIGINT, which the step would inherit.
                preexec_fn=partial(signal.signal, signal.SIGINT, signal.SIG_DFL),
            )  # fmt: skip

    def send(self, number: int) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)

    def poll(self) -> Outcome | None:
        if (status := self.process.poll()) is None:
            if time.monotonic() > self.deadline:
                self.send(signal.SIGKILL if self.is_late else signal.SIGINT)
                self.is_late, self.deadline = True, self.deadline + GRACE
            return None
        self.send(signal.SIGKILL)
        output = self.log.read_text(errors="replace").partition("\n")[2]
        result = f"FAILED ({status})" if status else "passed"
        if self.is_late:
            result = "FAILED (timeout)"
        elif self.step.unable and re.search(self.step.unable, output, re.MULTILINE):
            result = "not run: this hardware cannot run it"
        elif status and (lost := re.search(r"(\S+): cannot open shared object file", output)):
            result = f"FAILED: this host lacks the library {lost[1]}"
        elif not (status or re.search(self.step.expected, output)):
            result = f"FAILED: its output lacks {self.step.expected}"
        return Outcome(self.step, result, time.monotonic() - self.start, output)


def _excuse(step: Step, deadline: float) -> str | None:
    missing = [name for name in step.modules if not find_spec(name)]
    missing += [] if which(step.command[0]) else [Path(step.command[0]).name]
    if missing:
        return f"not run: this host lacks {', '.join(missing)}"
    return "FAILED: the part's time has run out" if time.monotonic() > deadline else None


def run(
    steps: Sequence[Step], folder: Path, logs: Path, seconds: float, cores: int
) -> Iterator[Outcome]:
    """Starts the steps in their order as cores become free, and yields each outcome as it comes."""
    deadline, waiting, running = time.monotonic() + seconds, list(steps), list[Running]()
    try:
        while waiting or running:
            for each in list(running):
                if outcome := each.poll():
                    running.remove(each)
                    yield outcome
            wanted = [*(each.step for each in running), *waiting[:1]]
            if not waiting or (running and sum(s.processes or cores for s in wanted) > cores):
                time.sleep(0.05)
            elif excuse := _excuse(step := waiting.pop(0), deadline):
                yield Outcome(step, excuse)
            else:
                running.append(Running(step, folder, logs, deadline))
    finally:
        for each in running:
            each.send(signal.SIGINT)
        for each in running:
            with suppress(subprocess.TimeoutExpired):
                each.process.wait(GRACE)
            each.send(signal.SIGKILL)
