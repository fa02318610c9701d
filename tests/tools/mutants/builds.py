# SPDX-License-Identifier: MIT
"""Creates and builds a copy of the project that contains all mutants."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections import defaultdict
from pathlib import Path

from .guards import guards
from .sites import Site, find

ROOT = Path(__file__).resolve().parents[3]
MUTATED = {
    "kernels": (
        *(f"kernels/{files}" for files in ("*.cu", "*/*.cu", "*/*.cuh")),
        "kernels/distances/strips.hpp",
        "kernels/distances/cells.hpp",
    ),
    "csrc": (
        *(
            f"csrc/{room}/*.cpp"
            for room in ("collective", "communicator", "faults", "integrity", "transport")
        ),
        "csrc/recovery/progress.cpp",
        "csrc/recovery/survival.cpp",
    ),
}
# The emulator's own test detects mutants of its memory orders.
FLAGS = ("tests/cuda/device_emulator_test.cpp",)
PROGRAMS = {
    "kernels": (
        "strips_test",
        "block_test",
        "digest_test",
        "integrity_kernels_test",
        "column_words_test",
        "pairwise_order_test",
        "fused_memory_test",
        "fused_order_test",
        "fused_faults_test",
        "fused_all_reduce_test",
        "fused_measure_test",
        "fused_mixes_test",
        "golden_bits_test",
        "aggregate_cuda_test",
        "pairwise_kernels_test",
        "cuda_device_test",
    ),
    "csrc": (
        "arguments_test",
        "message_digest_test",
        "projector_test",
        "beacon_test",
        "path_table_test",
        "fault_report_test",
        "missed_ranks_test",
        "circles_test",
        "report_reader_test",
        "verdict_test",
        "judge_test",
        "false_accusation_test",
        "local_transport_test",
        "ring_kind_test",
        "pending_report_test",
        "mismatch_test",
        "message_count_test",
        "measuring_test",
        "mixed_dtypes_test",
        "exchange_test",
        "parts_test",
        "lying_header_test",
        "previous_output_test",
        "presence_test",
        "splits_test",
        "repairs_test",
        "select_test",
        "votes_test",
        "ballot_test",
        "checked_liars_test",
        "relays_test",
        "checked_parts_test",
        "healing_test",
        "altered_messages_test",
        "replayed_messages_test",
        "checked_test",
        "checked_collective_test",
        "audited_test",
        "secrets_test",
        "witnesses_test",
        "failure_watch_test",
        "equivocation_test",
        "fault_test",
        "fault_matrix_test",
        "progress_test",
        "losses_test",
        "collective_test",
        "fused_collective_test",
        "fused_adds_test",
        "nccl_collective_test",
        "nccl_collective_faults_test",
        "nccl_survival_test",
    ),
}
CAREFUL = (
    "pairwise_kernels_test",
    "aggregate_cuda_test",
    "cuda_device_test",
    "integrity_kernels_test",
)
"""The programs that run under ASan, to detect out-of-bounds accesses."""
THREADED = ("device_emulator_test", "fused_all_reduce_test", "fused_mixes_test")
"""The programs that run under TSan, to detect mutants of memory orders and barriers."""


def mutated_files(part: str) -> set[Path]:
    """The files that are searched for mutation sites."""
    flags = FLAGS if part == "kernels" else ()
    return {path for pattern in (*MUTATED[part], *flags) for path in ROOT.glob(pattern)}


def copy_tree(to: Path, part: str, only_named: bool = False) -> list[Site]:
    """Copies all files that git tracks or would add, and inserts the mutants of `part`. Unchanged
    files are not rewritten."""
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT, capture_output=True, text=True, check=True,
    )  # fmt: skip
    mutated = mutated_files(part)
    broken = defaultdict(list)
    for guard in guards():
        if guard.file.startswith("kernels/") == (part == "kernels"):
            broken[guard.file].append(guard)
    sites: list[Site] = []
    kept = set()
    for name in sorted(listed.stdout.splitlines()):
        source = ROOT / name
        if not source.is_file():
            continue
        data = source.read_bytes()
        if source in mutated or name in broken:
            wanted = "all" if source in mutated and not only_named else "named"
            if name in FLAGS:
                wanted = "order"
            found, text = find(name, data.decode(), len(sites), wanted, broken.pop(name, ()))
            sites += found
            data = text.encode()
        target = to / name
        if not target.exists() or target.read_bytes() != data:
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(data)
            shutil.copymode(source, target)
        kept.add(target)
    if broken:
        raise SystemExit(f"guards.txt: no such file: {', '.join(broken)}")
    # Remove files that were deleted from the project, or CMake would compile them.
    present = {path for path in to.rglob("*") if path.is_file()}
    for path in present - kept:
        if not path.relative_to(to).parts[0].startswith("build"):
            path.unlink()
    return sites


def build(tree: Path, part: str, sanitize: str, programs: tuple[str, ...]) -> Path:
    """Builds the test programs, and returns their folder."""
    folder = tree / (f"build-{sanitize}" if sanitize else "build")
    venv = Path(os.environ.get("BYZCCL_VENV", ROOT / ".venv"))
    cmake = str(venv / "bin" / "cmake")
    # WERROR is on as in other builds, so that the tests hit the compiler cache.
    options = ["CUDA=OFF", "TORCH=OFF", "BENCHMARKS=OFF", "TESTS=ON", "WERROR=ON"]
    options.append(f"SANITIZE={sanitize}")
    strict = Path(__file__).parent / "strict.cmake" if part == "kernels" else ""
    subprocess.run(
        [cmake, "-S", str(tree), "-B", str(folder), "-G", "Ninja",
         f"-DCMAKE_MAKE_PROGRAM={venv / 'bin' / 'ninja'}", "-DCMAKE_BUILD_TYPE=Release",
         f"-DCMAKE_PROJECT_byzccl_INCLUDE={strict}",
         *(f"-DBYZCCL_{option}" for option in options)],
        check=True, stdout=subprocess.DEVNULL,
    )  # fmt: skip
    built = subprocess.run(
        [cmake, "--build", str(folder), "--target", *programs], capture_output=True, text=True
    )
    if built.returncode != 0:
        raise SystemExit(built.stdout + built.stderr)
    return folder / "tests"
