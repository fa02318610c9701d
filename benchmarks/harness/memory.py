# SPDX-License-Identifier: MIT
"""The resident memory of this process, without mapped files (that is, without code)."""

from __future__ import annotations

import re
from pathlib import Path


def peak_bytes() -> int:
    """Returns the highest resident size since reset_peak()."""
    status = Path("/proc/self/status").read_text()
    kib = dict(re.findall(r"^(\w+):\s*(\d+) kB", status, re.MULTILINE))
    return 1024 * (int(kib["VmHWM"]) - int(kib["RssFile"]))


def reset_peak() -> None:
    """Lowers the peak to the current resident size."""
    Path("/proc/self/clear_refs").write_text("5")
