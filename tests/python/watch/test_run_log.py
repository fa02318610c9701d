# SPDX-License-Identifier: MIT
"""`python -m byzccl top` and `report`, which read what a watch has written."""

import gzip
import json
import math
import os
import re
from dataclasses import replace

import pytest
import torch
from monitors import Scripted, Watched

import byzccl
from byzccl._base.machine import Machine
from byzccl._cli.views.files import RunFiles
from byzccl._rules.report import Healed
from ranks import run
from views import entries_of, top

N = 7
MACHINES = [Machine(f"node-{rank}", f"GPU-{rank:08d}-0000") for rank in range(N)]


def write_reports(path, reports, rule, **options):
    """The run gets no end entry, as if it were still going."""
    job = Watched(MACHINES, rule, log=path, **options)
    job.watching.look()
    for report in reports:
        job.take(report)
    written = path.read_bytes()
    job.watching.close()
    path.write_bytes(written.replace(b"times farther out than most", b"times <too> far"))


def write(path, steps: int, bad: int, rule: str = "krum(f=2)") -> None:
    """Logs a run in which one rank is an outlier from step 3 on, and non-finite once."""
    stacks = torch.randn(steps, N, 50, generator=torch.Generator().manual_seed(0))
    stacks[3:, bad] *= 50
    stacks[8:9, bad] = math.nan
    write_reports(path, (byzccl.explain(each, rule) for each in stacks), rule)


def test_a_result_that_was_healed_is_in_the_log(log):
    report = byzccl.explain(torch.randn(N, 50), "krum(f=2)")
    write_reports(log, [replace(report, healed=(Healed(2, (1, 3)),))], "krum(f=2)")
    (healed,) = entries_of(log, "healed")
    assert (healed["step"], healed["owner"], healed["ranks"]) == (0, 2, [1, 3])


def test_top_shows_the_newest_run(log, cli, monkeypatch):
    monkeypatch.setenv("COLUMNS", "120")
    write(log, 5, bad=1)
    write(log, 12, bad=4)
    code, out, _ = cli("top", log, "--once")
    assert code == 0 and "krum(f=2), 7 ranks, step 11" in out
    first, row = [line for line in out.splitlines() if "suspect since step 5" in line]
    assert out.startswith(first) and first.startswith("Rank 4 (node-4 ")
    assert row.split()[:3] == ["4", "node-4", "GPU-00000004"]
    assert re.search(r"^step 5: rank 4 .* times <too> far", out, re.MULTILINE)
    code, out, _ = cli("top", log, "--json")
    found = json.loads(out)
    assert found["step"] == 11 and found["ranks"][4]["not_finite"] == 1
    assert found["ranks"][4]["machine"] == {"host": "node-4", "gpu": "GPU-00000004-0000"}


def test_top_and_report_say_that_a_rule_is_not_enforced(tmp_path, cli):
    path = tmp_path / "run.jsonl"
    stack, rule = torch.eye(N), "clipped_mean(f=1)"
    stack[4] *= 50
    write_reports(path, [byzccl.explain(stack, rule)], rule, enforce=False, kind="voter")
    title = "clipped_mean(f=1) (not enforced), 7 voters"
    assert title in cli("top", path, "--once")[1]
    assert cli("report", path)[0] == 0 and title in (tmp_path / "run.html").read_text()
    outlier = top(cli, path)["ranks"][4]
    assert (outlier["flagged"], outlier["excluded"]) == (1, 0)


def test_a_line_that_is_being_written_is_left_for_later(log):
    write(log, 2, bad=1)
    whole = log.read_bytes()
    log.write_bytes(b"cut off by a crash\n" + whole[:-9])
    assert (files := RunFiles(log)).view().steps == 1
    log.write_bytes(b"cut off by a crash\n" + whole)
    assert (files.view().steps, files.view().step, files.damage.count) == (2, 1, 1)


def test_top_and_report_count_damaged_lines(log, tmp_path, cli):
    write(log, 5, bad=4, rule="median")  # Its report has no picture, which is slow to draw.
    lines = log.read_bytes().splitlines()
    lines[-1] = lines[-1][:-9]  # This line is still being written.
    for place, line, count, said in (
        (0, lines[0] + b"\r", 0, "damaged"),
        (4, lines[4][:40], 1, "1 damaged line was skipped: line 5."),
        (2, b"\0\xff" * 9, 2, "2 damaged lines were skipped; the first is line 3."),
        (3, lines[3] + lines[3][5:], 3, "3 damaged lines were skipped; the first is line 3."),
    ):
        lines[place] = line
        log.write_bytes(b"\n".join(lines))
        texts = [cli("top", log, "--once")[1], cli("report", log)[1]]
        for text in (*texts, (tmp_path / "run.html").read_text()):
            assert (said in text.replace(str(log.parent), "")) == (count > 0)
        for command in ("top", "report"):
            found = json.loads(cli(command, log, "--json")[1])
            assert found["skipped_lines"] == count
            assert found["first_skipped_line"] == [None, 5, 3, 3][count]


def test_damage_is_counted_once_while_a_log_grows(tmp_path):
    write(path := tmp_path / "run.jsonl", 0, bad=1)
    files = RunFiles(path)
    with path.open("ab", buffering=0) as writer:
        for more, step, count in (
            (b'{"event":"alive","step":1}\n\n{"eve', 1, 0),
            (b'nt":"alive","step":2}', 2, 0),
            (b'\ncut{"event":', 2, 1),
            (b'"alive","step":3}cut\n', 3, 1),
            (b"cut\n", 3, 2),
        ):
            writer.write(more)
            assert (files.view().step, files.damage.count) == (step, count)
    assert files.damage.first == 5


def test_report_makes_a_page_that_needs_no_other_file(log, tmp_path, cli):
    write(log, 900, bad=4)  # more steps than the heat map has columns
    code, out, _ = cli("report", log, "--json")
    (suspect,) = json.loads(out)["suspects"]
    assert code == 0 and re.match("step 5: rank 4 .* times <too> far", suspect)
    text = (tmp_path / "run.html").read_text()
    assert "times &lt;too&gt; far" in text and "GPU-00000004-0000" in text
    assert re.search(r'<img alt="Ranks by steps[^"]*rank 4: \d\d', text)
    assert not re.search(r'(src|href)="(?!data:|#)', text)


def test_a_run_without_distances_has_no_heat_map(log, tmp_path, cli):
    write(log, 12, bad=4, rule="median")
    code, _, _ = cli("report", log, "--out", tmp_path / "page.html")
    text = (tmp_path / "page.html").read_text()
    assert code == 0 and "<img" not in text and "no outlier is named" in text


def test_what_cannot_be_read_is_reported_in_a_line(tmp_path, cli):
    code, _, said = cli("top", tmp_path / "none.jsonl")
    assert code == 2 and "No such file" in said
    path = tmp_path / "other.jsonl"
    path.write_text('{"event": "start"}\n')
    code, _, said = cli("report", path)
    assert code == 2 and "line 1 of" in said and 'it lacks "ranks"' in said
    path.write_text("")
    code, _, said = cli("report", path)
    assert code == 2 and "has no step" in said


def test_a_full_disk_does_not_end_the_training(caplog):
    log = Scripted(MACHINES, "/dev/full")
    log.reporter.write("step")
    log.reporter.write("step")
    log.close()
    assert len(caplog.records) == 1 and "/dev/full cannot be written" in caplog.text


@pytest.mark.parametrize("glued", [False, True])
def test_a_run_that_follows_a_cut_line_is_read_whole(tmp_path, cli, glued):
    path, second = tmp_path / "run.jsonl", tmp_path / "second.jsonl"
    write(path, 10, bad=1)
    path.write_bytes(path.read_bytes()[:-30])
    write(second if glued else path, 3, bad=4, rule="median")
    if glued:  # as earlier versions appended
        path.write_bytes(path.read_bytes() + second.read_bytes())
    else:
        assert sum(x.startswith('{"event":"start"') for x in path.read_text().splitlines()) == 2
    found = top(cli, path)
    assert (found["rule"], found["step"]) == ("median", 2)
    assert json.loads(cli("report", path, "--json")[1])["steps"] == 3


SAVED = {
    "no final newline": lambda text: text.rstrip().encode(),
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "gzip": lambda text: gzip.compress(text.encode()),
}


@pytest.mark.parametrize("form", SAVED)
def test_a_log_that_was_saved_in_another_form_reads_the_same(log, tmp_path, cli, monkeypatch, form):
    write(log, 7, bad=4)
    clean = cli("top", log, "--json")
    log.write_bytes(SAVED[form](log.read_text()))
    monkeypatch.setenv("HOME", str(tmp_path))
    assert cli("top", "~/run.jsonl", "--json") == clean


def test_a_log_that_is_not_utf8_is_refused_and_not_extended(tmp_path, cli):
    write(path := tmp_path / "run.jsonl", 3, bad=4)
    text = path.read_text()
    for content in gzip.compress(text.encode()), text.encode("utf-16"):
        path.write_bytes(content)
        with pytest.raises(OSError, match="The log is not UTF-8 text"):
            Scripted(MACHINES, path)
        assert path.read_bytes() == content
    code, _, said = cli("report", path)
    assert code == 2 and "UTF-8" in said


def test_a_log_may_come_through_a_pipe(log, cli):
    write(log, 3, bad=4)
    reader, writer = os.pipe()
    os.write(writer, log.read_bytes()[:-9])
    os.close(writer)
    _, out, _ = cli("top", f"/dev/fd/{reader}", "--json")
    os.close(reader)
    assert json.loads(out)["step"] == 1


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda text: text.replace('farther":[', 'farther":[1,'), "8 ranks, but its run started"),
        (
            lambda text: text + text.partition("\n")[0].replace('"run":"', '"run":"b'),
            "the newest run in",
        ),
        (lambda text: "[" * 100_000 + "\n", "is no run log"),
        (lambda text: '{"event":' + "[" * 100_000 + "]" * 100_000 + "}\n", "has no step"),
        (lambda text: json.dumps(dict.fromkeys(["event", *range(300_000)], "a")), "has no step"),
        (lambda text: "x" * (17 << 20), "a line exceeds 16 MiB"),
    ],
)
def test_a_damaged_log_is_refused_with_the_cause(log, cli, change, message):
    write(log, 3, bad=4)
    log.write_text(change(log.read_text()))
    code, _, said = cli("report", log)
    assert code == 2 and message in said


def test_top_refuses_a_file_of_other_lines(log, cli):
    log.write_text(json.dumps({"event": "start"}, indent=2))
    code, _, said = cli("top", log, "--once")
    assert code == 2 and "one JSON object in each line" in said
    log.write_text('{"event":"st')
    assert cli("top", log, "--json")[:2] == (0, "null\n")


def test_report_does_not_replace_its_log(tmp_path, cli):
    path = tmp_path / "run.html"
    write(path, 3, bad=4)
    before = path.read_bytes()
    (tmp_path / "link").symlink_to(path)
    for flags in ([], ["--out", tmp_path / "link"]):
        code, _, said = cli("report", path, *flags)
        assert code == 2 and "would replace the log" in said
    assert path.read_bytes() == before


def with_host(path, host: str) -> None:
    write(path, 3, bad=4)
    path.write_text(path.read_text().replace('"node-0"', json.dumps(host)))


def test_a_host_name_stays_text(log, tmp_path, cli, monkeypatch):
    monkeypatch.setenv("COLUMNS", "140")
    with_host(log, "\x1b[2J[/b]$_$\udc80")
    assert r"\x1b[2J[/b]$_$\udc80" in cli("top", log, "--once")[1]
    assert cli("report", log)[0] == 0 and "[/b]$_$" in (tmp_path / "run.html").read_text()


@pytest.mark.parametrize("shared", [True, False], ids=["one file", "a file on each host"])
def test_the_log_goes_on_when_rank_0_is_lost(shared, tmp_path):
    def body(rank):
        ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
        robust = byzccl.robustify(
            ddp, "guarded_mean(f=1)", survive=True, timeout=20, verify_every=0
        )
        byzccl.watch(robust, log=tmp_path / f"{1 if shared else rank}.jsonl")
        for step in range(8):
            if (rank, step) == (0, 5):
                os._exit(1)
            ddp.zero_grad()
            ddp(torch.full((1, 2), 1000.0 if rank == 3 else 1.0 + rank)).sum().backward()
        robust.watch.close()

    run(5, body, lost={0}, limit=60)
    logged = entries_of(tmp_path / "1.jsonl")
    assert len({entry["run"] for entry in logged}) == 1
    steps = [entry["step"] for entry in logged if entry["event"] == "step"]
    before = [0, 1, 2, 3] if shared else []
    # Step 4 may not have been logged.
    assert [step for step in steps if step != 4] == [*before, 5, 6, 7]
    assert "ranks-lost" in [entry.get("code") for entry in logged]
    others = [(x["event"], x.get("rank")) for x in logged if x["event"] not in ("step", "warning")]
    ending = ("judged", None), ("end", None)
    assert others == [("start", None), *[("altered", None)] * shared, ("suspect", 3), *ending]
