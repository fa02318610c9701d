# SPDX-License-Identifier: MIT
"""The locks of the monitor's core cannot deadlock with Python's GIL.

A deadlock would need a thread that holds one of them and waits for the GIL, and another that holds
the GIL and waits for that lock. Here the store and the log handler are written in Python and give
the GIL away in each call, while other threads use the same monitors.
"""

import faulthandler
import itertools
import json
import logging
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from torch.distributed import HashStore, Store

from byzccl._base.machine import Machine
from byzccl._base.ranks import Ranks
from byzccl._messages import Logged
from byzccl._monitor.findings import Notice
from byzccl._monitor.monitor import Monitor, Step

SIZE = 2
STEPS = 200


class PythonStore(Store):
    def __init__(self):
        super().__init__()
        self.inner = HashStore()
        self.requests = 0


def forwarded(name):
    def method(self, *arguments):
        self.requests += 1
        time.sleep(0.001)
        return getattr(self.inner, name)(*arguments)

    return method


for each in ("set", "get", "add", "check", "compare_set", "delete_key", "wait", "num_keys"):
    setattr(PythonStore, each, forwarded(each))


def warning(text):
    return Logged("python-warning", None, text, text)


class WaitingHandler(logging.Handler):
    """It waits for a thread that uses the monitor, which hangs if the monitor holds a lock."""

    def __init__(self, monitor):
        super().__init__()
        self.monitor = monitor
        self.calls = 0

    def emit(self, record):
        self.calls += 1
        with ThreadPoolExecutor(1) as pool:
            pool.submit(self.use_monitor).result()

    def use_monitor(self):
        self.monitor.reporter.record_warning(warning("from the handler"))
        self.monitor.reporter.write("released", step=0, rank=0)
        self.monitor.core.saved()


def contend(log):
    faulthandler.dump_traceback_later(120, exit=True)
    sys.setswitchinterval(1e-5)
    store, has_ended = PythonStore(), threading.Event()
    machines = [Machine(f"node-{rank}") for rank in range(SIZE)]
    monitors = [Monitor(Ranks(machines, range(SIZE), own)) for own in range(SIZE)]
    for monitor in monitors:
        monitor.connect(store, reads=monitor is monitors[0])
        monitor.open_log(log)
    handler = WaitingHandler(monitors[0])
    logging.getLogger("byzccl").addHandler(handler)

    def disturb(monitor):
        for count in itertools.takewhile(lambda _: not has_ended.wait(0.001), itertools.count()):
            monitor.reporter.record_warning(warning(f"number {count}"))
            monitor.reporter.log.deliver_mail()
            monitor.reporter.metrics()

    with ThreadPoolExecutor(2 * SIZE) as pool:
        threads = [pool.submit(disturb, monitor) for monitor in 2 * monitors]
        try:
            for step, monitor in itertools.product(range(STEPS), monitors):
                monitor.act()
                monitor.reporter.tell(Notice("mixed-weights", step))
                monitor.after_step(Step(step))
        finally:
            has_ended.set()
        for thread in threads:
            thread.result()
    for monitor in reversed(monitors):
        monitor.close()
    assert store.requests > 0 and handler.calls == STEPS


def test_threads_that_need_the_gil_never_deadlock_with_the_core(tmp_path):
    log = tmp_path / "run.jsonl"
    done = subprocess.run([sys.executable, __file__, log], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    events = [json.loads(line)["event"] for line in log.read_text().splitlines()]
    assert events.count("released") == STEPS
    assert events[-1] == "end"


if __name__ == "__main__":
    contend(sys.argv[1])
