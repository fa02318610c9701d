# SPDX-License-Identifier: MIT
"""With subgroups, the log has numbers for only some ranks, and the views invent none."""

import json
import re

import pytest

from byzccl._cli.views.files import RunFiles
from byzccl._cli.views.metrics import gauges
from byzccl._cli.views.top import screen
from views import top


@pytest.fixture
def log(tmp_path):
    """Ranks 0, 2 and 4 are measured. Rank 2 is altered in each step, and rank 3 is a suspect."""
    ranks = [{"host": f"node-{rank}", "gpu": ""} for rank in range(6)]
    start = {"event": "start", "rule": "mean", "policy": "warn", "ranks": ranks, "subgroups": 2}
    step = {"event": "step", "times_farther": [1, 50, 1], "waited": [0, 0, 0], "flagged": [1]}
    step |= {"not_finite": [], "excluded": []}
    step["metrics"] = {"byzccl/suspects": 0, "byzccl/altered_gradients": 2, "byzccl/checks": 1}
    suspect = {"event": "suspect", "step": 1, "rank": 3, "said": "rank 3 is far out"}
    entries = start, step | {"step": 0}, step | {"step": 1}, suspect
    path = tmp_path / "run.jsonl"
    path.write_text("".join(json.dumps(each | {"time": 1.0}) + "\n" for each in entries))
    return path


def test_a_frame_has_only_the_worst_ranks_that_the_terminal_can_show(log):
    files = RunFiles(log)
    frame = screen(files.view(), log, files.damage, height=2)
    (table,) = (each for each in frame.renderables if hasattr(each, "columns"))
    assert list(table.columns[0].cells) == ["3", "2"]


def test_top_has_no_numbers_for_other_subgroups(log, cli):
    rows = top(cli, log)["ranks"]
    assert [each["flagged"] for each in rows] == [0, None, 2, None, 0, None]
    assert {rows[3][name] for name in ("farthest", "not_finite", "excluded", "waited")} == {None}
    lines = cli("top", log, "--once")[1].splitlines()
    shown = {words[0]: words for words in map(str.split, lines) if words and words[0].isdigit()}
    assert shown["3"][-6:] == ["-"] * 6 and "100" in shown["2"]


def test_the_page_has_none_either(log, cli):
    cli("report", log)
    page = log.with_suffix(".html").read_text()
    rows = [re.findall(r"<t[dh][^>]*>([^<]*)<", row) for row in page.split("<tr")]
    numbers = {row[1]: row[4:] for row in rows if len(row) == 9}
    assert numbers["node-3"] == ["-"] * 5 and numbers["node-2"][3] == "100.0"
    assert "At most rank 2: 50; rank 0: 1.0; rank 4: 1.0." in page


def test_prometheus_gets_only_what_holds_for_the_job(log):
    samples = {each.name: each.samples for each in gauges(RunFiles(log).view())}
    assert [each.labels["rank"] for each in samples["byzccl_times_farther"]] == ["0", "2", "4"]
    assert samples["byzccl_suspects"][0].value == samples["byzccl_checks"][0].value == 1
    assert "byzccl_altered_gradients" not in samples
