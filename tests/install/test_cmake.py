# SPDX-License-Identifier: MIT
"""Builds an external CMake project against the installed library, and each header by itself."""

import importlib.util
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from installed import (
    BUILD,
    ROOT,
    cached,
    dynamic_section,
    extension_has_cuda,
    has_cuda,
    has_nccl,
    needed,
    run,
)

STRANGER = Path(__file__).parent / "stranger"


def configure(prefix: Path, tmp_path: Path, *settings: str, project: Path = STRANGER) -> str:
    """Configures a copy of the external project, with no relative path to our sources."""
    shutil.copytree(project, tmp_path / "stranger", dirs_exist_ok=True)
    return run(
        "cmake",
        "-G",
        "Ninja",
        "-S",
        tmp_path / "stranger",
        "-B",
        tmp_path / "build",
        f"-DCMAKE_MAKE_PROGRAM={cached('CMAKE_MAKE_PROGRAM')}",
        f"-DCMAKE_PREFIX_PATH={prefix}",
        f"-DPython_EXECUTABLE={cached('Python_EXECUTABLE')}",
        *settings,
    )


def test_a_stranger_builds_and_runs(prefix: Path, tmp_path: Path) -> None:
    configure(prefix, tmp_path)
    run("cmake", "--build", tmp_path / "build", "-j", str(os.cpu_count()))
    assert run(tmp_path / "build" / "core") == "krum(f=1): 2\n"
    assert run(tmp_path / "build" / "tensors") == "mean: 2\n"
    torch = Path(importlib.util.find_spec("torch").origin).parent
    is_linked = "libtorch_cuda.so" in needed(tmp_path / "build" / "tensors")
    assert is_linked == (torch / "lib" / "libtorch_cuda.so").exists()
    device = tmp_path / "build" / "device"
    assert device.exists() == has_cuda()
    if has_cuda():
        said, other_runtime = run(device).splitlines()
        asked = needed(device)
        assert any(name.startswith("libcudart.so.") for name in asked)
        [library] = prefix.rglob("libbyzccl_cuda.so")
        if "libnccl.so.2" in needed(library):
            assert "libnccl.so.2" in asked
            assert "libnccl.so.2" in needed(tmp_path / "build" / "tensors")
        # The CUDA runtime is the same. The GPU is used, or the runtime's error reports its absence.
        assert other_runtime == "0"
        assert said == "krum(f=1) on a GPU: 2" or said.startswith("CudaError: cuda")
    # None of our compiler flags leak into the external project.
    commands = (tmp_path / "build" / "compile_commands.json").read_text()
    assert " -W" not in commands
    assert " -f" not in commands


def test_the_training_loop_is_a_project_of_its_own(prefix: Path, tmp_path: Path) -> None:
    """test_cpp_loop.py runs the program, which takes long to compile."""
    configure(prefix, tmp_path, project=ROOT / "docs/examples/cpp_loop")
    commands = run(cached("CMAKE_MAKE_PROGRAM"), "-C", tmp_path / "build", "-t", "commands")
    assert str(next(prefix.rglob("libbyzccl_torch.so"))) in commands


def library_path() -> str:
    """The folders of the CUDA runtime and NCCL, which a user of both has on the library path."""
    return ":".join(str(Path(cached(name)).parent) for name in ("CUDA_CUDART", "NCCL_LIBRARY"))


@pytest.mark.skipif(not has_nccl(), reason="the default build has no NCCL")
@pytest.mark.skipif(not shutil.which("pkg-config"), reason="pkg-config is not installed")
def test_a_c_program_builds_with_pkg_config(prefix: Path, tmp_path: Path) -> None:
    [file] = prefix.rglob("byzccl.pc")
    ours = run("pkg-config", "--cflags", "--libs", "byzccl", PKG_CONFIG_PATH=str(file.parent))
    cuda = Path(cached("CUDA_CUDART")).parents[1] / "include"
    theirs = ["-isystem", cached("NCCL_INCLUDE_DIR"), "-isystem", cuda, "-pthread"]
    theirs += [cached("NCCL_LIBRARY"), cached("CUDA_CUDART")]
    strict = ["-std=c23", "-pedantic", "-Wall", "-Wextra", "-Werror"]
    source, program = ROOT / "docs/examples/c_train.c", tmp_path / "program"
    run(cached("CMAKE_C_COMPILER"), *strict, source, *ours.split(), *theirs, "-o", program)
    folders = f"{file.parents[1]}:{library_path()}"
    said = run("sh", "-c", f"{program} || test $? = 77", LD_LIBRARY_PATH=folders)
    assert "nothing was run" in said or "rank 0: loss" in said


@pytest.mark.skipif(
    not (BUILD / "benchmarks" / "all_reduce_perf").exists(), reason="it needs NCCL and CLI11"
)
def test_the_benchmark_is_installed(prefix: Path) -> None:
    said = run(prefix / "bin" / "byzccl_all_reduce_perf", "--help", LD_LIBRARY_PATH=library_path())
    assert "--algorithm" in said


def test_another_torch_is_refused(prefix: Path, tmp_path: Path) -> None:
    version = tmp_path / "torch" / "include" / "torch" / "headeronly" / "version.h"
    version.parent.mkdir(parents=True)
    version.write_text("#define TORCH_VERSION_MAJOR 1\n#define TORCH_VERSION_MINOR 13\n")
    said = configure(
        prefix,
        tmp_path,
        f"-DBYZCCL_TORCH_ROOT={tmp_path / 'torch'}",
        "-DSTRANGER_EXPECTS_NO_TORCH=ON",
    )
    assert "is torch 1.13" in said


@pytest.mark.parametrize("is_found_first", [True, False])
def test_a_program_never_gets_two_copies_of_torch(prefix, tmp_path, is_found_first):
    """The project's find_package(Torch) gives another copy than Python has."""
    ours = Path(importlib.util.find_spec("torch").origin).parent
    theirs = tmp_path / "libtorch"
    (theirs / "lib").mkdir(parents=True)
    (theirs / "include").symlink_to(ours / "include")
    (theirs / "lib" / "libc10_cuda.so").symlink_to(ours / "lib" / "libc10_cuda.so")
    for name in ("libc10.so", "libtorch_cpu.so"):
        (theirs / "lib" / name).touch()
    calls = [
        "add_library(torch_cpu SHARED IMPORTED)\n"
        f"set_property(TARGET torch_cpu PROPERTY IMPORTED_LOCATION {theirs}/lib/libtorch_cpu.so)",
        "find_package(byzccl REQUIRED COMPONENTS torch)",
    ]
    project = tmp_path / "project"
    shutil.copytree(STRANGER, project)
    lines = ["cmake_minimum_required(VERSION 4.4)", "project(user CXX)"]
    lines += calls if is_found_first else calls[::-1]
    lines += ["add_executable(tensors tensors.cpp)"]
    lines += ["target_link_libraries(tensors byzccl::torch torch_cpu)"]
    (project / "CMakeLists.txt").write_text("\n".join(lines))
    if is_found_first:
        configure(prefix, tmp_path, project=project)
        ninja = (tmp_path / "build" / "build.ninja").read_text()
        assert f"{theirs}/lib/libc10.so" in ninja and f"{ours}/" not in ninja
    else:
        with pytest.raises(AssertionError, match=r"must\s+have\s+only\s+one"):
            configure(prefix, tmp_path, project=project)


def test_a_library_without_cuda_says_so(prefix: Path, tmp_path: Path) -> None:
    without = tmp_path / "prefix"
    shutil.copytree(prefix, without, symlinks=True)
    for path in without.rglob("byzcclCudaTargets*.cmake"):
        path.unlink()
    assert "was built without CUDA" in configure(without, tmp_path, "-DSTRANGER_EXPECTS_NO_CUDA=ON")


def test_nothing_installed_points_into_the_sources(prefix: Path) -> None:
    files = [path for path in prefix.rglob("*") if path.is_file()]
    libraries = [path for path in files if ".so" in path.name]
    wanted = {"libbyzccl", "libbyzccl_torch"}
    wanted |= {"libbyzccl_cuda"} if has_cuda() else set()
    wanted |= {"libbyzccl_torch_cuda"} if extension_has_cuda() else set()
    assert {path.name.split(".")[0] for path in libraries} == wanted
    programs = [path for path in files if path.parent.name == "bin"]
    for library in libraries + programs:
        for folder in dynamic_section(library)["RUNPATH"]:
            assert folder.startswith("$ORIGIN")
    texts = [path for path in files if path not in libraries + programs]
    assert any(path.name == "byzcclConfig.cmake" for path in texts)
    for path in texts:
        text = path.read_text()
        assert str(ROOT) not in text, path
        assert cached("Python_EXECUTABLE") not in text, path


def test_every_header_stands_alone(prefix: Path, tmp_path: Path) -> None:
    include = prefix / "include"
    headers = sorted(path.relative_to(include) for path in (include / "byzccl").rglob("*.hpp"))
    installed = {ROOT / "include" / header for header in headers}
    assert installed == set((ROOT / "include").rglob("*.hpp"))
    # With relative paths, a compiler cache serves the headers that have not changed.
    (tmp_path / "include").symlink_to(include)
    launcher = os.environ.get("CMAKE_CXX_COMPILER_LAUNCHER", "").split()

    def complaints(header: Path) -> str:
        source = f"{'_'.join(header.parts)}.cpp"
        (tmp_path / source).write_text(f"#include <{header}>\n#include <{header}>\n")
        flags = ["-std=c++20", "-c", "-Wall", "-Wextra", "-Werror", "-Iinclude"]
        done = subprocess.run(
            [*launcher, cached("CMAKE_CXX_COMPILER"), *flags, source],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            check=False,
        )
        return done.stderr

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        found = dict(zip(headers, pool.map(complaints, headers), strict=True))
    assert {header: said for header, said in found.items() if said} == {}
