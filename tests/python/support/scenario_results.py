# SPDX-License-Identifier: MIT
"""Starts the C++ player of scenarios, and reads what either player has left in a folder."""

import json
import os
import subprocess
from collections import Counter, defaultdict
from dataclasses import asdict
from pathlib import Path

import pytest
import torch
from scenario import ALL, RANKS, Outcome

CPP_PLAYER = Path(__file__).resolve().parents[3] / "build/tests/scenario_player"
NEEDS_CPP_PLAYER = pytest.mark.skipif(
    not CPP_PLAYER.exists() and os.environ.get("CI") != "true",
    reason="needs the CMake target scenario_player",
)

LIMIT = 400.0
"""The seconds for a whole table."""
_IGNORED_CODES = {"late-rank", "check-summary", "not-covered"}
"""The first depends on the machine's load. The others only count what a check has covered."""
_GOOD_ACCURACY = 0.75


def play_in_cpp(scenarios, folder, device="cpu", environment_of=lambda rank: {}):
    """`environment_of` returns a rank's further variables."""
    (table := folder / "table.json").write_text(json.dumps([*map(asdict, scenarios)]))
    players = []
    try:
        for rank in ALL:
            environment = os.environ | {"BYZCCL_NODE_NAME": f"node{rank}"} | environment_of(rank)
            command = [CPP_PLAYER, table, str(rank), str(RANKS), device]
            players.append(subprocess.Popen(command, env=environment))
        assert [each.wait(LIMIT) for each in players] == [0] * RANKS
    finally:
        for each in players:
            each.kill()
            each.wait()


def _entries_by_run(log):
    runs = []
    for entry in map(json.loads, log.read_text().splitlines()):
        if entry["event"] == "start":
            runs.append([])
        runs[-1].append(entry)
    return runs


def _ranks_in(entry):
    for key in "job_ranks", "ranks", "differing_ranks":
        if entry.get(key):
            return tuple(entry[key])
    rank = entry.get("rank")
    return () if rank in (None, -1) else (rank,)


class Played:
    """One run of a scenario in one language."""

    def __init__(self, folder, scenario, index):
        self.folder = folder / scenario.name
        self.index = index
        files = (self.folder / f"run{index}.rank{rank}.json" for rank in ALL)
        self.results = [json.loads(each.read_text()) for each in files]

    def weights(self):
        """Returns a row for each rank."""
        return torch.tensor([each["weights"] for each in self.results])

    def entries(self):
        entries = _entries_by_run(self.folder / "run.jsonl")[self.index]
        return [each for each in entries if each.get("code") not in _IGNORED_CODES]

    def timeline(self):
        """Returns the facts in the run log, without the wording and the measurements."""
        keys = "code", "outcome", "passed", "last_clean_step", "last_clean_optimizer_step", "failed"
        facts = set()
        for entry in self.entries()[1:]:
            if entry["event"] not in ("step", "alive", "verified") or "code" in entry:
                details = (f"{key}={entry[key]}" for key in keys if key in entry)
                text = " ".join([entry["event"], *details, f"ranks={_ranks_in(entry)}"])
                facts.add((-1 if entry.get("step") is None else entry["step"], text))
        return sorted(facts)

    def _agreed(self, key):
        first, *others = (each[key] for each in self.results)
        assert others == [first] * len(others), f"the ranks disagree on {key}"
        return first

    def outcome(self):
        named, excluded = defaultdict(set), Counter()
        for entry in self.entries():
            if "code" in entry:
                named[entry["code"]].update(_ranks_in(entry))
            if entry["event"] == "step":
                excluded.update(entry["excluded"])
        error, clean, weights = self._agreed("error"), self._agreed("clean"), self.weights()
        hosts = self.folder / "bad_hosts"
        lines = hosts.read_text().splitlines() if hosts.exists() else []
        return Outcome(
            warnings={code: tuple(sorted(ranks)) for code, ranks in named.items()},
            clean=None if clean < 0 else clean,
            stop=(error, self._agreed("step")) if error else None,
            learns=all(each["accuracy"] > _GOOD_ACCURACY for each in self.results),
            are_equal=bool((weights == weights[0]).all()),
            suspects=tuple(self._agreed("suspects")),
            excluded=dict(excluded),
            left_out=self._agreed("left_out"),
            called_for=tuple(self._agreed("called_for")),
            listed=tuple(word for line in lines for word in line.partition("#")[0].split()),
        )


def runs_of(scenario, folder):
    return [Played(folder, scenario, index) for index in range(len(scenario.runs))]


def check_outcomes(scenario, folder):
    for run, played in zip(scenario.runs, runs_of(scenario, folder), strict=True):
        assert asdict(played.outcome()) == asdict(run.outcome), played.timeline()
