# SPDX-License-Identifier: MIT
"""A monitor without a job, to which a test gives the outcomes of checks."""

from byzccl import _C, Verdict
from byzccl._base.machine import Machine
from byzccl._base.ranks import Ranks
from byzccl._base.settings import settings_of
from byzccl._monitor.findings import CheckEnded, Missed, Passed
from byzccl._monitor.monitor import Monitor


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


def listed_hosts(path):
    """Reads an exclude file as a job does at its start, with its warnings."""
    Scripted([Machine("unlisted")], exclude_file=path).close()
    return _C.hosts_in(path.read_bytes())[0]


def list_hosts(path, *hosts):
    job = Scripted([Machine("unlisted")])
    job.verdicts.list_hosts([Verdict(0, 0, host, "", "device", "why") for host in hosts], path)
    job.close()
