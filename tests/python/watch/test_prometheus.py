# SPDX-License-Identifier: MIT
"""A real Prometheus scrapes `byzccl top --serve`, and fires the alert of the guide."""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection

import pytest
from monitors import Scripted

from byzccl._base.machine import Machine
from byzccl._base.verdict import Diagnosis
from pages import ROOT
from ranks import free_port

PROMETHEUS = shutil.which("prometheus", path=f"{sys.prefix}/bin:{os.environ.get('PATH', '')}")
HOST = 'a"b\\c} 1'


@contextmanager
def started(*command, **options):
    with subprocess.Popen(command, text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def first_result(port, query):
    for _ in range(600):
        with suppress(OSError, ValueError), closing(HTTPConnection("127.0.0.1", port, 10)) as link:
            link.request("GET", f"/api/v1/query?query={query}")
            if found := json.load(link.getresponse())["data"]["result"]:
                return found[0]
        time.sleep(0.2)
    raise AssertionError(f"Prometheus has no result for {query}")


@pytest.mark.nightly
@pytest.mark.skipif(not PROMETHEUS, reason="needs Prometheus: PROMETHEUS=yes .ci/setup")
def test_the_alert_of_the_guide_fires_after_an_incident(tmp_path):
    guide = (ROOT / "docs/guide/operations.md").read_text()
    (tmp_path / "rules.yml").write_text(*re.findall(r"```yaml\n(groups:.*?)```", guide, re.S))
    job = Scripted([Machine("node-0", ""), Machine(HOST, "")], log := tmp_path / "run.jsonl")
    job.passed(0)
    command = sys.executable, "-m", "byzccl", "top", log, "--serve", "0"
    with closing(job), started(*command, stderr=subprocess.PIPE) as top:
        said = next(line for line in top.stderr if "/metrics" in line)
        (target,) = re.findall(r"127\.0\.0\.1:\d+", said)
        settings = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{"job_name": "byzccl", "static_configs": [{"targets": [target]}]}],
        }
        (tmp_path / "settings.yml").write_text(json.dumps(settings))
        port, files = free_port(), ["--config.file=settings.yml", "--storage.tsdb.path=data"]
        with started(PROMETHEUS, *files, f"--web.listen-address=127.0.0.1:{port}", cwd=tmp_path):
            assert first_result(port, "byzccl_needs_attention")["value"][1] == "0"
            job.failed(100, {1: Diagnosis("device", "mm was wrong")})
            alert = first_result(port, "ALERTS")["metric"]
            assert (alert["alertname"], alert["alertstate"]) == ("ByzcclNeedsAttention", "firing")
            assert first_result(port, "byzccl_faulty%3E0")["metric"]["host"] == HOST
