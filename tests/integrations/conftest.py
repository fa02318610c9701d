# SPDX-License-Identifier: MIT
"""Frameworks are imported once, here, before any test forks its ranks."""

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "torch_ext"))

import torch  # noqa: E402

torch.set_num_threads(1)  # the parent's threads would be missing in its forks
