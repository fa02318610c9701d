# SPDX-License-Identifier: MIT
"""A monitor and a watch without a job, to which a test gives checks and reports."""

from unittest.mock import patch

from torch.distributed import HashStore

from byzccl import _C, Verdict
from byzccl._base.machine import Machine
from byzccl._base.ranks import Ranks
from byzccl._base.settings import settings_of
from byzccl._collectives.voters import Voters
from byzccl._monitor.findings import CheckEnded, Missed, Passed
from byzccl._monitor.job import Selected
from byzccl._monitor.monitor import Monitor
from byzccl._monitor.watch.rank_watch import Watch


class Scripted(Monitor):
    def __init__(self, machines, log=None, own=0, **options):
        super().__init__(Ranks(machines, range(len(machines)), own))
        self.configure(settings_of(options))
        self.open_log(log)
        self.reporter.start_log()

    def __getattr__(self, name):
        return getattr(self.__dict__["core"], name)

    @property
    def last_clean_step(self):
        return self.record.clean and self.record.clean.step

    def passed(self, step):
        self.take("", [CheckEnded(step, Passed(step))])

    def failed(self, step, diagnoses):
        verdicts = self.verdicts.publish(step, diagnoses)
        self.take("", [CheckEnded(step, _C.evidence_of(step, diagnoses))])
        return verdicts

    def missed(self, step, reason):
        self.take("", [Missed(step, reason, "late")])


class Watched:
    """Stands for a robustified model and its reducer."""

    def __init__(self, machines, rule="", enforce=True, kind="rank", **settings):
        self.kept, self.rule, self.enforce = [], rule, enforce
        voters = Voters(0, True, lambda: range(len(machines)), tuple(machines), HashStore(), kind)
        # No other rank is there to send a self-report.
        with patch("byzccl._monitor.watch.rank_watch._PATIENCE", 0.0):
            self.watching = Watch(self, self, voters, **settings)

    @property
    def begun(self):
        return len(self.kept)

    def watch(self, on):
        pass

    def ignore(self, ranks):
        pass

    def steps(self, first, all=False):
        return self.kept[first:]

    def take(self, report):
        self.kept.append(Selected(len(self.kept), report))
        self.watching.look()

    def suspects(self):
        return [suspect.rank for suspect in self.watching.suspects()]


def listed_hosts(path):
    """Reads an exclude file as a job does at its start, with its warnings."""
    Scripted([Machine("unlisted")], exclude_file=path).close()
    return _C.hosts_in(path.read_bytes())[0]


def list_hosts(path, *hosts):
    job = Scripted([Machine("unlisted")])
    job.verdicts.list_hosts([Verdict(0, 0, host, "", "device", "why") for host in hosts], path)
    job.close()
