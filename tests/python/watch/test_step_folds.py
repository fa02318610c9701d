# SPDX-License-Identifier: MIT
"""The reader adds up the steps of a log for the views."""

import json
import random

import numpy as np
import pytest

from byzccl._cli.views.files import RunFiles
from byzccl._cli.views.page import read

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


@pytest.mark.parametrize(("subgroups", "sort_keys"), [(1, False), (2, True)])
def test_a_view_has_the_sums_of_the_steps(tmp_path, subgroups, sort_keys):
    entries = list(random_log(random.Random(subgroups), subgroups))
    (log := tmp_path / "run.jsonl").write_text(
        "".join(json.dumps(entry, sort_keys=sort_keys) + "\n" for entry in entries)
    )
    view, (run,) = read(RunFiles(log))
    steps = [entry for entry in entries if entry["event"] == "step"]
    times = [entry["time"] for entry in steps]
    assert (view.steps, view.first_step, view.step, run.last) == (1000, 0, 999, 999)
    assert list(view.times) == times[-50:] and view.life.longest_pause == max(np.diff([1, *times]))
    assert view.metrics == {"byzccl/suspects": 700} and view.ranks[3].left_out
    assert [view.ranks[k].lost_at for k in (0, 2, 4)] == [None, 700, 850]
    for k, rank in enumerate(view.ranks[::subgroups]):
        assert rank.times_farther == steps[-1]["times_farther"][k]
        assert rank.farthest == max(each["times_farther"][k] or 0 for each in steps)
        assert rank.waited == sum(each["waited"][k] for each in steps)
        assert rank.not_finite == sum(k in each["not_finite"] for each in steps)
        assert rank.flagged == sum(k in each["flagged"] for each in steps)
        left_out = range(501, 1000) if k * subgroups == 3 else ()
        assert rank.excluded == sum(k in x["excluded"] or x["step"] in left_out for x in steps)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("0.0004", "null", "line 2 of"),
        ("1.5", "null", "line 2 of"),
        (":7", ":-7", "line 2 of"),
        ("[0,1]", "[0,2]", "line 2 of"),
        ("null]", "null,1]", "step 7 has 3 ranks, but its run started with 2"),
    ],
)
def test_a_step_with_invalid_values_is_an_error(tmp_path, old, new, message):
    (log := tmp_path / "run.jsonl").write_text(STEP + STEP.replace(old, new))
    with pytest.raises(ValueError, match=message):
        RunFiles(log).view()
