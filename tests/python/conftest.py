# SPDX-License-Identifier: MIT
"""Imports slow modules once, before any test forks its ranks, and defines shared fixtures."""

import contextlib
import gc
import importlib
import os
import sys
from functools import partial
from pathlib import Path

# All interpreters test the package in the source tree, unless .ci/test-torch has installed one.
if os.environ.get("BYZCCL_TESTED") != "installed":
    sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "torch_ext"))
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [sys.path[0], os.getenv("PYTHONPATH")]))
sys.path.append(str(Path(__file__).resolve().parents[2]))  # for the package `benchmarks`

# Ranks are forked, which torch does not allow once a backward pass has run beside a GPU. So only a
# run of the tests in gpu/ sees the GPUs. The workers of xdist inherit that decision.
if "PYTEST_XDIST_WORKER" not in os.environ and not any(
    Path(os.path.abspath(each)).is_relative_to(Path(__file__).with_name("gpu"))
    for each in (".", *sys.argv[1:])
):
    os.environ["CUDA_VISIBLE_DEVICES"] = ""

import pytest
import selection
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
# Gloo's I/O thread spins on a lock that the thread it has preempted holds (see gloo_backend.cpp).
# With more ranks than cores, torch's own groups would waste a quarter of the CPU time on that.
with contextlib.suppress(OSError):
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def pytest_configure(config):
    config.pluginmanager.register(selection)


def pytest_collection_finish():
    gc.freeze()  # Each full collection would otherwise scan all objects of torch.


@pytest.fixture(scope="session")
def warm_compiler():
    """Loads torch's compiler once, which each rank would otherwise spend seconds on."""
    if torch.cuda.device_count() == 0:  # It would start CUDA, which forked ranks then cannot use.
        importlib.import_module("torch.distributed.tensor.experimental")  # Dynamo does so lazily.
        x = torch.ones(2, requires_grad=True)
        torch.compile(lambda x: x.sin(), backend="aot_eager")(x).sum().backward()


@pytest.fixture(scope="module", autouse=True)
def cheap_forks():
    ranks.use_huge_pages()


@pytest.fixture(scope="module")
def pool():
    """Each file has its own, so that no result depends on which files a worker has run before."""
    with contextlib.closing(ranks.Pool()) as pool:
        yield pool


@pytest.fixture(autouse=True)
def reused_ranks(pool, request):
    """Makes ranks.run() reuse the ranks of this file's earlier tests, where that is possible."""
    # These fixtures change this process, which only a new fork would inherit.
    changes = {"monkeypatch", "caplog", "capsys", "capfd", "recwarn", "warm_compiler"}
    uses_cuda = request.path.parent.name == "gpu"
    is_marked = request.node.get_closest_marker("fresh_ranks") is not None
    if changes.isdisjoint(request.fixturenames) and not (uses_cuda or is_marked):
        ranks.pool = pool
    yield
    ranks.pool = None
    ranks.forget_warnings()


@pytest.fixture
def port():
    """The port of a store that outlives all ranks."""
    with ranks.hosted_store() as port:
        yield port


@pytest.fixture
def cli(monkeypatch, capsys):
    """Returns a function that runs a command in-process: (exit code, stdout, stderr)."""

    def run(*arguments: object) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["byzccl", *map(str, arguments)])
        try:
            code = byzccl.__main__.main()
        except SystemExit as stop:
            code = int(stop.code or 0)
        captured = capsys.readouterr()
        return code, captured.out, captured.err

    return run


@pytest.fixture
def call(cli):
    """Like `cli`, for the commands of the lab."""
    return partial(cli, "lab")


@pytest.fixture
def log(tmp_path):
    """The path of a run log, which does not exist yet."""
    return tmp_path / "run.jsonl"


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"
