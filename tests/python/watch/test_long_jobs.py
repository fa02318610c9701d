# SPDX-License-Identifier: MIT
"""Neither the readers' memory nor the number of false suspects grows with a job."""

import json
import random
import tracemalloc
from bisect import bisect

import numpy as np
import pytest

from byzccl._views.files import RunFiles
from byzccl._views.page import read
from byzccl._views.run_view import follow
from byzccl._watch.peers import Events, Peers

WINDOW = 1000


def write(log, steps, n=64):
    start = {"rule": "mean", "policy": "warn", "ranks": [{"host": "a", "gpu": ""}] * n}
    with log.open("w") as file:
        print(json.dumps({"event": "start", "time": 1, **start}), file=file)
        for step in range(steps):
            times = [50.0 if step == steps // 2 else 1.0, *[None] * (n - 1)]
            lists = {"times_farther": times, "waited": [0.5] * n, "not_finite": [], "excluded": []}
            print(json.dumps({"event": "step", "time": 1 + step, "step": step, **lists}), file=file)


@pytest.mark.slow
def test_a_longer_log_takes_no_more_memory_and_keeps_its_one_outlier(tmp_path):
    peaks = []
    for steps in 600, 2400:
        write(log := tmp_path / "run.jsonl", steps)
        with RunFiles(log) as files:
            tracemalloc.start()
            try:
                view, (run,) = read(files)
                peaks.append(tracemalloc.get_traced_memory()[1])
            finally:
                tracemalloc.stop()
        assert (view.ranks[0].farthest, view.ranks[-1].waited) == (50, steps / 2)
        assert list(np.flatnonzero(run.columns()[:, 0] > 1)) == [len(run.columns()) // 2]
        with RunFiles(log) as files:
            bare = follow(files.entries(has_ranks=False))
        assert (bare.steps, bare.step, bare.life) == (steps, steps - 1, view.life)
    assert peaks[1] < 1.2 * peaks[0]


def bursts(draw, steps=40_000):
    """Returns the steps of one rank's outliers, each of which goes on with a probability of 0.3."""
    found, step = [], 0
    while (step := step + 1 + int(draw.expovariate(2e-4))) < steps:
        found.append(step)
        while draw.random() < 0.3:
            found.append(step := step + 1)
    return found


def stands_out(outliers, rank, step):
    recent = (each[bisect(each, step - WINDOW) : bisect(each, step)] for each in outliers)
    events = [Events(sum(1 << step - x for x in each), WINDOW) for each in recent]
    peers = Peers(events, range(len(events)), 3, len(events) // 4, (20, 100, WINDOW))
    return peers.is_alone(rank) or peers.is_far_ahead(rank)


def test_bursts_make_no_more_suspects_among_256_ranks_than_among_8():
    def suspects(outliers):
        return {
            rank
            for rank, own in enumerate(outliers)
            for first, third in zip(own, own[2:], strict=False)
            if WINDOW < third < first + 20 and stands_out(outliers, rank, third)
        }

    draw = random.Random(0)
    outliers = [bursts(draw) for _ in range(256)]
    assert len(suspects(outliers)) <= len(suspects(outliers[:8]))
    assert stands_out([list(range(5001, 5013)), *outliers[1:]], 0, 5012)
