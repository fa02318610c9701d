# SPDX-License-Identifier: MIT
"""Queries the machine for its GPU, driver and build tools."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def output_of(*command: str | Path) -> str:
    """Returns the command's output, or "" if the command is missing or fails."""
    try:
        done = subprocess.run(
            [str(word) for word in command], capture_output=True, text=True, cwd=ROOT, check=False
        )
    except OSError:
        return ""
    return done.stdout.strip() if done.returncode == 0 else ""


def gpu_facts() -> dict[str, str]:
    """Returns facts about the first GPU and the number of GPUs, or {} without a GPU."""
    lines = output_of(
        shutil.which("nvidia-smi") or "/usr/local/nvidia/bin/nvidia-smi",
        "--query-gpu=name,driver_version,memory.total",
        "--format=csv,noheader",
    ).splitlines()
    if not lines:
        return {}
    name, driver, memory = (part.strip() for part in lines[0].split(","))
    return {"device": name, "gpus": str(len(lines)), "driver": driver, "memory": memory}


def commit(bundle: Path | None) -> str:
    """Returns the commit that the bundle was built from, or else that of this checkout."""
    if bundle is not None and (bundle / "COMMIT").exists():
        return (bundle / "COMMIT").read_text().strip()
    return output_of("git", "describe", "--always", "--dirty") or "unknown"


def tool(name: str) -> str | None:
    """Finds a program in the project's virtual environment, or else on the PATH."""
    venv = Path(os.environ.get("BYZCCL_VENV", ROOT / ".venv"))
    own = venv / "bin" / name
    return str(own) if own.exists() else shutil.which(name)


def cmake() -> str:
    """Returns the path of CMake. Raises SystemExit if it is missing or older than 3.28."""
    found = tool("cmake")
    version = re.search(r"(\d+)\.(\d+)", output_of(found, "--version")) if found else None
    if found is None or version is None or (int(version[1]), int(version[2])) < (3, 28):
        raise SystemExit("cmake 3.28 or later is needed: run `make setup`")
    return found


def sanitizer() -> str | None:
    """Finds compute-sanitizer, even if the CUDA toolkit is not on the PATH."""
    beside_nvcc = (
        Path(shutil.which("nvcc") or "/usr/local/cuda/bin/nvcc").parent / "compute-sanitizer"
    )
    return shutil.which("compute-sanitizer") or (str(beside_nvcc) if beside_nvcc.exists() else None)
