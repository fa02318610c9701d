# SPDX-License-Identifier: MIT
"""Marks and runs the tests of `make test-torch-cuda`, on GPUs or on the emulator.

With neither they are skipped rather than passed.
"""

import contextlib
import ctypes
import os
import tempfile
import threading
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import pytest
import torch
import torch.distributed as dist

from byzccl import _C
from byzccl._base.machine import take_gpu
from ranks import run

EMULATED = "TORCH_ON_CPU_OPERATORS" in os.environ
# The emulator aborts any process of these tests that creates a context on a second device.
os.environ["CUDA_ON_CPU_ONE_CONTEXT"] = "1"

# Device_count() uses NVML. A parent that initialized CUDA could not fork.
if torch.cuda.device_count() == 0:
    MISSING = "needs `make test-torch-cuda`, or a GPU and a run that names tests/python/gpu"
elif _C.build_info()["cuda"] == 0:
    MISSING = "needs a byzccl built with CUDA"
else:
    MISSING = ""
MISSING_NCCL = MISSING or ("" if _C.build_info()["nccl"] else "needs a byzccl built with NCCL")
if MISSING_NCCL and "BYZCCL_REQUIRE_GPU" in os.environ:
    raise RuntimeError(f"BYZCCL_REQUIRE_GPU is set, but this test {MISSING_NCCL}")

NEEDS_GPU = pytest.mark.skipif(bool(MISSING), reason=MISSING)
NEEDS_NCCL = pytest.mark.skipif(bool(MISSING_NCCL), reason=MISSING_NCCL)
NEEDS_EMULATOR = pytest.mark.skipif(not EMULATED, reason="needs the emulator's trace of calls")
NEEDS_REAL_GPU = pytest.mark.skipif(EMULATED, reason="the emulator lacks what this test is about")

PATHS = ("sketched", "sharded", "ring", "fused")

DDP_WARM_UP = 11
"""Until then DDP times its steps by events, for which it waits. A graph cannot capture those."""

LIMIT = 120.0
"""The seconds after which the ranks of a test are killed."""


def sized(on_gpus: Any, emulated: Any) -> Any:
    """Chooses the size of a case. The emulator runs each CUDA thread on the CPU."""
    return emulated if EMULATED else on_gpus


def by_itself(body: Callable[[], Any]) -> None:
    """Runs `body` in a separate process, which initializes CUDA itself."""
    run(1, lambda _: body(), init=False, limit=LIMIT)


def on_gpus(n: int, body: Callable[[int], Any], nccl: bool = False, **options: Any) -> list[Any]:
    """Like ranks.run, but sets each rank's current device. Ranks may share a GPU.

    The default process group uses Gloo, or with `nccl` torch's NCCL backend.
    """

    def rank_body(rank: int) -> Any:
        take_gpu(rank, n)
        if nccl:
            where, timeout = f"file://{folder}/store", timedelta(seconds=LIMIT)
            dist.init_process_group("nccl", where, timeout, n, rank)
        result = body(rank)
        torch.cuda.synchronize()
        return result

    with tempfile.TemporaryDirectory() as folder:
        return run(n, rank_body, **{"limit": LIMIT, "init": not nccl, **options})


@contextlib.contextmanager
def held_stream() -> Iterator[None]:
    """Keeps the current stream from running anything that is enqueued in the block.

    It fails if the block waits for that work. The block's kernels must have been loaded before.
    """
    process = ctypes.CDLL(None)
    semaphore = ctypes.create_string_buffer(32)  # a sem_t
    _semaphores.append(semaphore)
    process.sem_init(semaphore, 0, 0)
    stream = torch.cuda.current_stream()
    handle = ctypes.c_void_p(stream.cuda_stream)
    torch.cuda.check_error(process.cudaLaunchHostFunc(handle, process.sem_wait, semaphore))
    expired = threading.Event()
    timer = threading.Timer(LIMIT / 4, lambda: (expired.set(), process.sem_post(semaphore)))
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        process.sem_post(semaphore)
    assert not expired.is_set(), "the host has waited for the device"


def use_path(path: str) -> dict[str, Any]:
    """Returns the options for one of PATHS. Call it in a rank, before it makes a communicator."""
    os.environ["BYZCCL_FUSED"] = "1" if path == "fused" else "0"
    return {"algorithm": "sharded" if path == "fused" else path}


def check_path(path: str, report: Any) -> None:
    """Real GPUs may be unable to fuse."""
    assert report.fused == (path == "fused") or not (EMULATED or report.fused)


_semaphores: list[ctypes.Array[ctypes.c_char]] = []
"""A stream may use its semaphore after the block has ended."""
