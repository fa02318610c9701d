# SPDX-License-Identifier: MIT
"""The steps of the suite: each runs programs and adds to the record."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from . import build
from .all_reduce import Run, on_double
from .machine import ROOT, sanitizer, tool
from .record import FAILED, NOT_AVAILABLE, NOT_RUN, PASSED, Record, Step

NOTHING_RUN = 77
"""The exit status of a program that found no GPU."""

CANNOT_RUN = 127
"""The exit status of a program that could not be started, as in a shell."""

SMALL = {
    "pairwise_kernels_gpu": ["norms are*", "large tiles*", "values that are not finite*"],
    "cuda_device_gpu": ["a rule that fails closed*", "the output may be*"],
}
"""The test cases to run under the sanitizer. They are few, because it slows down every access."""

UNSUPPORTED = ("not supported", "Unable to", "LibraryNotLoaded", "unsupported")


def execute(
    command: list[str], record: Record, log: Path, bundle: Path | None, most: float
) -> tuple[int | None, float, str]:
    """Runs a command and returns its exit status (None after a timeout), seconds and output.

    The output goes straight to the log. All of the command's processes are killed at the end,
    because leftover ranks would keep using the GPU during the next measurement.
    """
    begin = time.monotonic()
    with log.open("ab+") as file:
        file.write(f"$ {' '.join(command)}\n".encode())
        file.flush()
        start = file.tell()
        try:
            process = subprocess.Popen(
                command,
                cwd=ROOT,
                env=build.environment(bundle),
                stdout=file,
                stderr=subprocess.STDOUT,
                preexec_fn=os.setpgrp,  # like process_group=0, which needs Python 3.11
            )
        except OSError as error:
            file.write(f"{error}\n".encode())
            return CANNOT_RUN, 0, str(error)
        try:
            status: int | None = process.wait(max(1.0, min(most, record.left())))
        except subprocess.TimeoutExpired:
            status = None
        finally:
            end_group(process)
        file.seek(start)
        text = file.read().decode(errors="replace")
        file.write(b"\n")
    return status, time.monotonic() - begin, text


def end_group(process: subprocess.Popen[bytes]) -> None:
    """Kills the process and its process group."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(10)  # A driver may delay the exit for longer than this.


def step_of(name: str, status: int | None, seconds: float, text: str, has_gpu: bool = True) -> Step:
    """Converts a result to a Step. If there is a GPU, a program that found none has failed."""
    if status == 0:
        return Step(name, PASSED, seconds)
    lines = [line for line in text.splitlines() if line.strip()]
    if status == NOTHING_RUN and not has_gpu:
        return Step(name, NOT_RUN, seconds, lines[-1] if lines else "no GPU")
    why = "time is up" if status is None else f"exit status {status}"
    return Step(name, FAILED, seconds, "\n".join([why, *lines[-30:]]))


def correctness(record: Record, log: Path, bundle: Path | None, has_gpu: bool) -> None:
    for program in build.gpu_programs():
        command = [str(build.place_of(program, bundle)), "--durations", "yes"]
        record.add(step_of(program, *execute(command, record, log, bundle, 90), has_gpu))


def doubles(record: Record, log: Path) -> None:
    """Runs the CUDA tests on the device emulator."""
    for program in build.doubles():
        command = [str(build.place_of(program, None))]
        record.add(
            step_of(f"{program}, on the emulator", *execute(command, record, log, None, 300))
        )


def benchmarks_on_double(record: Record, log: Path, out: Path) -> None:
    """Checks that the benchmarks run and write their files. The figures are meaningless."""
    out.mkdir(exist_ok=True)
    kernels = str(build.place_of(build.BENCHMARK_ON_DOUBLE, None))
    small = ["--n", "3,4", "--d", "300", "--seconds", "0"]
    small += ["--rate-bytes", "65536", "--rate-rounds", "10"]
    to = ["--commit", record.facts["commit"], "--json", str(out / "gpu_kernels.json")]
    found = execute([kernels, *small, *to], record, log, None, 300)
    record.add(step_of("benchmark: kernels, on the emulator", *found))
    all_reduce(record, log, None, out, on_double())


def with_extension(arguments: list[str], peers: Path | None) -> list[str]:
    """Returns a Python command that can import this build's package and a bundle's peers."""
    path = ":".join(str(folder) for folder in (ROOT / "torch_ext", peers) if folder)
    return ["env", f"PYTHONPATH={path}", tool("python3") or sys.executable, *arguments]


def python_tests(record: Record, log: Path) -> None:
    """Runs the Python GPU tests with this build's extension.

    Single-rank tests run first, and each file runs separately, because a rank that hangs uses up
    the time of the tests after it.
    """
    folder = ROOT / "tests" / "python" / "gpu"
    of_one = "test_bits_are_those_of_aggregate[1]"
    collectives = folder / "test_collectives_gpu.py"
    runs = {
        "aggregate": [str(folder / "test_local_gpu.py")],
        "collectives of one rank": [f"{collectives}::{of_one}"],
        "collectives": [str(collectives), f"--deselect={collectives.relative_to(ROOT)}::{of_one}"],
        "ddp": [str(folder / "test_ddp_gpu.py")],
        "fsdp": [str(folder / "test_fsdp_gpu.py")],
        "graphs": [str(folder / "test_graphs_gpu.py")],
        "lost ranks": [str(folder / "test_survival_gpu.py")],
    }
    for name, tests in runs.items():
        words = ["-m", "pytest", "-v", "--tb=short", "--durations=5", *tests]
        status, seconds, text = execute(with_extension(words, None), record, log, None, 150)
        if status == 0 and not re.search(r"\b[1-9]\d* passed", text):
            status = NOTHING_RUN  # All tests were skipped.
        record.add(step_of(f"Python: {name}", status, seconds, text))


def first_figures(record: Record, log: Path, bundle: Path | None, out: Path) -> None:
    """Measures the kernels at three values of n, as an early check against their goals."""
    program = str(build.place_of(build.BENCHMARK, bundle))
    options = ["--steps", "distances,weighted_sum,columns", "--n", "4,16,32", "--budget", "30"]
    options += ["--dtypes", "float32", "--commit", record.facts["commit"]]
    options += ["--json", str(out / "gpu_first.json")]
    record.add(
        step_of("benchmark: first figures", *execute([program, *options], record, log, bundle, 50))
    )


def contact(record: Record, log: Path, bundle: Path | None) -> None:
    """Smoke-tests NCCL with small sharded calls: one rank, then two that share the GPU."""
    program = str(build.place_of(build.ALL_REDUCE, bundle))
    for ranks in (1, 2):
        sizes = ["-b", "1M", "-e", "4M", "-f", "4", "-n", "2", "-w", "1", "--timeout", "20"]
        command = [program, "-g", str(ranks), "--algorithm", "sharded", *sizes]
        found = execute(command, record, log, bundle, 45)
        record.add(step_of(f"contact with NCCL, ranks: {ranks}", *found))


def benchmarks(record: Record, log: Path, bundle: Path | None, out: Path, quick: bool) -> None:
    """Measures float32 and bfloat16 at every n, then the other dtypes at one n.

    The kernels and the selection, which have goals, run before the rules that are built on them.
    """
    program = str(build.place_of(build.BENCHMARK, bundle))
    commit = ["--commit", record.facts["commit"]]
    small = ["--n", "4,16", "--d", "1000000", "--seconds", "0.02"]
    passes = ["--steps", "distances,weighted_sum,columns"]
    # The selection does not depend on d.
    select = ["--steps", "select", "--d", "1000000", "--dtypes", "float32"]
    shared = ["--n", "2,4,8,16", "--d", "25600000"]  # ranks that share the GPU
    rules = ["--steps", "aggregate,peer"]
    others = [*passes, "--n", "16", "--d", "25600000", "--dtypes", "float16,float64"]
    runs = {
        "kernels": ([*passes, *(small if quick else ["--budget", "90"])], 130),
        "fused": (["--steps", "fused,fused_ring,digests", *(small if quick else shared)], 40),
        "select": ([*select, *(small[:2] if quick else [])], 60),
        "rules": ([*rules, *(small if quick else ["--budget", "110"])], 160),
        "kernels_other_types": (others, 60),
    }
    for name, (options, most) in runs.items():
        to = ["--json", str(out / f"gpu_{name}.json")]
        found = execute([program, *commit, *to, *options], record, log, bundle, most)
        record.add(step_of(f"benchmark: {name}", *found))


def all_reduce(
    record: Record, log: Path, bundle: Path | None, out: Path, runs: Sequence[Run]
) -> None:
    """Executes the runs and collects their results in one file."""
    found: dict[str, object] = {}
    for run in runs:
        part = out / "gpu_all_reduce.part"
        settings = [f"{name}={value}" for name, value in run.settings.items()]
        program = str(build.place_of(run.program, bundle))
        command = ["env", *settings, program, *run.options, "--json", str(part)]
        command += ["--timeout", "20", "--commit", record.facts["commit"]]
        record.add(step_of(run.name, *execute(command, record, log, bundle, 60)))
        if part.exists():
            found[run.name] = json.loads(part.read_text())
            part.unlink()
            (out / "gpu_all_reduce.json").write_text(json.dumps(found, indent=1) + "\n")


def peers(record: Record, log: Path, out: Path, bundle: Path | None) -> None:
    """Compares byzccl with torch, and with ByzFL and ByzPy if they can be imported."""
    packages = bundle / "peers" if bundle else None
    script = str(ROOT / "benchmarks" / "peers" / "compare.py")
    options = ["--device", "cuda", "--d", "25600000", "--seconds", "0.3"]
    to = ["--json", str(out / "gpu_peers.json")]
    command = with_extension([script, *options, *to], packages)
    record.add(step_of("peers", *execute(command, record, log, None, 150)))


def sanitize(record: Record, log: Path, bundle: Path | None, checks: Sequence[str]) -> None:
    """Runs the given compute-sanitizer tools on the SMALL tests."""
    program = sanitizer()
    for check in checks:
        name = f"compute-sanitizer {check}"
        if program is None:
            record.add(Step(name, NOT_AVAILABLE, 0, "no compute-sanitizer"))
            continue
        for test, cases in SMALL.items():
            command = [
                program,
                "--tool",
                check,
                "--error-exitcode",
                "86",
                str(build.place_of(test, bundle)),
                ",".join(cases),
            ]
            status, seconds, text = execute(command, record, log, bundle, 60)
            if status not in (0, NOTHING_RUN) and any(word in text for word in UNSUPPORTED):
                record.add(Step(name, NOT_AVAILABLE, seconds, text.strip().splitlines()[0]))
                break
            record.add(step_of(f"{name}, {test}", status, seconds, text))
