# SPDX-License-Identifier: MIT
"""The metadata of a wheel: it requires the torch that it was compiled against, and no other.

torch's C++ interface changes with each minor version. So a wheel built beside torch 2.15 requires
torch 2.15.*, and says so in its version: 0.5.0+torch2.15. A source distribution knows no torch yet,
and pip requires a wheel that is built from one to have its version. So that wheel is plain 0.5.0.

Run as a script, this prints the folder of that torch for CMake.
"""

from __future__ import annotations

import importlib.util
import os
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

OLDEST = (2, 11)
TESTED = "torch>=2.11,<2.17"
ROOT = Path(__file__).resolve().parents[1]


def defined(header: Path, name: str) -> str:
    """Returns the value of a macro that is defined in a header."""
    found = re.search(rf'^#define {name} "?([\w.]+)"?', header.read_text(), re.MULTILINE)
    if not found:
        raise RuntimeError(f"{header} does not define {name}")
    return found[1]


def torch_folder() -> Path | None:
    """Returns the folder of the user's torch, or else of the one that was installed for the build.

    For a build in isolation, pip hides the user's packages with two environment variables. A wheel
    that was built against another torch would make pip replace the user's.
    """
    spec = importlib.util.find_spec("torch")
    if spec is not None and spec.origin is not None:
        return Path(spec.origin).parent
    environment = {
        k: v for k, v in os.environ.items() if k not in ("PYTHONPATH", "PYTHONNOUSERSITE")
    }
    program = "import importlib.util as u; s = u.find_spec('torch'); print(s and s.origin or '')"
    said = subprocess.check_output([sys.executable, "-c", program], env=environment, text=True)
    origin = said.splitlines()[-1]
    return Path(origin).parent if origin else None


def torch_minor() -> str:
    """Returns the version of the torch that CMake compiles against, such as "2.15"."""
    folder = torch_folder()
    if folder is None:
        raise RuntimeError("byzccl is compiled against the installed torch, and there is none")
    header = folder / "include" / "torch" / "headeronly" / "version.h"
    found = [int(defined(header, f"TORCH_VERSION_{part}")) for part in ("MAJOR", "MINOR")]
    if tuple(found) < OLDEST:
        raise RuntimeError(
            f"byzccl needs torch {OLDEST[0]}.{OLDEST[1]} or later, found {found[0]}.{found[1]}"
        )
    return f"{found[0]}.{found[1]}"


class Provider:
    """scikit-build-core's interface for dynamic metadata."""

    def __init__(self) -> None:
        self._is_sdist = False

    def build_state(self, state: str) -> None:
        self._is_sdist = state == "sdist"

    def get_requires_for_dynamic_metadata(self, settings: Mapping[str, Any]) -> list[str]:
        return [] if torch_folder() else [TESTED]

    def dynamic_metadata(
        self, settings: Mapping[str, Any], project: Mapping[str, Any]
    ) -> dict[str, Any]:
        version = defined(ROOT / "include" / "byzccl" / "version.hpp", "BYZCCL_VERSION")
        if self._is_sdist:
            return {
                "version": version,
                "dependencies": [f"torch>={OLDEST[0]}.{OLDEST[1]}"],
            }
        minor = torch_minor()
        if not (ROOT / "PKG-INFO").exists():  # Only a source distribution has that file.
            version += f"+torch{minor}"
        return {"version": version, "dependencies": [f"torch=={minor}.*"]}

    def dynamic_wheel(self, settings: Mapping[str, Any]) -> dict[str, bool]:
        return {"dependencies": True}


if __name__ == "__main__":
    print(torch_folder() or "")
