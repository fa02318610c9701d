# SPDX-License-Identifier: MIT
"""The test cases of a program: how long each takes, and which mutants it reaches."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path


@dataclass(frozen=True)
class Case:
    program: str
    name: str
    seconds: float
    reached: list[int]
    """The mutants that would affect this case."""

    def fails(self, mutant: int) -> str:
        """Returns how the case fails with the mutant, or "" if it passes."""
        return _run(self.program, self.name, 10 + 10 * self.seconds, BYZCCL_MUTANT=str(mutant))


def _names(program: Path) -> list[str]:
    """Lists the test cases. The first options are for Catch2 2, the second for Catch2 3."""
    for options in (["--list-test-names-only"], ["--list-tests", "--verbosity", "quiet"]):
        listed = subprocess.run([program, *options], capture_output=True, text=True, check=False)
        if listed.stdout:
            return listed.stdout.splitlines()
    raise SystemExit(f"{program} lists no test cases")


def _run(program: str, name: str, limit: float, **environment: str) -> str:
    command = [program, re.sub(r'([\\,"\[\]])', r"\\\1", name), "--abort"]
    if Path(program).parent.parent.name == "build-thread" and shutil.which("setarch"):
        command = ["setarch", os.uname().machine, "-R", *command]
    try:
        done = subprocess.run(
            command, env=os.environ | environment, timeout=limit, check=False,
            stdout=subprocess.PIPE, stderr=subprocess.DEVNULL,
        )  # fmt: skip
    except subprocess.TimeoutExpired:
        return "time limit"
    if b"No tests ran" in done.stdout:
        raise SystemExit(f"{program} does not find its case {name!r}")
    return "" if done.returncode == 0 else "crash" if done.returncode < 0 else "test failed"


def _measured(program: Path, name: str) -> Case:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "reached"
        begin = time.monotonic()
        if why := _run(str(program), name, 1200, BYZCCL_MUTANTS_REACHED=str(path)):
            raise SystemExit(f"{program.name}, {name!r}, fails without a mutant: {why}")
        seconds = time.monotonic() - begin
        reached = {int(line) for line in path.read_text().split()} if path.exists() else set()
    return Case(str(program), name, round(seconds, 3), sorted(reached))


def cases_of(program: Path) -> list[Case]:
    """Returns the program's test cases. They are measured once per build, and cached."""
    known = program.with_suffix(".cases.json")
    built = [program, *program.parent.parent.glob("csrc/*.so")]
    if known.exists() and known.stat().st_mtime > max(path.stat().st_mtime for path in built):
        return [Case(**case) for case in json.loads(known.read_text())]
    cases = [_measured(program, name) for name in _names(program)]
    known.write_text(json.dumps([asdict(case) for case in cases]) + "\n")
    return cases
