# SPDX-License-Identifier: MIT
"""`python -m byzccl doctor`: what is installed here, what would be used, and what is wrong."""

from __future__ import annotations

import json
import os
import platform
import socket
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from datetime import timedelta
from functools import partial
from pathlib import Path

import torch
from torch.distributed import HashStore

from byzccl import _C
from byzccl._base.user_input import error_line
from byzccl._base.variables import variable
from byzccl._cli.doctor import cuda
from byzccl._cli.doctor.finding import Finding, tried
from byzccl._cli.doctor.operands import examine as examine_operands
from byzccl._cli.doctor.paths import Ranks, time_mean
from byzccl.errors import InvalidArgument
from byzccl.options import ALGORITHMS, default_algorithm

ENVIRONMENT = {
    "BYZCCL_ALGORITHM": "the algorithm where a program names none; sharded if not set",
    "BYZCCL_FUSED": "0: GPUs never reduce by fused kernels; or a table of when they do",
    "BYZCCL_MAX_CHANNELS": "limits the channels, and so the GPU memory, of byzccl's NCCL",
    "BYZCCL_NUM_THREADS": "threads of C++ programs; Python uses as many as torch",
    "BYZCCL_SHARE_GPUS": "1: ranks that outnumber the GPUs share them",
    "BYZCCL_SHM": "0: CPU ranks of one host use TCP instead of shared memory",
    "LOCAL_WORLD_SIZE": 'ranks on each node, for ranks_per_voter="node"; torchrun sets it',
    "OMP_NUM_THREADS": "threads of torch; torchrun sets it to 1",
    "GLOO_SOCKET_IFNAME": "network interface that ranks talk over",
    "NCCL_SOCKET_IFNAME": "the same for NCCL, and for Gloo without its own",
    "TORCH_DISTRIBUTED_DEBUG": "what torch.distributed logs",
}

MANY_RANKS = 64
SLOW = 1.0  # seconds
PATIENCE = 6.0  # seconds; longer than one query to an unresponsive name server


def _descriptors() -> Iterator[Finding]:
    told = _C.descriptors(MANY_RANKS)
    least = _C.descriptors(2)
    if told is None or least is None:
        return
    needed, free, limit = told
    broken = free < least[0]
    with_probes = 2 * needed  # They connect the ranks a second time.
    takes = f"{MANY_RANKS} ranks takes {needed}, or up to {with_probes} with probes"
    lacking = f"2 ranks takes {least[0]}" if broken else takes
    yield Finding(
        "network",
        "file descriptors",
        f"{free} of {limit} are free; a communicator of {takes}",
        f"this process may open {free} more file descriptors, and a communicator of {lacking}"
        if free < with_probes
        else "",
        "raise the limit: ulimit -n",
        broken=broken,
    )


def _names() -> Iterator[Finding]:
    said: list[str] = []

    def look_up() -> None:
        """Resolves this host's name to an address and back, as happens when ranks connect."""
        try:
            address = socket.gethostbyname(socket.gethostname())
            said.append(socket.getnameinfo((address, 0), socket.NI_NUMERICSERV)[0])
        except OSError as error:
            said.append(f"not known ({error})")

    start = time.monotonic()
    thread = threading.Thread(target=look_up, daemon=True)
    thread.start()
    thread.join(PATIENCE)
    seconds = time.monotonic() - start
    yield Finding(
        "network",
        "name of this machine",
        f"{said[0] if said else 'no answer'}, after {seconds:.1f} s",
        f"looking up this machine's name took {seconds:.1f} s, and the host of a TCPStore looks "
        "one up for each rank that joins the group, while all others wait"
        if seconds > SLOW
        else "",
        "put the names and addresses of the ranks' machines into /etc/hosts",
    )


def _versions() -> Iterator[Finding]:
    info, gpus = _C.build_info(), cuda.gpus()
    yield Finding("versions", "byzccl", _C.version)
    built, running = info["torch"], torch.__version__
    same = built.split(".")[:2] == running.split(".")[:2]
    yield Finding(
        "versions",
        "torch",
        f"{running}, built for {built}",
        "" if same else f"byzccl was built for torch {built}, and torch {running} runs",
        "build byzccl again with this torch, or install that one",
        broken=not same,
    )
    yield cuda.cuda_version(info, gpus)
    yield cuda.nccl_version(info, gpus)
    yield Finding("versions", "Python", platform.python_version())
    yield Finding("versions", "compiler", info["compiler"])


def _cpu_name() -> str:
    lines = Path("/proc/cpuinfo").read_text().splitlines() if sys.platform == "linux" else []
    names = [line.split(":", 1)[1].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.machine()


def _devices() -> Iterator[Finding]:
    cores, threads = len(os.sched_getaffinity(0)), torch.get_num_threads()
    yield Finding("devices", "CPU", f"{_cpu_name()}, {cores} cores")
    yield Finding("devices", "kernels", _C.build_info()["kind"])
    idle = threads == 1 < cores
    yield Finding(
        "devices",
        "threads",
        f"{threads}, as torch",
        f"rules run on 1 thread, and there are {cores} cores" if idle else "",
        "set OMP_NUM_THREADS to the cores that each rank may use",
    )
    yield from cuda.machine(_C.build_info(), cuda.gpus())


def _exchange(algorithm: str) -> str:
    """Runs an all-reduce over Gloo between two threads of this process."""
    store, timeout = HashStore(), timedelta(seconds=10)
    both = [Ranks(store, rank, 2, torch.device("cpu"), timeout) for rank in range(2)]
    with ThreadPoolExecutor(2) as threads:
        seconds = max(threads.map(partial(time_mean, algorithm=algorithm), both))
    return f"two ranks of this process met and reduced 1000 values in {1000 * seconds:.1f} ms"


def _work() -> Iterator[Finding]:
    yield tried(
        "work", "a rule", partial(cuda.check_rule, "cpu"), "build byzccl again on this machine"
    )
    algorithm = default_algorithm()
    why = "BYZCCL_ALGORITHM" if variable("BYZCCL_ALGORITHM") else "the default"
    known = algorithm in ALGORITHMS
    yield Finding(
        "work",
        "all_reduce",
        f"{algorithm} ({why}): {ALGORITHMS.get(algorithm, 'unknown')}",
        "" if known else f'BYZCCL_ALGORITHM is "{algorithm}", which is no algorithm',
        f"set it to one of {', '.join(ALGORITHMS)}, or unset it",
        broken=not known,
    )
    yield Finding("work", "robustify", f"{algorithm}, unless called with algorithm=")
    remedy = "let this machine's name resolve, or set GLOO_SOCKET_IFNAME to an interface"
    for name in ALGORITHMS:
        yield tried("work", f"Gloo, {name}", partial(_exchange, name), remedy)
    yield from cuda.work(_C.build_info(), cuda.gpus())


def _environment() -> Iterator[Finding]:
    for name, meaning in ENVIRONMENT.items():
        yield Finding("environment", name, f"{os.environ.get(name, '(not set)')}: {meaning}")
    for name, value in sorted(os.environ.items()):
        if name.startswith(("NCCL_", "CUDA_")) and name not in ENVIRONMENT:
            yield Finding("environment", name, value)


def examine() -> list[Finding]:
    """Everything that `python -m byzccl doctor` prints."""
    return [*_versions(), *_devices(), *_descriptors(), *_names(), *_work(), *_environment()]


def main(
    as_json: bool = False,
    selftest: bool = False,
    out: Path | None = None,
    operands: Path | None = None,
    runs: int = 1,
) -> int:
    """Prints the findings. Returns 1 if something keeps the library from working, and else 0.

    With `selftest`, rank 0 prints the findings of all ranks of the job, and the others print
    nothing. Its JSON also describes rank 0's machine. A process that prints also writes the JSON to
    `out`, and returns 2 if it cannot. With `operands`, it runs that file's operator `runs` times.
    """
    content = {}
    if selftest:
        from byzccl._cli.doctor.selftest import examine as examine_ranks

        # This comes first, because CUDA may be unusable after a kernel has failed.
        machine = [*_versions(), *_devices(), *_environment()]
        content["machine"] = [asdict(finding) for finding in machine]
        findings, broken = examine_ranks(machine)
    else:
        try:
            findings = examine() if operands is None else examine_operands(operands, runs)
        except (InvalidArgument, OSError) as error:
            print(f"doctor: {error_line(error)}", file=sys.stderr)
            return 2
        if operands is not None:
            findings = [*_versions(), *findings]
        broken = any(finding.broken for finding in findings)
    if not findings:
        return int(broken)
    content["findings"] = [asdict(finding) for finding in findings]
    if as_json:
        print(json.dumps(content))
    else:
        show(findings)
    sys.stdout.flush()  # A launcher terminates this rank as soon as another has exited with 1.
    if out is not None:
        try:
            out.write_text(json.dumps(content, indent=2) + "\n")
        except OSError as error:
            print(f"doctor: cannot write {out}: {error.strerror}", file=sys.stderr)
            return 2
    return int(broken)


def show(findings: list[Finding]) -> None:
    section = ""
    for finding in findings:
        if finding.section != section:
            section = finding.section
            print(section)
        print(f"  {finding.name:24} {finding.value}")
    problems = [finding for finding in findings if finding.problem]
    for finding in problems:
        print(f"\n{'BROKEN' if finding.broken else 'note'}: {finding.problem}")
        print(f"  remedy: {finding.remedy}")
    if not any(finding.broken for finding in problems):
        print("\nNothing is broken.")
