# SPDX-License-Identifier: MIT
"""What the views say about scripted monitors: alarms, the state of the job, and the metrics."""

import json
import logging
import re
import time
from string import Formatter
from types import SimpleNamespace

import pytest
from monitors import Scripted, list_hosts, listed_hosts
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families
from torch.distributed import HashStore

import byzccl
from byzccl import _C
from byzccl._base.machine import Machine
from byzccl._base.ranks import Ranks
from byzccl._base.verdict import Diagnosis
from byzccl._cli.views.files import RunFiles
from byzccl._cli.views.metrics import gauges
from byzccl._messages import MESSAGES, Logged, relay, say, warn_in_python
from byzccl._monitor.findings import Notice, Withdrawn, WrongCollective
from byzccl._monitor.monitor import Monitor, Step
from views import entries_of, top

MACHINES = [Machine(f"node-{rank}", "") for rank in range(4)]


@pytest.fixture
def job(log):
    monitor = Scripted(MACHINES, log)
    monitor.after_step(Step(0))
    monitor.passed(0)
    yield monitor
    monitor.close()


def warnings_in(log):
    return entries_of(log, "warning")


def scraped(log):
    text = generate_latest(SimpleNamespace(collect=lambda: gauges(RunFiles(log).view()))).decode()
    samples = (x for family in text_string_to_metric_families(text) for x in family.samples)
    return {(x.name, *dict(sorted(x.labels.items())).values()): x.value for x in samples}


def values_for(message):
    cases = [next(iter(part)) for part in message[:3] if not isinstance(part, str)]
    texts = "".join(x if isinstance(x, str) else x[cases[0]] for x in message[:3])
    return {name: 1 for _, name, *_ in Formatter().parse(texts) if name} | {"case": [*cases, ""][0]}


def as_finding(job, code, values):
    event, notice = MESSAGES[code].event, Notice(code, 1, values, {"rank": 2})
    if event == "verdict":
        if code == "faulty-shard-owner":
            job.verdicts.note_shards()
        outcomes = "transient", "software", "data", "inconclusive", "healthy"
        outcome = {_C.code_of_verdict(each): each for each in outcomes}.get(code, "device")
        job.verdicts.publish(1, {2: Diagnosis(outcome, "why")})
    else:
        job.take("", [WrongCollective(1, "", "why", notice) if event == "collective" else notice])


@pytest.mark.parametrize("way", [as_finding, lambda _, code, values: say(code, 1, 30, **values)])
def test_each_warning_reaches_the_log_and_each_alarm_the_summary(way, tmp_path, cli):
    for code, message in MESSAGES.items():
        if message.level >= logging.WARNING or message.alarm:
            job = Scripted(MACHINES, log := tmp_path / code)
            job.after_step(Step(0))
            way(job, code, values_for(message))
            job.close()
            assert f'"code":"{code}"' in log.read_text()
            is_alarm, metrics = bool(message.alarm), scraped(log)
            assert top(cli, log)["answer"][0]["bad"] == is_alarm, code
            assert (
                metrics["byzccl_needs_attention",]
                == job.reporter.metrics()["byzccl/alarms"]
                == is_alarm
            )
            assert metrics.get(("byzccl_alarm", code, message.alarm), 0) == is_alarm


def test_a_warning_of_the_library_has_its_job_ranks_and_few_entries(job, log):
    for _ in range(150):
        relay("ranks-lost", "ranks 1, 3 are lost: ranks 0, 2 go on without them", [3, 1])
    found = [(x["count"], x["job_ranks"]) for x in warnings_in(log) if x["code"] == "ranks-lost"]
    assert found == [(1, [1, 3]), (10, [1, 3]), (100, [1, 3])]


def test_warnings_about_different_ranks_stay_apart(job, log):
    say("repair-failed", job_ranks=[1], error="why")
    job.reporter.tell(Notice("repair-failed", 1, {"error": "why"}, job_ranks=[2]))
    assert [x["job_ranks"] for x in warnings_in(log) if x["code"] == "repair-failed"] == [[1], [2]]


def test_a_python_warning_reaches_the_log(job, log):
    with pytest.warns(UserWarning, match="the text"):
        warn_in_python("the text", UserWarning, stacklevel=1)
    assert "the text" in warnings_in(log)[-1]["said"]


def test_a_run_that_is_replaced_does_not_look_killed(job, log):
    job.open_log(log)
    job.passed(1)
    view = RunFiles(log).view()
    assert view.run == 2 and "killed" not in str(view.history)


def test_a_closed_monitor_adds_nothing_to_a_newer_run(job, log):
    job.close()
    Scripted(MACHINES, log).close()
    job.reporter.tell(Notice("watch-closed", 1))
    view = RunFiles(log).view()
    assert "watch-closed" in log.read_text() and (view.run, view.alarms, view.others) == (2, {}, [])


def test_many_ranks_forward_one_entry_and_healthy_ones_leave_the_store_alone(log):
    store, machines = HashStore(), MACHINES * 50
    writer, *others = jobs = [Scripted(machines, log, own) for own in range(len(machines))]
    for job in jobs:
        job.connect(store, reads=job is writer)
        job.after_step(Step(0))
    assert store.num_keys() == 1
    for job in others:
        job.record_warning(Logged("late-backward-pass", 1, "said", "seen"))
        job.close()
    assert store.num_keys() <= 5  # A new minute may have begun.
    for slot, text in enumerate(["[", '{"code":[]}', "3"], 2):
        store.set(f"mailbox/{slot}", text)
    store.compare_set("mailbox/1", "", "null")
    writer.close()
    assert 1 <= [each["code"] for each in warnings_in(log)].count("late-backward-pass") <= 2


@pytest.fixture
def same_minute():
    """One failing rank may append to the log in each minute, so a test must stay within one."""
    if (seconds := 60 - time.time() % 60) < 10:
        time.sleep(seconds)


def connected(log, machines=MACHINES):
    """Returns the monitors of all ranks, none of which has begun its run."""
    store, size = HashStore(), len(machines)
    jobs = [Monitor(Ranks(machines, range(size), own)) for own in range(size)]
    for job in jobs:
        job.connect(store)
        job.open_log(log)
    time.sleep(0.02)  # The times of files come from a coarse clock.
    return jobs


@pytest.mark.usefixtures("same_minute")
def test_only_the_first_of_many_failing_ranks_writes_and_its_error_counts_once(log, cli):
    writer, *others = connected(log, MACHINES * 50)
    writer.reporter.start_log()
    for job in reversed(others):
        job.close(MemoryError("nothing is left"))
    assert [each["reported_by"] for each in warnings_in(log)] == [199]
    writer.close()
    (alarm,) = top(cli, log)["alarms"]
    assert (len(warnings_in(log)), alarm["count"]) == (2, 1)


def test_a_failing_rank_adds_nothing_to_the_previous_run(log):
    Scripted(MACHINES, log).close()
    before = log.read_text()
    for job in connected(log)[1:]:
        job.close(MemoryError("nothing is left"))
    assert log.read_text() == before


@pytest.mark.usefixtures("same_minute")
def test_a_closed_run_takes_an_entry_after_the_error_of_another_rank(log):
    writer, other, *_ = connected(log)
    writer.reporter.start_log()
    writer.close()
    other.close(MemoryError("nothing is left"))
    writer.reporter.tell(Notice("watch-closed", 1))
    codes = [json.loads(line).get("code") for line in log.read_text().splitlines()]
    assert codes[-2:] == ["step-failed", "watch-closed"]


def test_the_first_step_has_an_hour_to_compile_the_model(log, cli, monkeypatch):
    job, start = Scripted(MACHINES, log), time.time()
    for minutes, state in (55, "running"), (65, "silent"):
        monkeypatch.setattr(time, "time", lambda minutes=minutes: start + 60 * minutes)
        assert top(cli, log)["state"] == state
    job.close()


def make_older(log, seconds):
    times = re.compile(r'(?<="time":)\d+')
    log.write_text(times.sub(lambda found: str(int(found[0]) - seconds), log.read_text()))


def test_the_states_of_a_job(job, log, cli):
    def state(*flags):
        return top(cli, log, *flags)["state"], cli("report", log, "--fail-on-alarm", *flags)[0]

    assert state() == ("running", 0)
    make_older(log, 27 * 60)
    assert state() == ("silent", 1) and cli("report", log)[0] == 0
    assert state("--silent-after", 3600) == ("running", 0)
    job.reporter.heartbeat = 0
    job.after_step(Step(1))
    assert state() == ("running", 0)
    job.close(MemoryError("no more"))
    assert state() == ("failed", 1)
    (again := Scripted(MACHINES, log)).passed(0)
    again.close()
    assert state() == ("finished", 0) and "MemoryError" in str(top(cli, log)["answer"][1])
    log.write_text(log.read_text().replace("writes_end", "x").replace('"end"', '"y"'))
    make_older(log, 3600)
    assert state() == ("unknown", 0)


def test_an_alarm_ends_with_its_cause(job, log, cli):
    job.missed(1, "the store was slow")
    job.verdicts.publish(1, {2: Diagnosis("transient", "why")})
    assert len(top(cli, log)["alarms"]) == 2
    job.take("other groups", [Withdrawn(2, 2)])
    job.passed(2)
    assert cli("report", log, "--fail-on-alarm")[0] == 0


def test_text_from_the_log_stays_text(log, cli):
    text = '<script>"\\\n\x1b[2J\udc80'
    job = Scripted([Machine(text, "")], log)
    job.record_warning(Logged("step-failed", 1, text, text, [0]))
    job.reporter.write("alive", step=1, metrics={text: 1, "byzccl/checks": text})
    job.close()
    assert "\x1b" not in cli("report", log)[1] + cli("top", log, "--once")[1]
    assert log.with_suffix(".html").read_text().count("<script>") == 1  # The page has its own.
    assert scraped(log)["byzccl_faulty", "", r'<script>"\\n\x1b[2J\udc80', "0"] == 0


def test_the_exclude_file_takes_the_host_lists_of_slurm(tmp_path, caplog):
    path = tmp_path / "hosts"
    path.write_text(before := "node-[1-3,7],r[1-2]n[09-10] # x[1]\r\n")
    assert listed_hosts(path) == {
        *(f"node-{k}" for k in "1237"),
        "r1n09",
        "r1n10",
        "r2n09",
        "r2n10",
    }
    list_hosts(path, "node-2", "node-4")
    assert path.read_bytes().decode() == before + "node-4\n" and not caplog.text
    for entry in "n[3-1]", "n[1-", "n[]", "n[0-999999999999]":
        path.write_text(f"{entry}\nother")
        assert "other" in listed_hosts(path) and entry in caplog.messages[-1]


def test_the_command_line_says_what_it_is_and_checks_its_flags(cli, log):
    assert cli("--version")[:2] == (0, f"byzccl {byzccl.__version__}\n")
    assert "gradient all-reduce" in cli("--help")[1]
    for flags in "--serve x", "--serve 70000", "--serve 0 --json", "--silent-after nan":
        code, _, said = cli("top", log, *flags.split())
        assert code == 2 and flags.split()[0] in said
