# SPDX-License-Identifier: MIT
"""`python -m byzccl doctor --selftest`: reductions with known answers among all ranks of a job."""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict
from datetime import timedelta
from itertools import product
from typing import NamedTuple

import torch
from torch._C._distributed_c10d import PrefixStore, Store, TCPStore

from byzccl import _C
from byzccl._doctor.finding import Finding
from byzccl.options import ALGORITHMS, CommunicatorOptions

DTYPES = (torch.float32, torch.float16, torch.bfloat16, torch.float64)
SIZES = (1, 1000, 65_537, 1_048_579)
RULES = ("mean", "median", "medoid")  # a sum, a coordinate-wise rule and a distance-based rule
LOCAL_RANKS = 4
TIMEOUT = timedelta(seconds=30)
"""How long a rank may keep the others waiting."""
REMEDY = (
    "run it again, also without this rank's machine: what is wrong each time is its GPU, memory or "
    "network (docs/guide/troubleshooting.md)"
)

# The variables for the rank, the world size and the local rank under torchrun, srun, Open MPI, and
# MPICH or Intel MPI. For Slurm these are the step's variables, which are set only in the ranks; the
# job's variables are also set in the batch script.
_LAUNCHERS = (
    ("RANK", "WORLD_SIZE", "LOCAL_RANK"),
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID"),
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK"),
    ("PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID"),
)


class Job(NamedTuple):
    rank: int
    size: int
    local_rank: int
    address: str
    """The address of the store that all ranks share."""
    port: int
    has_store: bool
    """Whether the launcher hosts the store; else rank 0 does."""

    def store(self, timeout: timedelta) -> TCPStore:
        """Connects to the store. Raises torch's error if the store does not answer in time."""
        hosts = self.rank == 0 and not self.has_store
        return TCPStore(self.address, self.port, None, hosts, timeout, wait_for_workers=False)


def first_host(nodes: str) -> str:
    """Returns the first host of a Slurm node list: gpu07-ib for "gpu[07-09,12]-ib,login"."""
    found = re.match(r"([^,\[]*)(?:\[(\d+)[^\]]*\]([^,\[]*))?", nodes)
    return "".join(part or "" for part in found.groups()) if found else ""


def job_of(environment: Mapping[str, str]) -> Job | None:
    """Returns the job that this process belongs to, or None if no launcher started it.

    The ranks rendezvous at MASTER_ADDR and MASTER_PORT. Without these they use the first node of
    the Slurm step, or else this machine, and a port that is derived from the Slurm job ID.
    """
    known = [names for names in _LAUNCHERS if set(names[:2]) <= set(environment)]
    if not known:
        return None
    rank, size, local = known[0]
    nodes = environment.get("SLURM_STEP_NODELIST", "")
    port = 15_000 + int(environment.get("SLURM_JOB_ID", 0)) % 10_000
    return Job(
        int(environment[rank]),
        int(environment[size]),
        int(environment.get(local, 0)),
        environment.get("MASTER_ADDR") or first_host(nodes) or "127.0.0.1",
        int(environment.get("MASTER_PORT", port)),
        environment.get("TORCHELASTIC_USE_AGENT_STORE") == "True",
    )


def answer(d: int) -> torch.Tensor:
    """Returns the expected result [d] of each reduction: integers from -99 to 99."""
    at = torch.arange(d)
    return (37 * at + at // 251) % 199 - 99


def payload(rule: str, rank: int, n: int, d: int, outlier: int) -> torch.Tensor:
    """Returns a rank's vector, which consists of integers that every dtype holds exactly.

    For `mean` and `median`, the ranks form pairs that are symmetric around the answer. For
    `medoid`, all ranks send the answer, except the rank `outlier` if there are more than two ranks.
    """
    right = answer(d)
    if rule == "medoid":
        return right + 100 if rank == outlier and n > 2 else right
    if n % 2 == 1 and rank == n - 1:
        return right
    apart = (torch.arange(d) + rank // 2) % 29
    return right + apart if rank % 2 == 0 else right - apart


def _reductions(store: Store, job: Job, device: torch.device) -> Iterator[tuple[str, bool]]:
    """Runs all reductions on one device. Yields for each its problem or "", and if it was fused."""
    milliseconds = TIMEOUT // timedelta(milliseconds=1)
    for algorithm in ALGORITHMS:
        own = PrefixStore(f"{device.type}/{algorithm}", store)
        met = _C.meet(own, job.rank, job.size, milliseconds, device)
        options = CommunicatorOptions(algorithm, TIMEOUT, chunk_bytes=4 << 20)
        communicator = _C.Communicator(met, own, options._core(), device=device)
        # "sketched" takes no median, and its mean is rounded after each addition.
        rules = ("medoid",) if algorithm == "sketched" else RULES
        for number, (d, dtype, rule) in enumerate(product(SIZES, DTYPES, rules)):
            x = payload(rule, job.rank, job.size, d, number % job.size).to(device, dtype)
            pending = communicator.all_reduce(x, _C.Rule(rule))
            pending.wait()
            fused = pending.report().fused
            right = answer(d)
            wrong = (x.cpu() != right).nonzero().view(-1).tolist()
            if not wrong:
                yield "", fused
                continue
            what = f"{rule} of {d} {str(dtype).removeprefix('torch.')} on {device}, {algorithm}"
            found, wanted = x[wrong[0]].item(), right[wrong[0]]
            first = f"first element {wrong[0]}, {found:g} for {wanted}"
            yield f"{what}: {len(wrong)} wrong, {first}", fused


def _own_gpu(store: Store, job: Job) -> torch.device | None:
    """Returns this rank's GPU if NCCL is available and each rank has its own GPU; else None."""
    count = torch.cuda.device_count() if _C.build_info()["nccl"] else 0
    device = torch.device("cuda", job.local_rank % count) if count else None
    mine = str(torch.cuda.get_device_properties(device).uuid) if device else ""
    store.set(f"gpu/{job.rank}", mine)
    known = {store.get(f"gpu/{rank}") for rank in range(job.size)}
    return device if len(known) == job.size and b"" not in known else None


def _devices(store: Store, job: Job) -> Iterator[torch.device]:
    yield torch.device("cpu")
    if gpu := _own_gpu(store, job):
        yield gpu


def _finding(rank: int, value: str, problem: str = "") -> Finding:
    said = f"rank {rank}, {value}: {problem}" if problem else ""
    return Finding("selftest", f"rank {rank}", value, said, REMEDY, broken=bool(problem))


def _own_finding(store: Store, job: Job) -> Finding:
    start, count, kernels = time.monotonic(), 0, 0
    problems: list[str] = []
    devices = []
    try:
        for device in _devices(store, job):
            devices.append(str(device))
            for problem, fused in _reductions(store, job, device):
                count += 1
                kernels += fused
                problems += [problem] if problem else []
    except Exception as error:
        problems.append(f"{type(error).__name__}: {error}")
    where = f"{socket.gethostname()}, {' and '.join(devices)}"
    way = f"{kernels} by fused kernels" if kernels else "all by messages"
    value = f"{where}: {count} reductions in {time.monotonic() - start:.1f} s, {way}"
    more = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
    return _finding(job.rank, value, problems[0] + more if problems else "")


def _of_all_ranks(store: Store, job: Job) -> list[Finding]:
    """Collects each rank's finding on rank 0. A rank that does not answer counts as broken."""
    findings, end = [], time.monotonic() + TIMEOUT.total_seconds()
    heard = []
    for rank in range(job.size):
        left = timedelta(seconds=max(0.1, end - time.monotonic()))
        try:
            store.wait([f"finding/{rank}"], left)
            findings.append(Finding(**json.loads(store.get(f"finding/{rank}"))))
            heard.append(f"left/{rank}")
        except Exception as error:
            findings.append(_finding(rank, "no answer", str(error).partition("\n")[0]))
    # The store may end with this process, so wait until the other ranks have left.
    store.set("heard", "")
    store.set("left/0", "")
    with suppress(Exception):
        store.wait(heard, timedelta(seconds=5))
    return findings


def _take_part(job: Job) -> tuple[list[Finding], bool]:
    mine = None
    try:
        store = PrefixStore("byzccl/selftest", job.store(TIMEOUT))
        mine = _own_finding(store, job)
        store.set(f"finding/{job.rank}", json.dumps(asdict(mine)))
        if job.rank == 0:
            findings = _of_all_ranks(store, job)
            return findings, any(finding.broken for finding in findings)
        store.wait(["heard"], 2 * TIMEOUT)
        store.set(f"left/{job.rank}", "")
        return [], mine.broken
    except Exception as error:  # if rank 0 is lost, each rank prints its own finding
        if mine is None or not mine.broken:
            mine = _finding(job.rank, socket.gethostname(), f"{type(error).__name__}: {error}")
        return [mine], True


@contextmanager
def _local_job() -> Iterator[Job]:
    """Starts a job of a few processes on this machine, with this process as rank 0."""
    store = TCPStore("127.0.0.1", 0, None, True, TIMEOUT, wait_for_workers=False)
    gpus = torch.cuda.device_count() if _C.build_info()["nccl"] else 0
    size = gpus if gpus > 1 else LOCAL_RANKS
    shared = {
        "WORLD_SIZE": str(size),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(store.port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        "OMP_NUM_THREADS": "1",
    }
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")  # whatever the host's name resolves to
    command = [sys.executable, "-m", "byzccl", "doctor", "--selftest"]
    others = [
        subprocess.Popen(command, env=os.environ | shared | {"RANK": rank, "LOCAL_RANK": rank})
        for rank in map(str, range(1, size))
    ]
    try:
        yield Job(0, size, 0, "127.0.0.1", store.port, has_store=True)
    finally:
        for process in others:
            with suppress(subprocess.TimeoutExpired):
                process.wait(5)
            process.kill()


def examine() -> tuple[list[Finding], bool]:
    """Returns the findings that this process prints, and whether something is broken.

    Rank 0 prints the findings of all ranks. If it is lost, each other rank prints its own.
    """
    if job := job_of(os.environ):
        return _take_part(job)
    with _local_job() as job:
        return _take_part(job)
