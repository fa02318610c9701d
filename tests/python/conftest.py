# SPDX-License-Identifier: MIT
"""Imports slow modules once, before any test forks its ranks, and defines shared fixtures."""

import contextlib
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
import ranks

# Ranks are forked: the parent must not have started threads that a child would wait for.
torch.set_num_threads(1)
# The first backward pass starts one autograd thread per device, after which forked processes cannot
# run backward passes. FakeTensorMode makes torch count a nonexistent device, so the first backward
# pass runs here, before any test can use that mode.
if torch.cuda.device_count() == 0:
    torch.ones(1, requires_grad=True).sum().backward()


@pytest.fixture(scope="module")
def pool():
    with contextlib.closing(ranks.Pool()) as pool:
        yield pool


@pytest.fixture
def reused_ranks(pool, request):
    """Makes ranks.run() reuse the ranks of this file's earlier tests, where that is possible."""
    # These fixtures change this process, which only a new fork would inherit.
    if {"monkeypatch", "caplog", "capsys", "capfd", "recwarn"}.isdisjoint(request.fixturenames):
        ranks.pool = pool
    yield
    ranks.pool = None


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
