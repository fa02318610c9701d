# SPDX-License-Identifier: MIT
"""The verdict on a collective, and the checkpoint to resume from, on a simulated clock."""

import json
import os
import pickle
from types import SimpleNamespace

import pytest
import torch.distributed.checkpoint as dcp
from monitors import Scripted

import byzccl
from byzccl import _C, CollectiveError, newest_clean_checkpoint
from byzccl._base.machine import Machine
from byzccl._base.verdict import Diagnosis
from byzccl._monitor.advice import Moment
from byzccl._monitor.findings import Failed, Notice
from byzccl._monitor.monitor import Source
from views import entries_of, top

START = 1_800_000_000  # 2027-01-15 08:00:00 UTC


class Operators(Source):
    name, wrong = "operators", 0

    def count(self, call):
        self.wrong += 1
        return _C.wrong_collective(call)

    def metrics(self):
        return {"wrong_collectives": self.wrong}


class Job:
    """A step takes a minute. Every 10th is a check, and a checkpoint is saved after every 5th."""

    def __init__(self, folder):
        self.folder, self.log, self.now = folder, folder / "run.jsonl", START
        self.times = []

    def run(self, first, end, faults=(), hosts="abc", state=None, is_killed=False, **options):
        """`faults` has the outcome of each check that fails."""
        machines, faults = [Machine(host, "") for host in hosts], dict(faults)
        health = Scripted(machines, self.log, verify_every=10, **options)
        self.checks = Operators()
        health.add(self.checks)
        health.load_state_dict(state or {}, first)
        for step in range(first, end):
            if step % 10 == 0 or step == first:
                health.checks.note_check(Moment(step, self.now))
                self._check(health, step, faults)
            self._note_time()
            self.now += 60
            if (step + 1) % 5 == 0:
                (path := self.folder / f"{step + 1}.pt").touch()
                os.utime(path, (self.now - 1, self.now - 1))
        if not is_killed:
            health.checks.note_judged(end, has_passed=False)
        health.close()
        self._note_time()
        entries = zip(entries_of(self.log), self.times, strict=True)
        lines = (json.dumps(entry | {"time": at}, separators=(",", ":")) for entry, at in entries)
        self.log.write_text("".join(f"{line}\n" for line in lines))
        return health

    def _note_time(self):
        """The entries get the job's time in place of the real one, once the run has ended."""
        self.times += [self.now] * (self.log.read_text().count("\n") - len(self.times))

    def _check(self, health, step, faults):
        if faults.get(step) in ("device", "transient", "inconclusive"):
            health.failed(step, {0: Diagnosis(faults[step], "mm was wrong")})
            return
        if step in faults:
            health.take("operators", [self.checks.count(SimpleNamespace(
                step=step, name="all_reduce", group="ranks 0-2", dtype="float32", elements=8,
                job_ranks=[1], reason="a sum was wrong", recurs=step > min(faults), sender=None,
            ))])  # fmt: skip
        health.passed(step)

    def choices(self):
        """Returns the step of the newest clean checkpoint, and that with `allow_unchecked`."""
        found = (
            newest_clean_checkpoint(self.folder, self.log, allow_unchecked=allows)
            for allows in (False, True)
        )
        return tuple(path and int(path.stem) for path in found)


@pytest.fixture
def job(tmp_path):
    return Job(tmp_path)


def test_a_wrong_collective_warns_twice_and_blames_no_host(job, caplog, cli):
    called, hosts = [], job.folder / "hosts"
    wrong = dict.fromkeys((20, 30, 40), "collective")
    health = job.run(0, 60, wrong, on_fault=called.append, exclude_file=hosts, enforce=False)
    health.act()
    assert not called and not hosts.exists() and len(caplog.messages) == 2
    (verdict,) = health.record.verdicts()
    assert (verdict.outcome, verdict.host, verdict.differing_ranks) == ("collective", "", (1,))
    shown = top(cli, job.log)
    assert shown["faults"] == [] and not any(rank["state"] for rank in shown["ranks"])
    names = "wrong_collectives", "faulty_devices", "last_clean_step"
    assert [shown["metrics"][f"byzccl/{name}"] for name in names] == [3, 0, 10]
    report = cli("report", job.log)[1]
    assert report.startswith("Wrong collective: in 3 checks since step 20")
    for said in *caplog.messages, report:
        assert "--selftest" in said and "step 10 or" in said and "2027-01-15 08:10:00" in said


@pytest.mark.parametrize("policy", ["raise", "raise_if_damaged"])
def test_a_wrong_collective_that_has_reached_the_model_stops_the_job(job, policy):
    began = job.now
    health = job.run(0, 40, {20: "collective"}, on_fault=policy)
    with pytest.raises(byzccl.FaultyDeviceError) as raised:
        health.act()
    error = pickle.loads(pickle.dumps(raised.value))
    assert (type(error), error.exit_code, error.verdicts[0].host) == (CollectiveError, 86, "")
    assert (error.last_clean_step, error.last_clean_time) == (10, began + 600)


def test_no_step_is_clean_after_a_checkpoint_with_wrong_data(job, caplog, cli):
    state = job.run(0, 30, {20: "collective"}, on_fault="warn").state_dict()
    job.log.unlink()
    health = job.run(30, 60, state=state, on_fault="raise")
    health.act()
    assert "saved after a collective was wrong at step 20" in caplog.text
    assert health.state_dict() == state and state["last_clean_time"] == START + 600
    assert "wrong collective at step 20" in cli("report", job.log)[1]


def test_the_clean_time_goes_back_with_the_clean_step(job):
    health = job.run(0, 2001, {20: "transient", 2000: "device"})
    assert health.record.verdicts()[0].last_clean_time == START + 600
    assert job.choices() == (10, 10)


@pytest.mark.parametrize("fault", ["device", "collective"])
def test_the_choice_follows_the_restarts(job, fault, cli):
    assert job.choices() == (None, None)
    job.run(0, 60, {20: fault})
    assert job.choices() == (10, 10)
    job.run(10, 16, {10: fault})
    assert job.choices() == (10, 10) and "step 10 or earlier" in cli("report", job.log)[1]
    job.run(10, 26, hosts="bcd")
    assert job.choices() == (20, 25)
    job.run(60, 75, hosts="bcd")  # Only the first run has saved that step.
    job.run(70, 95, hosts="bcd")
    assert job.choices() == (20, 25)  # No later run has seen the values of step 25.
    job.run(25, 36, hosts="bcd")
    assert job.choices() == (30, 35)
    for arguments in [job.folder], [job.log, "--checkpoints", job.folder]:
        assert f"Newest clean checkpoint: {job.folder / '30.pt'}" in cli("report", *arguments)[1]


@pytest.mark.parametrize(("hosts", "expected"), [("abc", (10, 10)), ("dbc", (10, 15))])
def test_a_device_that_fails_at_once_puts_its_last_run_in_doubt(job, hosts, expected):
    job.run(0, 15)
    job.run(15, 21, {15: "device"}, hosts)
    assert job.choices() == expected


@pytest.mark.parametrize(("resumed", "expected"), [(10, (10, 15)), (15, (15, 15))])
def test_a_later_run_vouches_only_for_a_checkpoint_that_it_has_continued(job, resumed, expected):
    job.run(0, 15)
    job.run(resumed, resumed + 2)
    assert job.choices() == expected


def test_a_later_run_cannot_vouch_for_steps_whose_findings_were_outstanding(job):
    job.run(0, 15, is_killed=True)
    job.run(15, 17)
    assert job.choices() == (10, 15)


def test_a_check_that_proves_nothing_costs_no_checkpoint(job):
    job.run(0, 35, {20: "inconclusive", 30: "inconclusive"})
    assert job.choices() == (10, 35)


def test_replicas_that_split_are_not_shown_as_well(job, cli):
    health = Scripted([Machine("a", "")] * 2, job.log)
    health.checks.note_check(Moment(0, START))
    health.passed(0)
    split = Notice("replicas-split", 10, {"parameter": "weight", "groups": "0 | 1"})
    health.take("replicas", [Failed(10, split)])
    health.passed(10)
    health.close()
    (notice,) = top(cli, job.log)["answer"]
    assert notice["bad"] and "saved before 2027-01-15 08:00:00" in notice["lines"][0]


def test_bad_arguments_are_refused(job):
    job.log.write_text("loss 0.3\n")
    for log, pattern, words in (
        (job.log, None, "no run log"),
        (3, None, "path"),
        ("x", "", "relative"),
    ):
        with pytest.raises(byzccl.InvalidArgument, match=words):
            newest_clean_checkpoint(job.folder, log, pattern=pattern)


def test_the_facts_of_a_log_do_not_depend_on_its_wording(job, cli):
    job.run(0, 21, {20: "device"})
    logged = entries_of(job.log)
    *entries, verdict, _ = (
        each for each in logged if each["event"] not in ("warning", "judged", "end")
    )
    fields = {"left_out": True, "owns_shard": True, "reductions": 4}
    old = {name: value for name, value in verdict.items() if name not in fields}
    old["said"] = (
        "wrong; its gradient no longer counts; it still owns a shard of the parameters. These "
        "steps count reductions, of which this job has about 4 for each step of its optimizer"
    )
    assert fields.keys() <= verdict.keys()
    for entry in old, verdict | fields:
        job.log.write_text("".join(json.dumps(each) + "\n" for each in [*entries, entry]))
        (fault,) = top(cli, job.log)["faults"]
        assert fault["is_left_out"] and fault["owns_shard"] and "about 4" in fault["unit"]


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_distributed_checkpoint_of_a_verifier_may_lack_the_newer_entries(tmp_path):
    old = {"step": 7, "last_clean_step": 5, "faulty_devices": ()}
    new = old | {"last_clean_time": 1.5, "wrong_collective_step": 6, "last_clean_optimizer_step": 5}
    for name, state in ("old", old), ("new", new):
        dcp.save({"verifier": state}, checkpoint_id=tmp_path / name)
        with byzccl.verify(manual_steps=True) as verifier:
            dcp.load({"verifier": verifier}, checkpoint_id=tmp_path / name)
            assert verifier.state_dict() == dict.fromkeys(new) | state | {"counters": ()}
