# SPDX-License-Identifier: MIT
"""`python -m byzccl top run.jsonl --serve PORT`: the metrics of a run log, for Prometheus."""

from __future__ import annotations

import math
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.core import GaugeMetricFamily as Gauge
from prometheus_client.registry import Collector

from byzccl._base.user_input import printable
from byzccl._cli.views.alarms import STATES
from byzccl._cli.views.answer import answer
from byzccl._cli.views.files import RunFiles
from byzccl._cli.views.run_view import RunView
from byzccl._messages import MESSAGES

_REFRESH = 1.0


def _of_run(view: RunView) -> Iterator[Gauge]:
    is_bad = any(notice.bad for notice in answer(view))
    yield Gauge("byzccl_needs_attention", "Whether the summary of `top` has an alarm.", is_bad)
    yield Gauge("byzccl_run", "The number of the newest run in the log.", view.run)
    yield Gauge("byzccl_step", "The newest step in the log.", view.step)
    yield Gauge("byzccl_last_entry_timestamp_seconds", "Its Unix time.", view.life.last_time)
    states, now = (
        Gauge("byzccl_state", "1 for the run's state.", labels=["state"]),
        view.life.state(),
    )
    for state in STATES:
        states.add_metric([state], state == now)
    yield states
    counts = Counter[str]()
    for alarm in (x for each in (view, *view.others) for x in each.alarms.values()):
        counts[alarm.code] += alarm.count
    yield Gauge("byzccl_alarms", "The number of codes with an alarm.", len(counts))
    alarms = Gauge("byzccl_alarm", "The logged occurrences in the run.", labels=["code", "title"])
    for code, message in MESSAGES.items():
        if message.alarm:
            alarms.add_metric([code, message.alarm], counts[code])
    yield alarms


def _of_ranks(view: RunView) -> Iterator[Gauge]:
    names = ["rank", "host", "gpu"]
    faulty = Gauge("byzccl_faulty", "Whether the device is confirmed as faulty.", labels=names)
    farther = Gauge("byzccl_times_farther", "The newest step's outlier score.", labels=names)
    for row, rank in enumerate(view.ranks):
        labels, is_faulty = [str(row), *map(printable, rank.machine)], rank.verdict == "device"
        faulty.add_metric(labels, is_faulty)
        if view.steps and (is_faulty or view.is_measured(row)):
            times = math.nan if rank.times_farther is None else rank.times_farther
            is_bad = is_faulty or row in view.not_finite  # An alert must not clear.
            farther.add_metric(labels, math.inf if is_bad else times)
    yield from (faulty, farther)


def gauges(view: RunView) -> list[Gauge]:
    found = {each.name: each for each in (*_of_run(view), *_of_ranks(view))}
    for key, value in view.job_metrics().items():
        name = key.replace("/", "_")
        if re.fullmatch(r"byzccl_[a-z0-9_]+", name) and isinstance(value, (int, float)):
            found.setdefault(name, Gauge(name, f"{key} of the job's metrics().", value))
    return list(found.values())


class _Collector(Collector):
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.view: RunView | None = None

    def collect(self) -> list[Gauge]:
        with self.lock:
            return [] if self.view is None else gauges(self.view)


def serve(path: Path, address: tuple[str, int], silent_after: float | None) -> int:
    """Serves until it is interrupted. Raises OSError and ValueError."""
    collector, registry = _Collector(), CollectorRegistry()
    registry.register(collector)
    files = RunFiles(path, silent_after)
    collector.view = files.view()
    server, _ = start_http_server(address[1], address[0], registry)
    host = f"[{address[0]}]" if ":" in address[0] else address[0]
    print(f"The metrics are at http://{host}:{server.server_port}/metrics", file=sys.stderr)
    while True:
        time.sleep(_REFRESH)
        with collector.lock:
            collector.view = files.view()
