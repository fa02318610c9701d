# SPDX-License-Identifier: MIT
"""Imports that are slow are done once, here, before any test forks its ranks; and what the tests of
the lab's command line share."""

import os
import sys
from pathlib import Path

# The package in place, unless .ci/test-torch tests the one that it has installed.
if os.environ.get("BYZCCL_TESTED") != "installed":
    sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "torch_ext"))
sys.path.append(str(Path(__file__).resolve().parents[2]))  # benchmarks/

import pytest
import torch
import torch._dynamo
import torch.distributed

import byzccl
import byzccl.__main__

# Ranks are forked: the parent must not have started threads that a child would wait for.
torch.set_num_threads(1)
# The first backward pass starts a thread for each device, and a fork can make none after that. Once
# a test has used FakeTensorMode, torch counts a device that is not there. So the first one is here.
if torch.cuda.device_count() == 0:
    torch.ones(1, requires_grad=True).sum().backward()


def pytest_runtestloop(session: pytest.Session) -> bool | None:
    """Runs the files that no other process has taken, where .ci/pytest runs two."""
    folder = os.environ.get("BYZCCL_TAKEN_FILES")
    if folder is None or session.testsfailed:  # pytest's own loop reports errors of collection
        return None
    files: dict[Path, list[pytest.Item]] = {}
    for item in session.items:
        files.setdefault(item.path, []).append(item)
    for path, items in files.items():
        try:
            (Path(folder) / path.name).touch(exist_ok=False)
        except FileExistsError:
            continue
        # The next file is not known yet, so the last test of a file tears down all fixtures.
        for item, following in zip(items, [*items[1:], None], strict=True):
            item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
            if session.shouldfail:
                raise session.Failed(session.shouldfail)
    return True


@pytest.fixture
def call(monkeypatch, capsys):
    """A command of the lab in this process: gives exit code, standard output and standard error."""

    def run(*arguments: object) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["byzccl", "lab", *map(str, arguments)])
        try:
            code = byzccl.__main__.main()
        except SystemExit as stop:
            code = int(stop.code or 0)
        captured = capsys.readouterr()
        return code, captured.out, captured.err

    return run


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"
