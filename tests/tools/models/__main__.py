# SPDX-License-Identifier: MIT
"""Model-checks the protocols with Spin. It explores every order in which the ranks can act, and
uses mutants to show that each part of a protocol is needed.

ring.pml, sharded.pml and one_shot.pml model the fused all-reduces of kernels/fused/, and adds.pml
models a fused exchange of several buckets. All but ring.pml use the barriers of meeting.pml, and
common.pml defines memory ordering and time. Properties: no thread reads data too early or
overwrites data that is still being read; every call gives all ranks the rows of that call; all
ranks terminate; if a rank stops or a host aborts, every other rank that fails blames that rank and
stores nothing in later calls.

survival.pml models how ranks continue without lost ones. Properties: all ranks that finish an
exchange have the same result, all leave after the same exchange to admit a newcomer, and all
terminate.

rejoining.pml models whose state a new group takes. Properties: no state comes from a restarted
process while a survivor is alive; the job loses at most one committed step, and none unless a
survivor was left behind.

checked.pml models the checked exchange. Properties: all ranks that get a result get the same one,
which is correct if its owner is honest; all ranks terminate; a failure blames the malicious rank or
the link.

sealed.pml models the gather that carries the sums and the table of that exchange. Properties: no
rank waits for a message or an audit that an honest peer leaves out; no row that depends on
corrupted data is used; a failure blames the malicious rank or the link.

verdict.pml models how ranks agree on whom to blame. Properties: all ranks terminate; no honest rank
is blamed without the bad one; all blame exactly the bad one unless it is malicious; all that do not
contest the verdict blame the same ranks.

Each model is compiled once. Environment variables select the ranks, the faults and the mutant."""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

FOLDER = Path(__file__).parent
FATES = {
    "ring": ("all come", "one stops", "a host aborts"),
    "sharded": ("all come", "one stops", "a host aborts"),
    "one_shot": ("all come", "one stops", "a host aborts"),
    "adds": ("all come", "one stops", "a host aborts"),
    "survival": ("none dies", "1 may die", "2 may die"),
    "rejoining": tuple(f"{deaths} may die" for deaths in range(5)),
    "checked": ("links alter 3 messages", "one lies", "one sends wrong bytes"),
    "sealed": ("a link alters rows", "one lies"),
    "verdict": ("one dies", "one stops", "one gives up", "one lies", "one is behind"),
}
MOST_MEMORY = 5000
"""The memory limit of one search, in MiB."""


@dataclass(frozen=True)
class Case:
    """One search: a model, its size, and the fate of its ranks. common.pml reads these names."""

    model: str
    ranks: int
    fate: int = 0
    blocks: int = 1
    strips: int = 1
    columns: int = 0
    calls: int = 2
    adds: int = 2
    newcomers: int = 0
    liar: int = 0

    def __str__(self) -> str:
        parts = [f"{self.model}, {self.ranks} ranks"]
        parts += [f"{self.blocks} blocks"] * (self.blocks > 1)
        parts += [f"{self.strips} strips"] * (self.strips > 1)
        parts += ["by columns"] * self.columns
        parts += ["1 call"] * (self.calls == 1)
        parts += [f"{self.adds} add{'s' * (self.adds > 1)}"] * (self.model == "adds")
        parts += ["newcomers"] * self.newcomers
        parts += ["a liar"] * self.liar
        return ", ".join([*parts, FATES[self.model][self.fate]])


# The ring runs out of free slots only with at least 3 ranks and 2 strips.
QUICK = [
    *(Case("ring", 2, fate, strips=2) for fate in range(3)),
    *(Case("ring", 3, fate, strips=2) for fate in range(2)),
    *(Case("sharded", 2, fate, blocks=2) for fate in range(2)),
    *(Case("sharded", 2, fate, columns=1) for fate in range(3)),
    Case("sharded", 3, 1, columns=1, calls=1),
    *(Case("one_shot", 2, fate, blocks=2, calls=3) for fate in range(3)),
    *(Case("one_shot", 3, fate) for fate in range(2)),
    Case("adds", 2, 0, blocks=2),
    Case("adds", 2, 1, blocks=2, calls=1),
    Case("adds", 2, 2, calls=1),
    Case("adds", 3, 1, calls=1, adds=1),
    *(Case("survival", ranks, 1) for ranks in (3, 4)),
    Case("survival", 3, 1, calls=3, newcomers=1),
    Case("survival", 3, 1, calls=1, liar=1),
    Case("rejoining", 3, 2, calls=3),
    Case("rejoining", 5, 3, calls=3),
    *(Case("checked", 3, fate) for fate in range(3)),
    *(Case("sealed", 3, fate) for fate in range(2)),
    *(Case("verdict", 3, fate) for fate in range(5)),
]
WHOLE = [
    Case("ring", 3, 2),
    Case("sharded", 2, 2, blocks=2),
    *(Case("sharded", 2, fate, blocks=2, columns=1) for fate in range(3)),
    *(Case("sharded", 3, fate, columns=columns) for columns in range(2) for fate in range(2)),
    *(Case("sharded", 3, 2, columns=columns, calls=1) for columns in range(2)),
    Case("one_shot", 3, 2),
    Case("adds", 2, 0, blocks=2, adds=3),
    Case("adds", 2, 2, blocks=2, calls=1),
    *(Case("adds", 3, fate, calls=1) for fate in range(2)),
    Case("survival", 5, 1),
    Case("survival", 4, 1, calls=3, newcomers=1),
    Case("survival", 5, 2, calls=1),
    Case("survival", 4, 1, liar=1),
    Case("rejoining", 4, 3, calls=4),
    Case("rejoining", 5, 4, calls=4),
    *(Case("checked", 4, fate) for fate in range(3)),
    *(Case("sealed", 4, fate) for fate in range(2)),
    *(Case("verdict", 4, fate) for fate in range(5)),
]


@dataclass(frozen=True)
class Result:
    error: str
    """The property that fails; empty if all hold."""
    states: int
    seconds: float


class Models:
    """The compiled searches, in a folder of their own."""

    def __init__(self, folder: Path, quick: bool) -> None:
        self.folder = folder
        # For small searches, -O2 costs more time than it saves.
        self.level = "-O1" if quick else "-O2"

    def build(self, model: str) -> None:
        place = self.folder / model
        place.mkdir()
        subprocess.run(["spin", "-a", FOLDER / f"{model}.pml"], cwd=place, check=True)
        # The `provided` clauses that stop a rank are incompatible with partial-order reduction.
        options = [self.level, "-w", "-DSAFETY", "-DNOREDUCE", f"-DMEMLIM={MOST_MEMORY}"]
        subprocess.run(["gcc", *options, "-o", "search", "pan.c"], cwd=place, check=True)

    def explore(self, case: Case, mutant: int = 0) -> Result:
        settings = {name.upper(): str(value) for name, value in vars(case).items()}
        since = time.monotonic()
        # -E: a stopped rank is not a deadlock. An assertion checks that the others terminate.
        text = subprocess.run(
            [self.folder / case.model / "search", "-E", "-m100000", "-w18", "-n"],
            env=os.environ | settings | {"MUTANT": str(mutant)},
            cwd=self.folder,
            capture_output=True,
            text=True,
        ).stdout
        error = re.search(r"^pan:\d+: (.*) \(at depth", text, re.MULTILINE)
        states = re.search(r"(\d+) states, stored", text)
        if not error and ("errors: 0" not in text or "not completed" in text or not states):
            raise RuntimeError(f"{case} was not explored to its end:\n{text}")
        return Result(
            error[1] if error else "", int(states[1]) if states else 0, time.monotonic() - since
        )


def mutants(model: str) -> list[tuple[str, int, str]]:
    """Returns the model, the number and the description of each mutant."""
    line = r"^#define \w+ (\d+) +/\* mutant: (.*) \*/$"
    text = (FOLDER / f"{model}.pml").read_text()
    for included in re.findall(r'^#include "(.*)"$', text, re.MULTILINE):
        text += (FOLDER / included).read_text()
    return [(model, int(number), what) for number, what in re.findall(line, text, re.MULTILINE)]


def hunt(models: Models, cases: list[Case], model: str, mutant: int) -> str:
    """Returns the first case that catches the mutant, or "" if none does."""
    for case in cases:
        if case.model == model and models.explore(case, mutant).error:
            return str(case)
    return ""


def main() -> int:
    parser = argparse.ArgumentParser(prog="models", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="the small cases alone")
    quick = parser.parse_args().quick
    if not shutil.which("spin"):
        print("spin is not installed (apt-get install spin)", file=sys.stderr)
        return 1
    cases = QUICK if quick else QUICK + WHOLE
    failed = False
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(os.cpu_count()) as pool:
        models = Models(Path(folder), quick)
        list(pool.map(models.build, FATES))
        for case, result in zip(cases, pool.map(models.explore, cases), strict=True):
            failed |= bool(result.error)
            print(f"{result.states:>9} states {result.seconds:6.1f} s  {case}  {result.error}")
        known = [mutant for model in FATES for mutant in mutants(model)]
        caught = pool.map(lambda mutant: hunt(models, cases, *mutant[:2]), known)
        for (model, _, what), by in zip(known, caught, strict=True):
            failed |= not by
            print(f"{model}: {what}: {f'caught by {by}' if by else 'SURVIVED'}")
    return failed


if __name__ == "__main__":
    sys.exit(main())
