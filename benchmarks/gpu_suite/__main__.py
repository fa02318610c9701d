# SPDX-License-Identifier: MIT
"""Tests and times byzccl on this host's GPUs, and writes a report.

On GPUs, each part takes at most 10 minutes. The other steps run even if one fails or hangs.
"""

from __future__ import annotations

import argparse
import math
import os
import re
import signal
import subprocess
import sys
import zipfile
from importlib.util import find_spec
from itertools import chain
from pathlib import Path

from benchmarks.gpu_suite import report, runner
from benchmarks.gpu_suite.parts import PARTS, Host
from benchmarks.harness.results import ROOT

PART_SECONDS = 540


def prepare_environment() -> None:
    """Makes the steps use this folder's byzccl, and the CUDA libraries that came with torch."""
    for wheel in ROOT.glob("*.whl"):
        if f"-cp{sys.version_info.major}{sys.version_info.minor}-" not in wheel.name:
            sys.exit(f"{wheel.name} is for another Python than {sys.version.split()[0]}.")
        zipfile.ZipFile(wheel).extractall(ROOT / "torch_ext")
    if not (torch := find_spec("torch")) or not torch.origin:
        sys.exit(f"{sys.executable} has no torch.")
    packages = Path(torch.origin).parents[1]
    if (ROOT / "lib").is_dir():  # The programs of a bundle name the folders of their build.
        libraries = [ROOT / "torch_ext/byzccl", ROOT / "lib", packages / "torch/lib"]
        libraries += packages.glob("nvidia/*/lib")
        inherited = filter(None, [os.environ.get("LD_LIBRARY_PATH")])
        os.environ["LD_LIBRARY_PATH"] = os.pathsep.join([*map(str, libraries), *inherited])
    os.environ.update(
        PATH=f"{os.environ['PATH']}:/usr/local/cuda/bin", OMP_NUM_THREADS="1",
        PYTHONPATH=str(ROOT / "torch_ext"), PYTHONUNBUFFERED="1",
        BYZCCL_GOLDEN_BITS=str(ROOT / "tests/cuda/golden_bits.txt"), BYZCCL_REQUIRE_GPU="1",
        BYZCCL_SHARE_GPUS="1",
        PYTEST_DISABLE_PLUGIN_AUTOLOAD="1",  # A plugin that starts CUDA would break every fork.
    )  # fmt: skip
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    os.environ.setdefault("NCCL_DEBUG", "WARN")  # Only its warnings give the cause of an error.


def main() -> int:
    parts = "\n".join(f"  {name:12}{part.__doc__}" for name, part in PARTS.items())
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog=f"parts:\n{parts}\n  {'all':12}All of them.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: first")
    parser.add_argument("--only", default="", metavar="REGEX", help="the steps to run, by name")
    parser.add_argument("--out", type=Path, default="gpu-report", help="default: %(default)s")
    parser.add_argument("--emulator", type=Path, metavar="BUILD", help="use that build's emulator")
    args = parser.parse_args()
    if unknown := set(args.parts) - {*PARTS, "all"}:
        parser.error(f"there is no part {min(unknown)}; the parts are {', '.join(PARTS)}")
    prepare_environment()
    out, emulator = args.out.resolve(), args.emulator and args.emulator.resolve()
    host = Host(out, emulator=emulator)
    probe = [*host.python, "-m", "benchmarks.gpu_suite.versions"]
    found = subprocess.run(probe, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    if found.returncode:
        return 2  # It has said what is missing.
    machine = "These GPUs are emulated.\n" * bool(emulator) + found.stdout.strip()
    print(machine, flush=True)
    host.gpus = 1 if emulator else len(re.findall("^GPU ", machine, re.MULTILINE))
    names = PARTS if "all" in args.parts else args.parts or ["first"]
    chosen = [[s for s in PARTS[name](host) if re.search(args.only, s.name)] for name in names]
    if not (total := sum(map(len, chosen))):
        parser.error("none of these steps can run here")

    (logs := out / "logs").mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The runner then ends its steps.
    seconds = math.inf if emulator else PART_SECONDS
    outcomes: list[runner.Outcome] = []
    cores = len(os.sched_getaffinity(0))
    runs = (runner.run(steps, ROOT, logs, seconds, cores) for steps in chosen)
    try:
        for outcome in chain.from_iterable(runs):
            outcomes.append(outcome)
            report.write(out, machine, outcomes, total)
            print(f"{outcome.step.name:48}{outcome.seconds:4.0f} s  {outcome.result}", flush=True)
    except KeyboardInterrupt:
        return 130
    print(f"The report is {out / 'report.md'}. The logs and the results are beside it.")
    return any(each.result.startswith("FAILED") for each in outcomes)


if __name__ == "__main__":
    sys.exit(main())
