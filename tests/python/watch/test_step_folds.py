# SPDX-License-Identifier: MIT
"""Steps that C++ adds up give the views what they get from single entries."""

import io
import json
import random
from dataclasses import asdict

import numpy as np
import pytest

from byzccl import _C
from byzccl._views.entries import Damage, entries, fold_of
from byzccl._views.page import Run
from byzccl._views.run_view import follow

N = 6
STEP = (
    '{"event":"step","time":1.5,"step":7,"times_farther":[1.25,null],"not_finite":[1],'
    '"excluded":[0,1],"flagged":[],"zeros":[],"waited":[0.0,0.0004]}\n'
)


def random_log(draw, subgroups):
    def some(share):
        return [rank for rank in range(N) if draw.random() < share]

    ranks = [{"host": f"host{rank}", "gpu": ""} for rank in range(N * subgroups)]
    start = {"rule": "krum(f=1)", "policy": "warn", "ranks": ranks, "subgroups": subgroups}
    yield {"event": "start", "time": 1, **start}
    time = 1.0
    for step in range(1000):
        time = round(time + draw.expovariate(1), 3)
        scores = [None, 0.0, 1e-05, 3e40, *(round(draw.expovariate(1), 2) for _ in range(400))]
        entry = {
            "event": "step", "time": time, "step": step, "times_farther": draw.choices(scores, k=N),
            "not_finite": some(0.01), "excluded": some(0.7), "flagged": some(0.1), "zeros": [],
            "waited": [draw.randrange(64) / 64 for _ in range(N)],
        }  # fmt: skip
        if step >= 700:
            entry["lost"] = [2] if step < 850 else [2, 4]
        if step % 300 == 100:
            entry["metrics"] = {"byzccl/suspects": step}
        yield entry
        if step == 500:
            yield {
                "event": "verdict", "time": time, "step": step, "outcome": "device", "row": 3,
                "rank": 3, "job_rank": 3, "host": "host3", "gpu": "", "reason": "wrong",
                "left_out": True, "owns_shard": False, "reductions": 0, "said": "faulty",
            }  # fmt: skip


def shown(text, folds):
    runs = []

    def keep(view, entry):
        if not runs:
            runs.append(Run(view, entry["step"]))
        runs[0].add(entry)

    damage = Damage()
    found = list(entries(io.BytesIO(text.encode()), damage, folds=folds))
    assert any(fold_of(entry) for entry in found) == folds
    with np.errstate(over="ignore"):
        view = follow(found, on_step=keep)
    (run,) = runs
    return (
        [asdict(rank) for rank in view.ranks], view.steps, view.step, view.first_step, view.times,
        view.life, view.history, view.metrics, view.not_finite, damage.content(), run.first,
        run.last, np.nan_to_num(run.columns(), nan=-1).tolist(),
    )  # fmt: skip


@pytest.mark.parametrize(("subgroups", "separators"), [(1, (",", ":")), (2, (", ", ": "))])
def test_a_view_is_the_same_with_folds(subgroups, separators):
    log = random_log(random.Random(subgroups), subgroups)
    lines = [json.dumps(entry, separators=separators) + "\n" for entry in log]
    lines[40] = lines[40][:70] + "\n"
    text = "".join(lines) + lines[-1][:-9]
    expected = shown(text, folds=False)
    assert shown(text, folds=True) == expected
    assert expected[0][3]["left_out"] and expected[1] == 999


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("1.25", "1."), ("1.25", "01"), ("1.25", "-1"), ("1.25", "1e999"), ("1.25", '"1"'),
        ("1.25,", ""), ("0.0004", "null"), ("1.5", "null"), (":7", ":7.5"), (":7", ":" + "9" * 19),
        ("[0,1]", "[0,2]"), ("[0,1]", "[1,1]"), ("[0,1]", "[0,]"), ('"not_finite":[1],', ""),
        ('"zeros"', '"repeated"'), ("}\n", "}"), ("}\n", "}\n{"), ('"step",', '"check",'),
    ],
)  # fmt: skip
def test_a_fold_leaves_any_other_line_to_python(old, new):
    fold = _C.StepFold()
    assert fold.add(STEP.encode())
    assert not fold.add(STEP.replace(old, new).encode())
    assert (fold.steps, fold.excluded, fold.waited) == ([(7, 1.5)], [1, 1], [0, 0.0004])


@pytest.mark.parametrize("text", ["0.1", "1798761600.123", "0.30000000000000004", "1e-05", "3e+40"])
def test_a_fold_rounds_a_number_as_python_does(text):
    fold = _C.StepFold()
    assert fold.add(STEP.replace("1.25", text).encode())
    assert fold.last_entry()["times_farther"] == [float(text), None]


def test_a_step_with_another_number_of_ranks_is_still_an_error():
    other = STEP.replace("null]", "null,1]").replace("4]", "4,0]").replace(":7", ":8")
    with pytest.raises(ValueError, match="step 8 has 3 ranks, but its run started with 2"):
        follow(entries(io.BytesIO((STEP + other).encode()), folds=True))
