# SPDX-License-Identifier: MIT
"""Helpers to run commands on the default build and to inspect its libraries' dependencies."""

import os
import re
import shutil
import socket
import subprocess
import sys
import sysconfig
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / "build"
BUILD_LIMIT = 3600
"""The seconds for a command that may have to compile the whole package."""


def run(*command: str | Path, cwd: Path | None = None, limit: int = 600, **environment: str) -> str:
    """Returns a command's output, or fails with it. The environment's `bin` is first on PATH.

    After `limit` seconds the command gets SIGTERM, on which torchrun also ends its ranks.
    """
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    timeout = ["timeout", "--foreground", "--verbose", "--kill-after=60", limit]
    done = subprocess.run(
        [str(word) for word in (*timeout, *command)],
        cwd=cwd,
        env={**os.environ, "PATH": path, **environment},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{command} ended with {done.returncode}:\n{done.stdout}"
    return done.stdout


def cached(name: str) -> str:
    """Returns a CMake cache entry of the default build."""
    text = (BUILD / "CMakeCache.txt").read_text()
    found = re.search(rf"^{name}:\w+=(.*)$", text, re.MULTILINE)
    assert found, f"{name} is not in the cache of {BUILD}"
    return found[1]


def pip_settings(build: str) -> list[str]:
    """pip's arguments for a build with the flags of the default one, in a folder of that name."""
    settings = {"build-dir": build}
    for name in ("BYZCCL_WERROR", "BYZCCL_ONLY_AVX2", "BYZCCL_QUICK_NVCC"):
        settings[f"cmake.define.{name}"] = cached(name)
    if extension_has_cuda():
        for name in ("BYZCCL_CUDA", "BYZCCL_CUDA_ARCHITECTURES"):
            settings[f"cmake.define.{name}"] = cached(name)
    else:  # pip would look for nvcc in more places.
        settings["cmake.define.BYZCCL_CUDA"] = "OFF"
    return [f"--config-settings={name}={value}" for name, value in settings.items()]


def build_sdist(folder: Path) -> Path:
    program = "import sys, scikit_build_core.build as backend; backend.build_sdist(sys.argv[1])"
    run(sys.executable, "-c", program, folder, cwd=ROOT)
    [path] = folder.glob("byzccl-*.tar.gz")
    return path


def new_environment(folder: Path) -> Path:
    """Returns the Python of a new environment that has the packages of this one, but not byzccl."""
    run(sys.executable, "-m", "venv", "--without-pip", folder)
    [site] = folder.glob("lib/python*/site-packages")
    (site / "shared.pth").write_text(sysconfig.get_path("purelib") + "\n")
    return folder / "bin" / "python"


def check_installation(python: Path) -> None:
    """Runs the command `byzccl` and a few steps of the README's example, away from the sources."""
    folder = python.parents[1]
    there = {"cwd": folder, "PYTHONPATH": ""}
    program = "import byzccl, torch; print(byzccl.__file__, torch.__file__, sep='\\n')"
    ours, torch = run(python, "-c", program, **there).splitlines()[-2:]
    assert Path(ours).is_relative_to(folder)
    assert Path(torch).is_relative_to(sysconfig.get_path("purelib")), "pip has replaced torch"
    assert run(folder / "bin" / "byzccl", "--help", **there).startswith("usage: byzccl ")

    [line] = re.findall(r"\btorchrun (--.*train_gpt\.py.*)", (ROOT / "README.md").read_text())
    words = [shutil.copy(ROOT / w, folder) if w.endswith(".py") else w for w in line.split()]
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    torchrun = [python, "-m", "torch.distributed.run", f"--master-port={port}"]
    said = run(*torchrun, *words, "--fault=spike", "--steps=20", "--batch=4", **there)
    assert "step 20/20" in said and "suspects: rank 1 " in said, said


def needed(program: Path) -> list[str]:
    return re.findall(r"\(NEEDED\).*\[(.*)\]", run("readelf", "--dynamic", "--wide", program))


def dynamic_section(library: Path) -> dict[str, list[str]]:
    """Returns the NEEDED libraries of one of our ELF files, and the folders of its RUNPATH."""
    text = run("readelf", "--dynamic", "--wide", library)
    assert "(RPATH)" not in text
    return {
        "NEEDED": needed(library),
        "RUNPATH": [
            folder
            for line in re.findall(r"\(RUNPATH\).*\[(.*)\]", text)
            for folder in line.split(":")
        ],
    }


def has_cuda() -> bool:
    """Whether the default build has the kernels."""
    return (BUILD / "kernels" / "libbyzccl_cuda.so").exists()


def has_nccl() -> bool:
    """Whether the default build has the NCCL transport and the C API."""
    return (BUILD / "byzccl.pc").exists()


def extension_has_cuda() -> bool:
    """Whether its LibTorch extension takes CUDA tensors: torch must have the same CUDA."""
    return "libbyzccl_torch_cuda.so" in (BUILD / "build.ninja").read_text()
