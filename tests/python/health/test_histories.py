# SPDX-License-Identifier: MIT
"""What users see of a log with gaps, a rollback or a second model.

simulated_histories_test.cpp tests the judgement itself.
"""

import gzip
import json
import subprocess
import sys
import time

import pytest
import torch
from monitors import Scripted

import byzccl
from byzccl._base.machine import Machine
from byzccl._base.verdict import Diagnosis
from byzccl._cli.views.files import RunFiles
from byzccl._cli.views.metrics import gauges
from byzccl._monitor.advice import Moment

MACHINES = [Machine("a", ""), Machine("b", "")]
DEVICE = Diagnosis("device", "mm was wrong")


def save(path):
    time.sleep(0.02)  # The times of files are coarse.
    path.touch()
    time.sleep(0.02)


def check(job, step):
    job.checks.note_check(Moment(step, time.time()))
    job.passed(step)


def statuses(folder):
    found = byzccl.list_checkpoints(folder, folder / "run.jsonl")
    return {each.path.stem: each.status for each in found}


@pytest.fixture
def job(tmp_path):
    """It has a clean checkpoint, and an unchecked one."""
    job = Scripted(MACHINES, tmp_path / "run.jsonl")
    job.reporter.write("searched")
    save(tmp_path / "5.pt")
    check(job, 10)
    save(tmp_path / "15.pt")
    assert statuses(tmp_path) == {"5": "clean", "15": "unchecked"}
    return job


def cut_gzip(log):
    log.with_suffix(".jsonl.1.gz").write_bytes(gzip.compress(log.read_bytes())[:-20])
    log.unlink()


def indent_the_end(log):
    *lines, last = log.read_text().splitlines()
    log.write_text("\n".join([*lines, json.dumps(json.loads(last), indent=2), ""]))


def delete_the_verdict(log):
    lines = log.read_text().splitlines(keepends=True)
    log.write_text("".join([*lines[:3], lines[-1]]))


@pytest.mark.parametrize(
    ("damage", "gap"),
    [
        (cut_gzip, "run.jsonl.1.gz is the last of a gzip file that is not whole"),
        (indent_the_end, "line 4 of"),
        (delete_the_verdict, "it lacks the entries 3 to 3 of the run"),
        (lambda log: log.write_bytes(log.read_bytes()[:-20]), "run.jsonl is cut off"),
    ],
)
def test_a_gap_counts_as_a_failed_check_and_is_named(tmp_path, job, caplog, cli, damage, gap):
    if damage is delete_the_verdict:
        job.verdicts.publish(20, {1: DEVICE})
    job.close()
    damage(log := tmp_path / "run.jsonl")
    caplog.clear()
    assert byzccl.newest_clean_checkpoint(tmp_path, log, allow_unchecked=True).name == "5.pt"
    assert caplog.messages[0].startswith("[log-incomplete]") and gap in caplog.messages[0]
    assert gap in cli("report", log)[1]
    caplog.clear()
    Scripted(MACHINES, log).close()
    assert "trusts any device" in caplog.text and gap in caplog.text


def test_plain_text_and_a_renamed_log_are_no_gap(tmp_path, job):
    with (log := tmp_path / "run.jsonl").open("a") as file:
        print("loss 0.3", file=file)
    job.close()
    log.rename(tmp_path / "run.jsonl.1")
    assert statuses(tmp_path) == {"5": "clean", "15": "unchecked"}


def test_a_second_model_counts_in_all_views(tmp_path, job, cli):
    second = Scripted(MACHINES, tmp_path / "run.model2.jsonl")
    save(tmp_path / "18.pt")
    check(job, 20)
    assert statuses(tmp_path) == {"5": "clean", "15": "clean", "18": "unchecked"}
    second.failed(0, {1: DEVICE})
    assert statuses(tmp_path)["18"] == "may be damaged"
    status, out, _ = cli("report", tmp_path, "--fail-on-alarm")
    assert status == 1 and out.startswith("run.model2.jsonl: Faulty device: rank 1 (b)")
    shown = {x.name: x.samples for x in gauges(RunFiles(tmp_path / "run.jsonl").view())}
    assert shown["byzccl_needs_attention"][0].value == shown["byzccl_alarms"][0].value == 1


@pytest.mark.parametrize("is_ruined", [False, True])
def test_a_model_that_no_longer_trains_counts_only_if_it_is_damaged(tmp_path, job, is_ruined):
    if is_ruined:
        job.failed(20, {1: DEVICE})
    second = Scripted(MACHINES, tmp_path / "run.model2.jsonl")
    save(tmp_path / "18.pt")
    check(second, 0)
    for _ in range(2):
        assert statuses(tmp_path)["18"] == ("may be damaged" if is_ruined else "clean")
        job.close()


def test_a_copy_of_a_part_changes_nothing_and_a_lost_one_is_a_gap(tmp_path, job):
    (log := tmp_path / "run.jsonl").rename(tmp_path / "run.jsonl.3")
    job.failed(20, {1: DEVICE})
    job.close()
    log.rename(tmp_path / "run.jsonl.2")
    second = Scripted([Machine("c", "")], log)
    save(tmp_path / "18.pt")
    check(second, 0)
    expected = {"5": "clean", "15": "may be damaged", "18": "clean"}
    parts = [tmp_path / "run.jsonl.3", tmp_path / "run.jsonl.2", log]
    (copy := tmp_path / "run.jsonl.4").write_text("".join(x.read_text() for x in parts))
    assert statuses(tmp_path) == expected
    copy.unlink()
    parts[1].unlink()
    assert statuses(tmp_path) == expected


def test_two_jobs_in_one_file_keep_their_own_views(tmp_path, job, caplog):
    other = Scripted([Machine("c", "")], log := tmp_path / "run.jsonl")
    save(tmp_path / "18.pt")
    check(other, 0)
    job.failed(20, {1: DEVICE})
    view = RunFiles(log).view()
    assert (view.failed_at, [each.failed_at for each in view.others]) == (None, [20])
    assert "killed" not in str(view.history)
    assert byzccl.newest_clean_checkpoint(tmp_path, log).name == "5.pt"
    assert "[log-overlap]" in caplog.text


def test_a_run_that_resumes_from_damage_is_told_and_passes_it_on(tmp_path, job, caplog):
    state = job.state_dict()
    job.failed(20, {1: DEVICE})
    job.close()
    second = Scripted([Machine("c", "")], tmp_path / "run.jsonl")
    second.load_state_dict(state, 15)
    save(tmp_path / "25.pt")
    check(second, 30)
    assert statuses(tmp_path)["25"] == "may be damaged" and "[resumed-from-damage]" in caplog.text


def test_no_later_check_vouches_for_the_steps_before_an_optimizer_was_loaded(tmp_path):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with byzccl.verify(5, log=tmp_path / "run.jsonl"):
        for step in range(18):
            model(torch.ones(3, 2)).square().mean().backward()
            optimizer.step()
            if step in (2, 7, 12):
                save(tmp_path / f"{step}.pt")
            if step == 8:
                optimizer.load_state_dict(optimizer.state_dict())
    assert statuses(tmp_path) == {"2": "clean", "7": "unchecked", "12": "clean"}


def test_the_deletable_checkpoints_spare_what_a_restart_may_need(log, tmp_path, job):
    def deletable(keep):
        found = byzccl.deletable_checkpoints(tmp_path, log, pattern="*.pt", keep=keep)
        return [int(each.stem) for each in found]

    save(tmp_path / "18.pt")
    assert (deletable(0), deletable(1), deletable(2)) == ([18, 15], [15], [])
    check(job, 20)
    assert deletable(0) == [15, 5]
    job.failed(30, {1: Diagnosis("transient", "mm was wrong")})
    check(job, 40)
    save(tmp_path / "45.pt")
    check(job, 50)
    assert deletable(0) == [15, 5]  # If that device is confirmed, 18 is the newest clean one.
    assert byzccl.deletable_checkpoints(tmp_path / "none", log, pattern="*", keep=0) == []
    with pytest.raises(byzccl.InvalidArgument, match="keep"):
        deletable(-1)


@pytest.mark.slow
def test_a_line_without_an_end_is_refused_in_little_memory(tmp_path):
    with (tmp_path / "run.jsonl").open("wb") as file:
        file.truncate(3 << 30)
    program = """
import resource, sys, byzccl
size = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (size + (200 << 20),) * 2)
byzccl.newest_clean_checkpoint(sys.argv[1], sys.argv[1] + "/run.jsonl")
"""
    command = [sys.executable, "-c", program, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "InvalidArgument" in done.stderr and "a line exceeds 16 MiB" in done.stderr
