# SPDX-License-Identifier: MIT
"""Builds the suite for a GPU host that has no compiler, as FOLDER and as FOLDER.tar.xz.

    python -m benchmarks.gpu_suite.bundle FOLDER

The folder has the layout of a checkout, with a wheel in place of the package's sources.
"""

from __future__ import annotations

import gzip
import os
import re
import shutil
import struct
import subprocess
import sys
from importlib import metadata
from pathlib import Path

from benchmarks.harness.results import ROOT, commit

BUILD = ROOT / "build-gpu"
PROGRAMS = (
    "benchmarks/byzccl_all_reduce_perf", "benchmarks/byzccl_gpu_bench", "cpp_loop/cpp_gpt",
    "cpp_loop/cpp_loop", "tests/cuda/gpu/gpu_tests", "tests/replayed_loop", "tests/scenario_player",
)  # fmt: skip
SOURCES = (
    "benchmarks/**/*.py", "benchmarks/results/*/*.json", "docs/examples/*.py", "LICENSE",
    "pyproject.toml", "tests/*.json", "tests/cuda/golden_bits.txt", "tests/python/conftest.py",
    "tests/python/gpu/*.py", "tests/python/support/*.*", "torch_ext/csrc/verify/operators.cpp",
)  # fmt: skip
FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
PICTURES = {"train": 12_000, "t10k": 2_000}
MAIN = "import sys\n\nfrom benchmarks.gpu_suite.__main__ import main\n\nsys.exit(main())\n"


def build(folder: Path) -> None:
    """Builds the wheel and the programs at once, so that they have the same libraries."""
    defines = {
        "BYZCCL_TESTS": "ON", "BYZCCL_BENCHMARKS": "ON", "BYZCCL_CUDA": "ON",
        "BYZCCL_CUDA_ARCHITECTURES": "" if os.environ.get("TORCH_CUDA_ARCH_LIST") else "native",
        "BYZCCL_MPI": "OFF",  # A copy of its library would lack the plugins.
        "BYZCCL_ONLY_AVX2": "ON",  # The CPU kernels are only references there.
    }  # fmt: skip
    targets = ";".join(["byzccl_python", *(Path(each).name for each in PROGRAMS)])
    settings = [f"cmake.define.{name}={value}" for name, value in defines.items()]
    settings += [f"build-dir={BUILD}", f"build.targets={targets}"]
    options = (f"--config-settings={each}" for each in settings)
    subprocess.run([ROOT / ".ci/wheel", folder, *options], check=True)


def copy(source: Path, target: Path) -> Path:
    target.parent.mkdir(parents=True, exist_ok=True)
    return Path(shutil.copy(source, target))


def add_programs(folder: Path) -> None:
    programs = [copy(BUILD / each, folder / "build" / each) for each in PROGRAMS]
    subprocess.run(["strip", *programs], check=True)
    (folder / "lib").mkdir()
    needed = subprocess.check_output(["ldd", *programs], text=True)
    for library in set(re.findall(r"=> (\S+/libbenchmark\S+)", needed)):
        shutil.copy(library, folder / "lib")


def add_pictures(folder: Path) -> None:
    """Writes the first samples of each idx file, whose header has their number from byte 4 on."""
    (folder / "data").mkdir()
    for part, count in PICTURES.items():
        for kind, header, size in ("images-idx3", 16, 28 * 28), ("labels-idx1", 8, 1):
            with gzip.open(FASHION_MNIST / f"{part}-{kind}-ubyte.gz") as file:
                content = bytearray(file.read(header + count * size))
            struct.pack_into(">I", content, 4, count)
            (folder / "data" / f"{part}-{kind}-ubyte").write_bytes(content)
    shutil.copy("/usr/share/doc/dataset-fashion-mnist/copyright", folder / "data")


def main() -> None:
    folder = Path(sys.argv[1]).resolve()
    if not FASHION_MNIST.is_dir():
        sys.exit("The bundle needs Debian's package dataset-fashion-mnist.")
    if (folder / "COMMIT").exists():
        shutil.rmtree(folder)
    folder.mkdir(parents=True)
    (folder / "COMMIT").write_text(commit())
    build(folder)
    add_programs(folder)
    add_pictures(folder)
    for source in (each for pattern in SOURCES for each in ROOT.glob(pattern)):
        copy(source, folder / source.relative_to(ROOT))
    for file in metadata.files("expecttest") or ():  # The samples of torch's operators import it.
        copy(Path(file.locate()), folder / "tests/python/support" / file)
    (folder / "__main__.py").write_text(MAIN)
    archive = Path(shutil.make_archive(str(folder), "xztar", folder.parent, folder.name))
    print(f"{archive} has {archive.stat().st_size / 1e6:.0f} MB. On the GPU host, run:")
    print(f"  tar xf {archive.name} && python {folder.name}")


if __name__ == "__main__":
    main()
