# SPDX-License-Identifier: MIT
"""Marks and runs GPU tests. Without a GPU they are skipped rather than passed."""

import os
from collections.abc import Callable
from typing import Any

import pytest
import torch

from byzccl import _C
from ranks import run

# Device_count() uses NVML. A parent that initialized CUDA could not fork.
if torch.cuda.device_count() == 0:
    MISSING = "needs a GPU"
elif _C.build_info()["cuda"] == 0:
    MISSING = "needs a byzccl built with CUDA"
else:
    MISSING = ""
if MISSING and "BYZCCL_REQUIRE_GPU" in os.environ:
    raise RuntimeError(f"BYZCCL_REQUIRE_GPU is set, but this test {MISSING}")

NEEDS_GPU = pytest.mark.skipif(bool(MISSING), reason=MISSING)
NEEDS_NCCL = pytest.mark.skipif(
    bool(MISSING) or _C.build_info()["nccl"] == 0,
    reason=MISSING or "needs a byzccl built with NCCL",
)


def by_itself(body: Callable[[], Any], limit: float = 60.0) -> None:
    """Runs `body` in a separate process, which initializes CUDA itself."""
    run(1, lambda _: body(), init=False, limit=limit)


def on_gpus(n: int, body: Callable[[int], Any], limit: float = 60.0, **options: Any) -> list[Any]:
    """Like ranks.run, but sets each rank's current device. Ranks may share a GPU.

    NCCL rejects two ranks of one host on the same GPU, so each rank claims to be a separate host
    and they communicate over loopback.
    """

    def rank_body(rank: int) -> Any:
        os.environ["NCCL_HOSTID"] = f"byzccl-{rank}"
        os.environ["NCCL_SOCKET_IFNAME"] = "lo"
        os.environ["NCCL_IB_DISABLE"] = "1"
        torch.cuda.set_device(rank % torch.cuda.device_count())
        return body(rank)

    return run(n, rank_body, limit=limit, **options)
