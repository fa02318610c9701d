# SPDX-License-Identifier: MIT
"""The library versions and the machine that produced a result."""

from __future__ import annotations

import os
import platform
from typing import Any

import numpy as np
import torch

from byzccl import _C


def environment() -> dict[str, Any]:
    return {
        "byzccl": _C.version,
        "torch": torch.__version__,
        "numpy": np.__version__,
        "python": platform.python_version(),
        "machine": platform.machine(),
        "host": platform.node(),
        "cores": cores(),
    }


def cores() -> int:
    """The number of cores that this process may use."""
    return len(os.sched_getaffinity(0))
