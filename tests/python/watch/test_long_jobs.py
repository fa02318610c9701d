# SPDX-License-Identifier: MIT
"""The readers' memory does not grow with a job."""

import json
import tracemalloc

import numpy as np
import pytest

from byzccl._cli.views.files import RunFiles
from byzccl._cli.views.page import read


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
        tracemalloc.start()
        try:
            view, (run,) = read(RunFiles(log))
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
        assert (view.ranks[0].farthest, view.ranks[-1].waited) == (50, steps / 2)
        assert list(np.flatnonzero(run.columns()[:, 0] > 1)) == [len(run.columns()) // 2]
        assert (view.steps, view.step) == (steps, steps - 1)
    assert peaks[1] < 1.2 * peaks[0]
