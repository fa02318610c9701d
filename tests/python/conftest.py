# SPDX-License-Identifier: MIT
"""Imports slow modules once, before any test forks its ranks, and defines shared fixtures."""

import os
import sys
from pathlib import Path

# Test the package in the source tree, unless .ci/test-torch has installed one.
if os.environ.get("BYZCCL_TESTED") != "installed":
    sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "torch_ext"))
sys.path.append(str(Path(__file__).resolve().parents[2]))  # for the package `benchmarks`

import pytest
import torch
import torch._dynamo
import torch.distributed

import byzccl
import byzccl.__main__

# Ranks are forked: the parent must not have started threads that a child would wait for.
torch.set_num_threads(1)
# The first backward pass starts one autograd thread per device, after which forked processes cannot
# run backward passes. FakeTensorMode makes torch count a nonexistent device, so the first backward
# pass runs here, before any test can use that mode.
if torch.cuda.device_count() == 0:
    torch.ones(1, requires_grad=True).sum().backward()


def pytest_runtestloop(session: pytest.Session) -> bool | None:
    """When .ci/pytest runs two processes, runs the files that the other has not claimed."""
    folder = os.environ.get("BYZCCL_TAKEN_FILES")
    if folder is None or session.testsfailed:  # pytest's own loop reports collection errors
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
    """Returns a function that runs a lab command in-process: (exit code, stdout, stderr)."""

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
