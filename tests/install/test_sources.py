# SPDX-License-Identifier: MIT
"""What happens in an install from the sources before anything is compiled."""

import subprocess
import sys
from pathlib import Path

import torch

from installed import ROOT, build_sdist, run


def test_pip_accepts_the_source_distribution_by_its_name(tmp_path: Path) -> None:
    version = build_sdist(tmp_path).name.removesuffix(".tar.gz")
    command = [sys.executable, "-m", "pip", "install", "--dry-run", "--no-build-isolation"]
    said = run(*command, "--no-index", "--find-links", tmp_path, "byzccl", cwd=tmp_path)
    assert f"Would install {version}" in said.splitlines()


def test_the_build_finds_the_users_torch_when_it_is_hidden(tmp_path: Path) -> None:
    """pip isolates a build with such a module on PYTHONPATH."""
    (tmp_path / "sitecustomize.py").write_text(
        "import sys\nsys.path[:] = [path for path in sys.path if 'site-packages' not in path]\n"
    )
    hidden = {"cwd": tmp_path, "PYTHONPATH": str(tmp_path)}
    program = "import importlib.util; print(importlib.util.find_spec('torch'))"
    assert run(sys.executable, "-c", program, **hidden) == "None\n"
    said = run(sys.executable, ROOT / "cmake" / "wheel_metadata.py", **hidden)
    assert said == f"{Path(torch.__file__).parent}\n"


def test_a_missing_highway_is_named_with_its_package(tmp_path: Path) -> None:
    hidden = [f"-DCMAKE_FIND_ROOT_PATH={tmp_path}", "-DCMAKE_FIND_ROOT_PATH_MODE_LIBRARY=ONLY"]
    cmake = Path(sys.executable).with_name("cmake")
    command = [cmake, "-S", ROOT, "-B", tmp_path, "-DBYZCCL_CUDA=OFF", *hidden]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode != 0 and "libhwy-dev" in done.stderr, done.stderr


def test_a_missing_nlohmann_json_is_named_with_its_package(tmp_path: Path) -> None:
    hidden = [f"-DCMAKE_FIND_ROOT_PATH={tmp_path}", "-DCMAKE_FIND_ROOT_PATH_MODE_PACKAGE=ONLY"]
    cmake = Path(sys.executable).with_name("cmake")
    command = [cmake, "-S", ROOT, "-B", tmp_path, "-DBYZCCL_HIGHWAY=OFF", *hidden]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode != 0 and "nlohmann-json3-dev" in done.stderr, done.stderr
