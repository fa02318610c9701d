# SPDX-License-Identifier: MIT
"""Which nvcc, architectures, NCCL and torch a build chooses. No kernel is compiled here."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from installed import ROOT, cached, extension_has_cuda, has_cuda

CMAKE = Path(sys.executable).with_name("cmake")
CHOOSING = ("TORCH_CUDA_ARCH_LIST", "CUDACXX", "CUDA_HOME", "CUDA_PATH", "CUDAToolkit_ROOT")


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
        "cmake_minimum_required(VERSION 4.4)\n"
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


def configure(tmp_path: Path, *settings: str, **variables: str) -> tuple[bool, str]:
    ninja = ["-GNinja", f"-DCMAKE_MAKE_PROGRAM={cached('CMAKE_MAKE_PROGRAM')}"]
    folders = ["-S", str(ROOT), "-B", str(tmp_path / "build")]
    return cmake(tmp_path, *folders, *ninja, "-DBYZCCL_TESTS=OFF", *settings, **variables)


def configure_wheel(tmp_path: Path, *settings: str, **variables: str) -> tuple[bool, str]:
    """Configures the project as pip does."""
    as_pip = ["-DSKBUILD=2", "-DBYZCCL_PYTHON=ON", f"-DPython_EXECUTABLE={sys.executable}"]
    return configure(tmp_path, *as_pip, *settings, **variables)


@pytest.mark.parametrize("asked", ["ON", "1", "AUTO"])
@pytest.mark.parametrize(
    ("cuda", "reason"),
    [
        ("99", "for torch's CUDA 99 was found. {bin}/nvcc is CUDA 12.4."),
        ("", "torch 2.11 was built without CUDA"),
    ],
)
def test_a_wheel_needs_the_cuda_of_torch(
    tmp_path: Path, asked: str, cuda: str, reason: str
) -> None:
    script(tmp_path / "bin" / "nvcc", "Cuda compilation tools, release 12.4, V12.4.131")
    torch = f"-DBYZCCL_TORCH_ROOT={fake_torch(tmp_path, cuda)}"
    passed, said = configure_wheel(tmp_path, torch, f"-DBYZCCL_CUDA={asked}")
    assert passed == (asked == "AUTO") and reason.format(bin=tmp_path / "bin") in said, said


@pytest.mark.skipif(not extension_has_cuda(), reason="the default build has no CUDA")
def test_a_wheel_has_cuda_by_default_where_nvcc_matches(tmp_path: Path) -> None:
    passed, said = configure_wheel(tmp_path, TORCH_CUDA_ARCH_LIST="8.0;9.0")
    assert passed, said
    ninja = (tmp_path / "build" / "build.ninja").read_text()
    assert "libbyzccl_torch_cuda.so" in ninja and "code=[compute_80,sm_80]" in ninja
    assert 'BYZCCL_CUDA_ARCHITECTURES=\\"80,90\\"' in ninja


def fake_nvcc(folder: Path, version: str) -> Path:
    return script(folder / "bin" / "nvcc", f"Cuda compilation tools, release {version}, V{version}")


@pytest.mark.parametrize(
    ("beside", "home", "path", "chosen"),
    [
        ("99.0", "99.1", "99.2", "site/nvidia/cu99"),
        ("", "99.1", "99.2", "home"),
        ("", "12.4", "99.2", "."),
        ("", "12.8", "99.2", "."),  # Torch's major version wins,
        ("", "12.4", "12.8", "."),  # but the core can do with another.
    ],
)
def test_the_order_of_the_search_for_nvcc(tmp_path, beside, home, path, chosen):
    for folder, version in ("site/nvidia/cu99", beside), ("home", home), (".", path):
        if version:
            fake_nvcc(tmp_path / folder, version)
    (tmp_path / "find.cmake").write_text(
        "cmake_minimum_required(VERSION 4.4)\n"
        f"set(BYZCCL_TORCH_ROOT {tmp_path}/site/torch)\n"
        "set(BYZCCL_TORCH_CUDA_MAJOR 99)\n"
        f"include({ROOT}/cmake/Nvcc.cmake)\n"
        "byzccl_find_nvcc(OFF nvcc reason)\n"
        'message("${nvcc}")\n'
    )
    found = cmake(tmp_path, "-P", tmp_path / "find.cmake", CUDA_HOME=str(tmp_path / "home"))
    assert found == (True, str(tmp_path / chosen / "bin" / "nvcc"))


@pytest.mark.parametrize(
    ("accepted", "chosen"), [("*", ""), ("-ccbin=g++-1[23]", "g++-13"), ("nothing", "")]
)
def test_nvcc_gets_the_newest_host_compiler_that_it_accepts(tmp_path, accepted, chosen):
    (nvcc := tmp_path / "nvcc").write_text(f"#!/bin/sh\ncase $1 in {accepted}) ;; *) false; esac\n")
    nvcc.chmod(0o755)
    (tmp_path / "find.cmake").write_text(
        "cmake_minimum_required(VERSION 4.4)\n"
        f"include({ROOT}/cmake/Nvcc.cmake)\n"
        f"byzccl_find_host_compiler({nvcc} host)\n"
        'message("${host}")\n'
    )
    assert cmake(tmp_path, "-P", tmp_path / "find.cmake") == (True, chosen)


@pytest.mark.parametrize("asked", ["ON", "AUTO"])
def test_an_old_nvcc_is_left_out_with_the_reason(tmp_path, asked):
    old = str(fake_nvcc(tmp_path, "12.4"))
    passed, said = configure(tmp_path, "-DBYZCCL_TORCH=OFF", f"-DBYZCCL_CUDA={asked}", CUDACXX=old)
    assert passed == (asked == "AUTO"), said
    assert f"no nvcc 12.8 or later was found. {old} is CUDA 12.4." in said


@pytest.mark.skipif(not has_cuda(), reason="the default build has no CUDA")
def test_a_failed_search_for_nvcc_is_not_remembered(tmp_path):
    old = fake_nvcc(tmp_path / "old", "12.4")
    passed, said = configure(tmp_path, "-DBYZCCL_TORCH=OFF", f"-DCMAKE_CUDA_COMPILER={old}")
    assert passed and f"{old} is CUDA 12.4" in said, said
    broken = str(fake_nvcc(tmp_path / "broken", "13.0"))
    passed, said = configure(tmp_path, "-DBYZCCL_TORCH=OFF", CUDACXX=broken)
    assert passed and f"{broken} cannot build a program" in said, said
    home = str(Path(cached("CMAKE_CUDA_COMPILER")).parents[1])
    passed, said = configure(tmp_path, CUDA_HOME=home)
    assert passed and "byzccl_kernels" in (tmp_path / "build" / "build.ninja").read_text(), said


def fake_nccl(folder: Path, cuda: int) -> Path:
    (folder / "lib").mkdir(parents=True)
    (folder / "include").mkdir()
    (folder / "lib" / "libnccl.so.2").write_text(f"\0NCCL version 2.28.9+cuda{cuda}.0\0")
    numbers = {"MAJOR": 2, "MINOR": 28, "PATCH": 9}
    header = "".join(f"#define NCCL_{name} {value}\n" for name, value in numbers.items())
    (folder / "include" / "nccl.h").write_text(header)
    return folder


@pytest.mark.parametrize("other", [98, 99])
def test_nccl_must_match_the_major_version_of_cuda(tmp_path, other):
    wheel = fake_nccl(tmp_path / "site" / "nvidia" / "nccl", 97)
    toolkit = fake_nccl(tmp_path / "toolkit", other)
    (tmp_path / "CMakeLists.txt").write_text(
        "cmake_minimum_required(VERSION 4.4)\n"
        "project(user NONE)\n"
        f"set(CMAKE_MODULE_PATH {ROOT}/cmake)\n"
        f"set(BYZCCL_TORCH_ROOT {tmp_path}/site/torch)\n"
        f"set(CUDAToolkit_TARGET_DIR {toolkit})\n"
        "set(NCCL_CUDA_MAJOR 99)\n"
        "find_package(NCCL REQUIRED)\n"
        'message("It has ${NCCL_LIBRARY} and ${NCCL_INCLUDE_DIR}.")\n'
    )
    passed, said = cmake(tmp_path, "-S", tmp_path, "-B", tmp_path / "build")
    if other == 99:
        assert passed and f"It has {toolkit}/lib/libnccl.so.2 and {toolkit}/include." in said, said
    else:
        assert (
            not passed and f"{wheel}/lib/libnccl.so.2 is for CUDA 97, and not for CUDA 99" in said
        )


@pytest.mark.parametrize(
    ("variable", "folder"),
    [
        ("BYZCCL_TORCH_ROOT", "."),
        ("CMAKE_PREFIX_PATH", "."),
        ("CMAKE_PREFIX_PATH", "share/cmake"),
        ("Torch_DIR", "share/cmake/Torch"),
    ],
)
def test_a_build_for_cpp_takes_the_users_libtorch_and_needs_no_python(tmp_path, variable, folder):
    root = fake_torch(tmp_path, "")
    script(root / "share" / "cmake" / "Torch" / "TorchConfig.cmake", "")
    settings = ["-DBYZCCL_TORCH=ON", "-DBYZCCL_CUDA=OFF", "-DCMAKE_DISABLE_FIND_PACKAGE_Python=ON"]
    passed, said = configure(tmp_path, *settings, f"-D{variable}={root / folder}")
    assert passed and f"LibTorch extension for torch 2.11 in {root}" in said, said
    ninja = (tmp_path / "build" / "build.ninja").read_text()
    assert "libbyzccl_torch.so" in ninja and f"{ROOT}/torch_ext/byzccl" not in ninja


def test_the_python_module_takes_the_torch_of_python(tmp_path):
    root = fake_torch(tmp_path, "")
    settings = ["-DBYZCCL_PYTHON=ON", f"-DPython_EXECUTABLE={sys.executable}", "-DBYZCCL_CUDA=OFF"]
    passed, said = configure(tmp_path, *settings, f"-DCMAKE_PREFIX_PATH={root}")
    assert passed and "LibTorch extension for torch" in said and str(root) not in said, said
