# SPDX-License-Identifier: MIT
"""Which nvcc and which architectures a build chooses. No kernel is compiled here."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from installed import ROOT, cached, extension_has_cuda

CMAKE = Path(sys.executable).with_name("cmake")
CHOOSING = ("TORCH_CUDA_ARCH_LIST", "CUDACXX", "CUDA_HOME")


def script(path: Path, output: str, status: int = 0) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\necho '{output}'\nexit {status}\n")
    path.chmod(0o755)
    return path


def cmake(tmp_path: Path, *arguments: str | Path, **variables: str) -> tuple[bool, str]:
    """Returns whether CMake succeeded, and its output on one line."""
    environment = {name: value for name, value in os.environ.items() if name not in CHOOSING}
    environment |= {"PATH": f"{tmp_path / 'bin'}:{os.environ['PATH']}", **variables}
    done = subprocess.run(
        [CMAKE, *arguments], env=environment, capture_output=True, text=True, check=False
    )
    return done.returncode == 0, " ".join((done.stdout + done.stderr).split())


def choose(tmp_path: Path, wish: str, torch_list: str, gpus: str) -> tuple[bool, str]:
    nvcc = script(tmp_path / "nvcc", " ".join(f"compute_{n}" for n in (70, 75, 80, 86, 100, 90)))
    script(tmp_path / "bin" / "nvidia-smi", gpus or "driver 580.1 failed", 0 if gpus else 9)
    (tmp_path / "choose.cmake").write_text(
        "cmake_minimum_required(VERSION 3.28)\n"
        f"include({ROOT}/cmake/CudaArchitectures.cmake)\n"
        f'byzccl_cuda_architectures("{wish}" {nvcc} chosen)\n'
        'message("${chosen}")\n'
    )
    return cmake(tmp_path, "-P", tmp_path / "choose.cmake", TORCH_CUDA_ARCH_LIST=torch_list)


@pytest.mark.parametrize(
    ("wish", "torch_list", "gpus", "chosen"),
    [
        ("", "", "", "80;90;100"),
        ("", "", "9.0\n8.6\n9.0", "86;90"),
        ("", "", "12.0", "100"),  # newer than nvcc
        ("", "", "7.0", ""),
        ("native", "", "7.5", "75"),
        ("", "7.0 8.0;9.0a+PTX", "8.6", "80;90"),
        ("", "Volta;Turing;Hopper", "", "75;90"),
        ("native", "8.0", "8.6", "86"),
        ("native", "8.0", "", "90"),
        ("all", "", "", "75;80;86;90;100"),
        ("all-major", "", "", "75;80;90;100"),
        ("90a;80-real", "8.6", "8.6", "90a;80-real"),
    ],
)
def test_architectures(tmp_path: Path, wish: str, torch_list: str, gpus: str, chosen: str) -> None:
    assert choose(tmp_path, wish, torch_list, gpus) == (True, chosen)


@pytest.mark.parametrize(
    ("wish", "torch_list", "error"),
    [("70;90", "", 'has "70", but'), ("sm_90", "", 'has "sm_90", but'), ("", "90", 'has "90";')],
)
def test_bad_architectures(tmp_path: Path, wish: str, torch_list: str, error: str) -> None:
    passed, said = choose(tmp_path, wish, torch_list, "")
    assert not passed and error in said, said


def fake_torch(tmp_path: Path, cuda: str) -> Path:
    root = tmp_path / "site" / "torch"
    header = root / "include" / "torch" / "headeronly" / "version.h"
    header.parent.mkdir(parents=True)
    (root / "include" / "torch" / "csrc" / "api" / "include").mkdir(parents=True)
    header.write_text("#define TORCH_VERSION_MAJOR 2\n#define TORCH_VERSION_MINOR 11\n")
    if cuda:
        (root / "lib").mkdir()
        (root / "lib" / "libc10_cuda.so").write_text(f"libcudart.so.{cuda}\n")
    return root


def configure_wheel(tmp_path: Path, *settings: str, **variables: str) -> tuple[bool, str]:
    """Configures the project as pip does."""
    as_pip = ["-DSKBUILD=2", "-DBYZCCL_TESTS=OFF", f"-DPython_EXECUTABLE={sys.executable}"]
    ninja = ["-GNinja", f"-DCMAKE_MAKE_PROGRAM={cached('CMAKE_MAKE_PROGRAM')}"]
    folders = ["-S", str(ROOT), "-B", str(tmp_path / "build")]
    return cmake(tmp_path, *folders, *ninja, *as_pip, *settings, **variables)


@pytest.mark.parametrize("asked", ["ON", "1", "AUTO"])
@pytest.mark.parametrize(
    ("cuda", "reason"),
    [("99", "torch has CUDA 99, and nvcc is CUDA 12.4"), ("", "torch 2.11 was built without CUDA")],
)
def test_a_wheel_needs_the_cuda_of_torch(
    tmp_path: Path, asked: str, cuda: str, reason: str
) -> None:
    script(tmp_path / "bin" / "nvcc", "Cuda compilation tools, release 12.4, V12.4.131")
    torch = f"-DBYZCCL_TORCH_ROOT={fake_torch(tmp_path, cuda)}"
    passed, said = configure_wheel(tmp_path, torch, f"-DBYZCCL_CUDA={asked}")
    assert passed == (asked == "AUTO") and reason in said, said


@pytest.mark.skipif(not extension_has_cuda(), reason="the default build has no CUDA")
def test_a_wheel_has_cuda_by_default_where_nvcc_matches(tmp_path: Path) -> None:
    passed, said = configure_wheel(tmp_path, TORCH_CUDA_ARCH_LIST="8.0;9.0")
    assert passed, said
    ninja = (tmp_path / "build" / "build.ninja").read_text()
    assert "libbyzccl_torch_cuda.so" in ninja and "code=[compute_80,sm_80]" in ninja
    assert 'BYZCCL_CUDA_ARCHITECTURES=\\"80,90\\"' in ninja
