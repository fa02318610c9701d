# SPDX-License-Identifier: MIT
"""Builds the suite, and bundles it for a machine that cannot build or download anything."""

from __future__ import annotations

import functools
import os
import re
import shutil
import subprocess
from pathlib import Path

from .machine import ROOT, cmake, commit, output_of, tool

BUILD = ROOT / "build-gpu"
BUNDLE = BUILD / "bundle"
MOST_BYTES = 60 << 20
BENCHMARK = "byzccl_gpu_bench"
ALL_REDUCE = "byzccl_all_reduce_perf"
BENCHMARKS = (BENCHMARK, ALL_REDUCE)
BENCHMARK_ON_DOUBLE = "gpu_bench_on_cpu"
ALL_REDUCE_ON_DOUBLE = "all_reduce_perf_on_cpu"
HEADERS = ("catch2", "CLI", "hwy", "nlohmann", "openssl")
PEERS = ("byzfl==0.0.11", "byzpy==0.1.4")
# The bundle omits system libraries, and NCCL, which is very large and comes with torch.
LEFT_BEHIND = (
    "libnccl",
    "libc",
    "libm",
    "libstdc++",
    "libgcc_s",
    "libpthread",
    "libdl",
    "librt",
    "ld-linux",
)


def gpu_programs() -> list[str]:
    """The tests that run on a GPU, in the order of tests/CMakeLists.txt."""
    found = re.search(r"set\(gpu_tests ([^)]+)\)", (ROOT / "tests" / "CMakeLists.txt").read_text())
    assert found is not None
    return [f"{name}_gpu" for name in found[1].split()]


def doubles() -> list[str]:
    """The tests that run on the device emulator."""
    return sorted(path.stem for path in (ROOT / "tests" / "cuda").glob("*_test.cpp"))


def run(*command: str | Path) -> None:
    """Prints and runs a command. Raises subprocess.CalledProcessError if it fails."""
    print("+", *command, flush=True)
    subprocess.run([str(word) for word in command], cwd=ROOT, check=True)


def configure(
    architectures: str, dependencies: Path | None, *, torch: bool, strict: bool = True
) -> None:
    """Configures the build. With `strict`, warnings are errors.

    A GPU machine does not use `strict`, because its compiler may differ from the one in CI.
    """
    ninja = tool("ninja")
    options = [
        "-DCMAKE_BUILD_TYPE=Release",
        f"-DBYZCCL_CUDA_ARCHITECTURES={architectures}",
        "-DBYZCCL_CUDA=ON",
        "-DBYZCCL_TESTS=ON",
        "-DBYZCCL_BENCHMARKS=ON",
        f"-DBYZCCL_WERROR={'ON' if strict else 'OFF'}",
        f"-DBYZCCL_TORCH={'ON' if torch else 'OFF'}",
    ]
    python = tool("python3") or "python3"
    options.append(f"-DPython_EXECUTABLE={python}")
    if ninja:
        options += ["-G", "Ninja", f"-DCMAKE_MAKE_PROGRAM={ninja}"]
    if dependencies is not None:
        options.append(f"-DCMAKE_PREFIX_PATH={dependencies.resolve()}")
    run(cmake(), "-S", ROOT, "-B", BUILD, *options)


def build(targets: list[str]) -> None:
    jobs = os.environ.get("JOBS", str(len(os.sched_getaffinity(0))))
    run(cmake(), "--build", BUILD, "-j", jobs, "--target", *targets)


def place_of(program: str, bundle: Path | None) -> Path:
    """Returns the path of a test or benchmark program."""
    if bundle is not None:
        return bundle / "bin" / program
    is_test = program.endswith(("_test", "_gpu"))
    return BUILD / ("tests" if is_test else "benchmarks") / program


def environment(bundle: Path | None) -> dict[str, str]:
    """Returns the environment in which programs find their libraries and golden_bits.txt."""
    found = dict(os.environ)
    found["PYTHONUNBUFFERED"] = "1"  # The log keeps the output of a step that is killed.
    found["BYZCCL_GOLDEN_BITS"] = str(ROOT / "tests" / "cuda" / "golden_bits.txt")
    if bundle is not None:
        paths = [str(bundle / "lib"), nccl_folder(), found.get("LD_LIBRARY_PATH", "")]
        found["LD_LIBRARY_PATH"] = ":".join(path for path in paths if path)
    return found


@functools.cache
def nccl_folder() -> str:
    """Returns the folder of the NCCL library from torch's wheels, or "" if there is none."""
    code = "import nvidia.nccl as nccl; print(list(nccl.__path__)[0])"
    folder = output_of(tool("python3") or "python3", "-c", code)
    return f"{folder}/lib" if folder else ""


def make_bundle() -> None:
    """Fills BUNDLE with the programs, their libraries, the peers and the build dependencies."""
    shutil.rmtree(BUNDLE, ignore_errors=True)
    (BUNDLE / "bin").mkdir(parents=True)
    (BUNDLE / "lib").mkdir()
    for program in [*gpu_programs(), *BENCHMARKS]:
        to = BUNDLE / "bin" / program
        shutil.copy2(place_of(program, None), to)
        subprocess.run(["strip", str(to)], check=True)
        for library in libraries_of(place_of(program, None)):
            shutil.copy2(library.resolve(), BUNDLE / "lib" / library.name)
    bundle_dependencies(BUNDLE / "deps")
    python = tool("python3") or "python3"
    run(
        python,
        "-m",
        "pip",
        "install",
        "-q",
        "--disable-pip-version-check",
        "--no-deps",
        "--no-compile",
        "--target",
        BUNDLE / "peers",
        *PEERS,
    )
    (BUNDLE / "COMMIT").write_text(commit(None) + "\n")
    size = sum(path.stat().st_size for path in BUNDLE.rglob("*") if path.is_file())
    print(f"{BUNDLE.relative_to(ROOT)}: {size / (1 << 20):.1f} MiB")
    if size > MOST_BYTES:
        raise SystemExit(f"more than {MOST_BYTES >> 20} MiB: build for one architecture")


def libraries_of(program: Path) -> list[Path]:
    """Returns the program's shared libraries, except those in LEFT_BEHIND."""
    found = re.findall(r"(\S+) => (\S+)", output_of("ldd", program))
    return [
        Path(path)
        for name, path in found
        if not name.startswith(tuple(f"{s}." for s in LEFT_BEHIND))
    ]


def bundle_dependencies(to: Path) -> None:
    """Copies what some machines lack: headers, Highway, libcrypto, Catch2 and its CMake files."""
    (to / "lib").mkdir(parents=True)
    for name in HEADERS:
        shutil.copytree(Path("/usr/include") / name, to / "include" / name)
    usr = Path("/usr/lib")
    # Debian keeps these files in a separate folder for each architecture.
    processor = output_of("g++", "-print-multiarch")
    headers = Path("/usr/include") / processor / "openssl"
    shutil.copytree(headers, to / "include" / "openssl", dirs_exist_ok=True)
    shutil.copy2(usr / processor / "libcrypto.a", to / "lib")
    for catch in [*usr.glob("cmake/Catch2"), *usr.glob("*/cmake/Catch2")]:
        shutil.copytree(catch, to / "lib" / "cmake" / "Catch2")
    for library in [*usr.glob("libCatch2*.a"), *usr.glob("*/libCatch2*.a")]:
        shutil.copy2(library, to / "lib" / library.name)
    for line in output_of("/sbin/ldconfig", "-p").splitlines():
        if re.search(r"\blibhwy\.so\.\d", line):
            library = Path(line.split()[-1])
            shutil.copy2(library.resolve(), to / "lib" / library.name)
            shutil.copy2(library.resolve(), to / "lib" / "libhwy.so")
