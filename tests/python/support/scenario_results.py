# SPDX-License-Identifier: MIT
"""Starts the C++ player of scenarios, and reads what either player has left in a folder."""

import json
import os
import subprocess
from collections import Counter, defaultdict
from dataclasses import asdict, replace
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
_CODES_ABOUT_OPTIMIZERS = {"parameters-outside-model", "repeated-failure"}
_GOOD_ACCURACY = 0.75
_CPP_TABLE = "table.json"


def play_in_cpp(scenarios, folder, device="cpu", variables=(), exit_code=0):
    (table := folder / _CPP_TABLE).write_text(json.dumps([*map(asdict, scenarios)]))
    players = []
    try:
        for rank in ALL:
            environment = os.environ | {"BYZCCL_NODE_NAME": f"node{rank}"} | dict(variables)
            command = [CPP_PLAYER, table, str(rank), str(RANKS), device]
            players.append(subprocess.Popen(command, env=environment))
        assert [each.wait(LIMIT) for each in players] == [exit_code] * RANKS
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
        self.scenario = scenario
        self.index = index
        files = (self.folder / f"run{index}.rank{rank}.json" for rank in ALL)
        self.results = [json.loads(each.read_text()) for each in files]

    def weights(self):
        """Returns a row for each rank."""
        return torch.tensor([each["weights"] for each in self.results])

    def entries(self):
        entries = _entries_by_run(self.folder / "run.jsonl")[self.index]
        return [each for each in entries if each.get("code") not in _IGNORED_CODES]

    def first_logged_step(self):
        entries = _entries_by_run(self.folder / "run.jsonl")[self.index]
        return next((each["step"] for each in entries if each.get("step") is not None), None)

    def timeline(self):
        """Returns the facts in the run log, without the wording and the measurements.

        LibTorch has no hooks for optimizers, so C++ sees one only in step(). That leaves out the
        step of a warning about an optimizer, its loads, the check just after a load, and the count
        of the updates in a loop without step().
        """
        keys = ["code", "outcome", "passed", "failed", "last_clean_step"]
        if not self.scenario.program.steps_directly:
            keys.append("last_clean_optimizer_step")
        loaded = self._loaded_steps()
        facts = set()
        for entry in self.entries()[1:]:
            event, step = entry["event"], entry.get("step")
            is_after_load = event == "check" and step in loaded
            if event in ("step", "alive", "optimizer_loaded") or is_after_load:
                continue
            if step is None or entry.get("code") in _CODES_ABOUT_OPTIMIZERS:
                step = -1
            details = (f"{key}={entry[key]}" for key in keys if key in entry)
            facts.add((step, " ".join([event, *details, f"ranks={_ranks_in(entry)}"])))
        return sorted(facts)

    def _loaded_steps(self):
        runs = self.scenario.runs
        if not any(each.kind == "load" for each in runs[self.index].events):
            return []
        return [each.at for run in runs for each in run.events if each.kind == "save"]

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


def _without_lag(found, wanted, lag):
    """Returns `found` with the steps of `wanted`, wherever it has up to `lag` more."""

    def adjusted(steps, least):
        return least if least <= steps <= least + lag else steps

    excluded = {
        rank: adjusted(n, wanted.excluded.get(rank, n)) for rank, n in found.excluded.items()
    }
    stop = found.stop
    if stop and wanted.stop:
        stop = stop[0], adjusted(stop[1], wanted.stop[1])
    return replace(found, excluded=excluded, stop=stop)


def check_outcomes(scenario, folder, lag=0):
    """`lag` is the number of steps by which a repair or a stop may come later than in the table."""
    for run, played in zip(scenario.runs, runs_of(scenario, folder), strict=True):
        wanted = replace(run.outcome, stop_in_cpp=None)
        if (folder / _CPP_TABLE).exists():
            wanted = replace(wanted, stop=run.outcome.stop_in_cpp or wanted.stop)
        found = _without_lag(played.outcome(), wanted, lag)
        assert asdict(found) == asdict(wanted), (scenario.name, played.timeline())
        if run.first > 0:  # The log's readers take that step for the one of the checkpoint.
            assert played.first_logged_step() == run.first
