# SPDX-License-Identifier: MIT
"""The record of health in one process: its files, its last clean step, and what shows them."""

import gzip
import json
import pickle
import re
import resource
import signal
from functools import partial

import pytest
from monitors import Scripted

import byzccl
from byzccl._base.interrupts import is_interrupt
from byzccl._base.machine import Machine, node_name
from byzccl._base.verdict import Diagnosis
from byzccl._cli.views.files import RunFiles
from byzccl._monitor.advice import Moment
from byzccl._monitor.findings import (
    CheckArrived,
    Failed,
    NotCovered,
    Notice,
    Passed,
    WrongCollective,
)
from byzccl._monitor.monitor import Source, Step
from byzccl._monitor.sources.replica_comparison import ReplicaComparison
from ranks import listen, run
from views import top

DEVICE, TRANSIENT = (
    Diagnosis("device", "mm was wrong twice"),
    Diagnosis("transient", "mm was wrong"),
)


def record(nodes=range(4), log=None, **options):
    machines = [Machine(f"node-{k}", f"GPU-{k}") for k in nodes]
    return Scripted(machines, log, **options)


def test_the_last_clean_step_precedes_the_first_error_of_a_faulty_device():
    health = record(on_fault="raise")
    health.passed(100)
    health.failed(200, {2: TRANSIENT})
    health.passed(201)
    assert health.last_clean_step == 201
    health.failed(202, {2: DEVICE})
    health.passed(300)
    with pytest.raises(byzccl.FaultyDeviceError, match="checkpoint of step 100 or") as raised:
        health.act()
    error = pickle.loads(pickle.dumps(raised.value))
    assert error.last_clean_step == error.verdicts[0].last_clean_step == 100
    assert health.state_dict()["last_clean_step"] == 100
    health.driver.release(2, 300)
    health.act()
    health.passed(400)
    assert health.state_dict() == record().state_dict() | {"last_clean_step": 400}


@pytest.mark.parametrize("memory", ["log", "exclude_file", "state"])
def test_a_restart_warns_only_if_the_device_is_still_there(memory, tmp_path, caplog):
    options = {} if memory == "state" else {memory: tmp_path / "file"}
    first = record(**options)
    first.failed(5, {2: DEVICE})
    first.close()
    for nodes in ([0, 1, 3], [2, 3]):
        caplog.clear()
        second = record(nodes, **options)
        second.load_state_dict(first.state_dict() if memory == "state" else {}, 6)
        second.close()
        assert ("still in this job" in caplog.text) == (2 in nodes)
        assert ("checkpoint may be damaged" in caplog.text) == (memory == "state")


@pytest.mark.parametrize("is_rotated", [False, True])
def test_the_log_remembers_a_device_until_it_is_released(is_rotated, tmp_path, caplog):
    health = record(log=(log := tmp_path / "run.jsonl"))
    health.failed(5, {2: DEVICE})
    for restart in range(3):
        health.close()
        if is_rotated:
            (tmp_path / "run.jsonl.1.gz").write_bytes(gzip.compress(log.read_bytes()))
            log.unlink()
        caplog.clear()
        health = record(log=log)
        assert ("still in this job" in caplog.text) == (restart < 2)
        if restart:
            health.driver.release(2, 0)
        health.passed(10)
        assert health.state_dict()["faulty_devices"] == ()
    health.close()


def test_a_clean_step_needs_equal_replicas():
    health = record(range(2))
    health.add(ReplicaComparison())
    health.passed(0)
    assert health.last_clean_step is None
    health.take("replicas", [Passed(100)])
    health.passed(135)
    assert health.last_clean_step == 100
    health.take("replicas", [Failed(200)])
    health.passed(200)
    assert health.failed(300, {0: DEVICE})[0].last_clean_step == 100


@pytest.mark.parametrize(("period", "reach"), [(1, None), (10, 3600), (100, 0)])
def test_the_advice_says_how_far_back_a_rare_fault_may_reach(period, reach, tmp_path, caplog, cli):
    health = record(log=(log := tmp_path / "run.jsonl"), verify_every=100)
    health.checks.note_check(Moment(10_000, 1.0, 5000))
    health.passed(10_000)
    for k in range(2 * period + 1):
        health.take("", [CheckArrived(10_100 + k, has_error=k % period == 0)])
        if k % (2 * period) == 0:
            health.failed(10_100 + k, {2: DEVICE if k else TRANSIENT})
    health.close()
    # 0.9^29 < 5 % < 0.9^28, so that is 28 checks of 50 optimizer steps.
    for said in caplog.messages[-1], str(top(cli, log)["answer"]):
        found = re.search(r"may reach back to optimizer step (\d+)", said)
        assert "optimizer step 5000 or earlier" in said and (found and int(found[1])) == reach


class Sums(Source):
    """Finds a contained error in step 1, one that stops the job in 2, and a harmful one in 3."""

    name, wrong = "sums", 0

    def after_step(self, monitor, step):
        self.wrong += 1
        notice = Notice("wrong-collective", step.number, {"reason": "a sum was wrong"})
        yield NotCovered("small errors")
        yield WrongCollective(step.number, "sum", "", notice, (), step.number < 3, step.number == 2)

    def metrics(self):
        return {"wrong": self.wrong}


def test_a_source_warns_stops_the_job_and_ends_the_clean_steps(tmp_path, caplog):
    health, resumed = record(log=(log := tmp_path / "run.jsonl"), on_fault="raise"), record()
    health.add(Sums())
    for step in (1, 2):
        health.act()
        health.after_step(Step(step))
        health.passed(step + 1)
    with pytest.raises(byzccl.CollectiveError, match=r"step 2 or earlier.* covered small errors"):
        health.act()
    (warning,) = caplog.records
    assert warning.code == json.loads(log.read_text().splitlines()[2])["code"] == "wrong-collective"
    assert warning.message.startswith("[wrong-collective] step 1: ")
    health.driver.release(-1, 3)
    health.act()
    health.after_step(Step(3))
    with pytest.raises(byzccl.CollectiveError, match="step 3"):  # This one has reached the model.
        health.act()
    health.close()
    resumed.load_state_dict(health.state_dict(), 0)
    resumed.passed(10)
    assert (resumed.last_clean_step, health.reporter.metrics()["byzccl/wrong"]) == (3, 3)


def test_bad_options_and_states_are_refused():
    with pytest.raises(byzccl.InvalidArgument, match="on_fault must be"):
        record(on_fault="stop")
    for state in (
        {"last_clean_step": -1},
        {"faulty_devices": 3},
        {"counters": [1]},
        {"faulty_devices": [(1, "", 1)]},
    ):
        with pytest.raises(byzccl.InvalidArgument, match=next(iter(state))):
            record().load_state_dict(state, 0)


def test_a_node_has_the_name_that_its_scheduler_knows(monkeypatch, tmp_path, caplog):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "set")
    record(exclude_file=tmp_path / "hosts")
    assert "names of pods" in caplog.text
    for variable in ("NODE_NAME", "SLURMD_NODENAME", "BYZCCL_NODE_NAME"):
        monkeypatch.setenv(variable, variable.lower())
        assert node_name() == variable.lower()
    for variable in ("KUBERNETES_SERVICE_HOST", "BYZCCL_NODE_NAME"):
        monkeypatch.delenv(variable)
    monkeypatch.setenv("SLURMD_NODENAME", "batch")
    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "2")
    assert node_name() != "batch"


def test_writes_are_repeated_after_a_full_disk(tmp_path):
    hosts, log, size = tmp_path / "hosts", tmp_path / "run.jsonl", 2**16
    hosts.write_text(before := "# node-17 was repaired\n".ljust(size - len("node-1"), "\n"))
    log.write_text("\n" * (size - 10))

    def body(_):
        said = listen()
        resource.setrlimit(resource.RLIMIT_FSIZE, (size, -1))
        health = record([1, 17], log, exclude_file=hosts, on_fault="warn")
        health.failed(5, {1: DEVICE})
        health.act()
        resource.setrlimit(resource.RLIMIT_FSIZE, (-1, -1))
        assert hosts.read_text() == before
        health.act()
        return sum("tried again" in line for line in said)

    assert run(1, body, init=False) == [2]
    assert hosts.read_text() == before + "node-17\n"
    events = [json.loads(line)["event"] for line in log.read_text().strip().splitlines()]
    assert events == ["start", "warning", "verdict", "warning", "check"]


def test_top_and_report_lead_with_the_device_also_after_a_restart(tmp_path, cli, monkeypatch):
    monkeypatch.setenv("COLUMNS", "160")
    health = record(range(256), log := tmp_path / "run.jsonl")
    health.passed(100)
    health.failed(200, {201: DEVICE})
    health.close()
    lines = cli("top", log, "--once")[1].splitlines()
    assert lines[0].startswith("Faulty device: rank 201 (node-201 GPU-201), since step 200, ")
    assert "mm was wrong twice" in lines[1] and "checkpoint of step 100" in lines[3]
    assert lines[7].split()[:4] == ["201", "node-201", "GPU-201", "faulty"]
    assert cli("report", log)[1].splitlines()[:4] == lines[:4]
    assert log.with_suffix(".html").read_text().count(">well<") == 255
    for nodes, step, words, is_bad in [
        ([201], 200, "It is still in the job", True),
        ([0], 200, "That checkpoint may be damaged", True),
        ([0], 100, "It is no longer in the job", False),
    ]:
        health = record(nodes, log)
        health.passed(step)
        health.close()
        answer = json.loads(cli("report", log, "--json")[1])["answer"]
        assert answer[0]["bad"] == is_bad and words in log.with_suffix(".html").read_text()


@pytest.mark.parametrize("rotation", ["rename", "truncate", "delete"])
def test_a_rotated_log_keeps_its_verdict(rotation, tmp_path, cli):
    health = record(log=(log := tmp_path / "run.jsonl"))
    for step in range(10):
        health.passed(step)
    health.failed(10, {2: DEVICE})
    (files := RunFiles(log)).view()
    if rotation != "delete":
        (tmp_path / "run.jsonl.1.gz").write_bytes(gzip.compress(log.read_bytes()))
    log.write_text("") if rotation == "truncate" else log.unlink()
    health.missed(20, "the store was silent")
    health.close()
    live = files.view()
    assert (live.run, live.step, len(live.history)) == (1, 20, 2)
    shown = top(cli, log)
    assert shown["ranks"][2]["state"] == "faulty since step 10" and len(shown["said"]) == 1
    titles = [each["title"] for each in shown["answer"]]
    assert titles[1:] == ["Checks are missing", *["The log has a gap"] * (rotation == "delete")]


def test_the_exception_of_any_signal_handler_is_recognized():
    def forgetful(number, frame):
        del number, frame
        raise TimeoutError

    def once(kind, *arguments):
        signal.signal(signal.SIGUSR1, signal.SIG_DFL)
        raise kind

    for handler in (forgetful, partial(once, TimeoutError)):
        signal.signal(signal.SIGUSR1, handler)
        with pytest.raises(TimeoutError) as raised:
            signal.raise_signal(signal.SIGUSR1)
        assert is_interrupt(raised.value)
    with pytest.raises(TimeoutError) as raised:
        once(TimeoutError)
    assert not is_interrupt(raised.value)
