# SPDX-License-Identifier: MIT
"""`python -m byzccl doctor --selftest`: reductions with known answers among all ranks of a job."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from datetime import timedelta
from itertools import product
from typing import NamedTuple

import torch
from torch.distributed import PrefixStore, Store, TCPStore

from byzccl import _C
from byzccl._cli.doctor import cuda
from byzccl._cli.doctor.finding import Finding
from byzccl._cli.doctor.links import examine_links
from byzccl._cli.doctor.paths import Path, Ranks, paths
from byzccl._cli.doctor.timing import timings
from byzccl._collectives.store_meeting import (
    Rounds,
    host_on_loopback,
    store_of_attempt,
    timed,
    wait_until,
)
from byzccl.errors import InvalidArgument

DTYPES = (torch.float32, torch.float16, torch.bfloat16, torch.float64)
SIZES = (1, 1000, 65_537, 1_048_579)
RULES = ("mean", "median", "medoid")  # a sum, a coordinate-wise rule and a distance-based rule
LOCAL_RANKS = 4
TIMEOUT = timedelta(seconds=30)
"""How long a rank may keep the others waiting."""
SECONDS = 180
"""The self-test starts no timing after this many seconds, but it always checks every path."""
WRONG_BITS = "the result differs from that of the message path"
"""This text marks a wrong result of the fused kernels. Other reasons for a fallback pass."""
REMEDY = (
    "run it again, also without this rank's machine: what is wrong each time is its GPU, memory or "
    "network (docs/guide/bad_links.md#self-test)"
)
UNTESTED_GPUS = Finding(
    "machine",
    "GPUs",
    "not tested",
    "the GPUs were not tested, because a rank shares its GPU or has none that byzccl can use",
    "start one rank per GPU, and run python -m byzccl doctor on each machine",
)


def connect_to_store(job: _C.Launch) -> TCPStore:
    """Uses this machine if no address is known. Raises torch's error if the store is silent."""
    hosts = job.rank == 0 and not job.launcher_has_store
    if hosts and (job.stays_on_loopback or not job.master_address):
        return host_on_loopback(TIMEOUT, job.master_port)
    address = job.master_address or "127.0.0.1"
    return TCPStore(address, job.master_port, None, hosts, TIMEOUT, wait_for_workers=False)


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


class Case(NamedTuple):
    rule: str
    d: int
    dtype: torch.dtype
    scatters: bool = False
    is_replayed: bool = False

    def __str__(self) -> str:
        what = f"{self.rule} of {self.d} {str(self.dtype).removeprefix('torch.')}"
        what += " in a CUDA graph" * self.is_replayed
        return f"reduce_scatter by {what}" if self.scatters else what


def _cases(path: Path, n: int, device: torch.device) -> list[Case]:
    # Two voters cannot outvote the outlier, and none can scatter. Without an explicit f, the median
    # would warn that it tolerates no bad rank.
    if path.ranks_per_voter > 1:
        combinations = product(SIZES, DTYPES, ("mean", "median(f=0)"))
        return [Case(rule, d, dtype) for d, dtype, rule in combinations]
    # "sketched" takes no median, and its mean is rounded after each addition.
    rules = ("medoid",) if path.algorithm == "sketched" else RULES
    cases = [Case(rule, d, dtype) for d, dtype, rule in product(SIZES, DTYPES, rules)]
    cases += [Case("medoid", n * SIZES[1], dtype, scatters=True) for dtype in DTYPES]
    if not path.planned:
        return cases
    replays = [Case("medoid", d, DTYPES[0], is_replayed=True) for d in SIZES]
    return 2 * cases + replays * (device.type == "cuda")  # Only a repeated call has a plan.


def _replay(communicator: _C.Communicator, x: torch.Tensor, rule: _C.Rule) -> None:
    """Reduces `x` by capturing the call in a CUDA graph and replaying that."""
    communicator.all_reduce(x.clone(), rule).wait()  # A refusal must come before the capture.
    graph = torch.cuda.CUDAGraph()
    try:
        with torch.cuda.graph(graph):
            pending = communicator.all_reduce(x, rule)
            pending.wait()
        graph.replay()
        torch.cuda.synchronize()
        pending.report()
    finally:
        graph.reset()  # A graph must not outlive its communicator.


def _complete(pending: _C.Pending) -> None:
    pending.wait()
    pending.report()  # raises if the reduction fails on the device


def _problem(communicator: _C.Communicator, ranks: Ranks, case: Case, outlier: int) -> str:
    """Runs one reduction, and describes its wrong elements. Returns "" if there are none."""
    x = payload(case.rule, ranks.rank, ranks.size, case.d, outlier).to(ranks.device, case.dtype)
    out, right, rule = x, answer(case.d), _C.Rule(case.rule)
    if case.scatters:
        right = right.view(ranks.size, -1)[ranks.rank]
        out = x.new_empty(len(right))
        _complete(communicator.reduce_scatter(out, x, rule))
    elif case.is_replayed:
        _replay(communicator, x, rule)
    else:
        _complete(communicator.all_reduce(x, rule))
    wrong = (out.cpu() != right).nonzero().view(-1).tolist()
    if not wrong:
        return ""
    at = wrong[0]
    return f"{len(wrong)} wrong, first element {at}, {out[at].item():g} for {right[at]}"


def _reductions(ranks: Ranks, path: Path) -> Iterator[str]:
    """Runs the reductions that `path` supports, and yields for each its problem or ""."""
    communicator = path.connect(ranks, "checks", chunk_bytes=4 << 20)
    for number, case in enumerate(_cases(path, ranks.size, ranks.device)):
        try:
            problem = _problem(communicator, ranks, case, number % ranks.size)
        except InvalidArgument as error:
            if path.fused and WRONG_BITS not in str(error):
                continue
            raise
        yield problem and f"{case} on {ranks.device}, {path}: {problem}"


def _own_gpu(store: Store, job: _C.Launch) -> torch.device | None:
    """Returns this rank's GPU if NCCL is available and each rank has its own GPU; else None."""
    count = len(cuda.gpus()) if _C.build_info()["nccl"] else 0
    host = socket.gethostname()
    ids = [f"{host} {torch.cuda.get_device_properties(index).uuid}" for index in range(count)]
    rounds = Rounds(store, "gpu", job.rank, job.size, TIMEOUT)
    posts = rounds.exchange(json.dumps([ids, job.local_rank or 0]))
    indices = _C.assign_gpus([json.loads(post) for post in posts])
    return None if -1 in indices else torch.device("cuda", indices[job.rank])


def _devices(store: Store, job: _C.Launch) -> Iterator[torch.device]:
    yield torch.device("cpu")
    if gpu := _own_gpu(store, job):
        torch.cuda.set_device(gpu)
        yield gpu


def _finding(rank: int, value: str, problem: str = "") -> Finding:
    said = f"rank {rank}, {value}: {problem}" if problem else ""
    return Finding("selftest", f"rank {rank}", value, said, REMEDY, broken=bool(problem))


def _own_finding(store: Store, job: _C.Launch, devices: list[torch.device]) -> Finding:
    """Checks every path on every device, and appends the devices to `devices`."""
    start, count, kernels = time.monotonic(), 0, 0
    problems: list[str] = []
    doing = ""
    try:
        for device in _devices(store, job):
            devices.append(device)
            for path in paths(device, job.size):
                doing = f" (on {device}, {path})"
                for problem in _reductions(Ranks(store, job.rank, job.size, device, TIMEOUT), path):
                    count += 1
                    kernels += path.fused
                    problems += [problem] if problem else []
    except Exception as error:
        problems.append(f"{type(error).__name__}: {error}{doing}")
    where = f"{socket.gethostname()}, {' and '.join(map(str, devices))}"
    way = f"{kernels} by fused kernels" if kernels else "all by messages"
    value = f"{where}: {count} reductions in {time.monotonic() - start:.1f} s, {way}"
    more = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
    return _finding(job.rank, value, problems[0] + more if problems else "")


def _gather(store: Store, job: _C.Launch, topic: str) -> _C.StoreGather:
    return _C.StoreGather(timed(store, TIMEOUT.total_seconds()), topic, job.rank, job.size)


def _of_all_ranks(posts: _C.StoreGather, size: int) -> tuple[list[Finding], list[int]]:
    """Returns each rank's findings, and the ranks that have answered. The others are broken."""
    wait_until(posts.is_complete, seconds := TIMEOUT.total_seconds())
    findings, heard = [], []
    for rank, text in enumerate(posts.read(range(size))):
        if text is None:
            findings.append(_finding(rank, "no answer", f"it was silent for {seconds:g} s"))
        else:
            findings += [Finding(**one) for one in json.loads(text)]
            heard.append(rank)
    # Several ranks may send the same note, and each section is printed in one piece.
    return sorted(dict.fromkeys(findings), key=lambda finding: finding.section != "selftest"), heard


def _leave(store: Store, job: _C.Launch, awaited: list[int]) -> None:
    """The store may end with rank 0, so that rank waits briefly until the others have left."""
    (left := _gather(store, job, "left")).post("", confirm=False)
    wait_until(lambda: not left.missing(awaited), 5.0, job.size)


def _take_part(job: _C.Launch, machine: Sequence[Finding]) -> tuple[list[Finding], bool]:
    mine, deadline = None, time.monotonic() + SECONDS
    who = f"rank {job.rank}, {socket.gethostname()}"
    faults = [
        replace(f, section="machine", name=f"{who}, {f.name}", problem=f"{who}: {f.problem}")
        for f in machine
        if f.broken
    ]
    try:
        shared = PrefixStore("byzccl/selftest", connect_to_store(job))
        store = store_of_attempt(shared, job.rank, job.size)
        devices: list[torch.device] = []
        mine = _own_finding(store, job, devices)
        findings = [mine, *faults]
        if not mine.broken and devices[-1].type == "cpu" and torch.cuda.device_count():
            findings.append(UNTESTED_GPUS)
        posts, heard = _gather(store, job, "finding"), list[int]()
        posts.post(json.dumps([asdict(finding) for finding in findings]))
        if job.rank == 0:
            findings, heard = _of_all_ranks(posts, job.size)
            wrong = any(f.broken for f in findings if f.section == "selftest")
            answered = len(heard) == job.size
            store.set("verdict", "absent" if not answered else "broken" if wrong else "passed")
        store.wait(["verdict"], 2 * TIMEOUT)
        ranks = Ranks(store, job.rank, job.size, devices[-1], TIMEOUT)
        # A bad link also spoils byzccl's reductions, and only torch's collectives locate it.
        if (verdict := store.get("verdict")) != b"absent":
            findings.append(links := examine_links(ranks))
            if verdict == b"passed" and not links.broken:
                findings += timings(ranks, deadline)
        with suppress(Exception):
            _leave(store, job, heard)
        return findings if job.rank == 0 else [], any(finding.broken for finding in findings)
    except Exception as error:  # if rank 0 is lost, each rank prints its own finding
        if mine is None or not mine.broken:
            mine = _finding(job.rank, socket.gethostname(), f"{type(error).__name__}: {error}")
        return [mine, *faults], True


@contextmanager
def _local_job() -> Iterator[_C.Launch]:
    """Starts a job of a few processes on this machine, with this process as rank 0."""
    store = host_on_loopback(TIMEOUT)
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
        yield _C.read_launch(shared | {"RANK": "0", "LOCAL_RANK": "0"})
    finally:
        for process in others:
            with suppress(subprocess.TimeoutExpired):
                process.wait(5)
            process.kill()


def examine(machine: Sequence[Finding] = ()) -> tuple[list[Finding], bool]:
    """Returns the findings that this process prints, and whether something is broken.

    Rank 0 prints the findings of all ranks. If it is lost, each other rank prints its own. They
    include the broken ones of `machine`, which describes this rank's machine.
    """
    try:
        job = _C.read_launch()
    except InvalidArgument as error:
        remedy = "correct the variables, or unset them to test this machine alone"
        return [Finding("selftest", "launcher", "unknown", str(error), remedy, broken=True)], True
    if not job.has_launcher:
        with _local_job() as job:
            return _take_part(job, machine)
    if job.size <= _C.most_vectors:
        return _take_part(job, machine)
    if job.rank != 0:  # If this rank failed, the launcher could end rank 0 before it prints.
        return [], False
    problem = f"the self-test takes at most {_C.most_vectors} ranks, and this job has {job.size}"
    remedy = "test the machines in several smaller jobs"
    return [Finding("selftest", "ranks", str(job.size), problem, remedy, broken=True)], True
