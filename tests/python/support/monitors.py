# SPDX-License-Identifier: MIT
"""A monitor without a job, to which a test gives the outcomes of checks."""

from byzccl._health.findings import Passed, finding_of
from byzccl._health.monitor import Monitor
from byzccl._health.record import Ranks
from byzccl._health.settings import settings_of


class Scripted(Monitor):
    def __init__(self, machines, log=None, own=0, **options):
        super().__init__(Ranks(machines, range(len(machines)), own))
        self.configure(settings_of(options))
        self.open_log(log)
        self.start_log()

    @property
    def last_clean_step(self):
        return self.record.clean and self.record.clean.step

    def passed(self, step):
        self.conclude(step, Passed(step))

    def failed(self, step, diagnoses):
        verdicts = self.publish(step, diagnoses)
        self.conclude(step, finding_of(step, diagnoses.values()))
        return verdicts
