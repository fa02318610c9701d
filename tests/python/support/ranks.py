# SPDX-License-Identifier: MIT
"""Runs ranks as processes, which are forked so that torch is imported only once.

A forked rank still spends most of a short test on page faults, so the tests of a file share their
ranks. The fixture `reused_ranks` in conftest.py has the exceptions.
"""

import contextlib
import ctypes
import faulthandler
import gc
import inspect
import ipaddress
import logging
import os
import pickle
import random
import re
import signal
import socket
import sys
import tempfile
import time
import traceback
import warnings
from collections.abc import Callable, Collection, Iterator
from datetime import timedelta
from functools import partial, wraps
from pathlib import Path
from typing import Any, BinaryIO, NoReturn

import torch
import torch._dynamo  # DDP imports this slow module. Import it once, before forking.
import torch.distributed as dist
from torch.distributed.distributed_c10d import _world
from torch.optim.optimizer import _global_optimizer_pre_hooks
from torch.utils._pytree import tree_map_only

_SHOW_STACKS = signal.SIGRTMAX
_MOST_LIMITS = 5
"""Ranks that spin in a hang can keep each other from the cores, so no run gets more limits."""


def listeners_on(port: int) -> list[str]:
    """Returns the addresses at which this machine listens on a TCP port."""
    found = []
    for table in Path("/proc/net").glob("tcp*"):
        for fields in map(str.split, table.read_text().splitlines()[1:]):
            address, _, own_port = fields[1].partition(":")
            if fields[3] == "0A" and int(own_port, 16) == port:
                words = [int(address[k : k + 8], 16) for k in range(0, len(address), 8)]
                packed = b"".join(word.to_bytes(4, sys.byteorder) for word in words)
                found.append(str(ipaddress.ip_address(packed)))
    return found


def free_port() -> int:
    """Returns a free port below the ephemeral range, so no outgoing connection can take it."""
    while True:
        port = random.SystemRandom().randrange(15_000, 32_000)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def _host_store(port: int) -> dist.Store:
    store = dist.TCPStore("127.0.0.1", port, is_master=True, wait_for_workers=False)
    store.set("pid", str(os.getpid()))  # With it, a test can pause the store.
    return store


@contextlib.contextmanager
def hosted_store(host: Callable[[int], dist.Store] = _host_store) -> Iterator[int]:
    """Hosts a store in a separate process and yields its port.

    In this process, the store's thread could hold a lock during a fork, which would hang the rank.
    """
    port = free_port()
    heard, told = os.pipe()

    def serve() -> None:
        store = host(port)
        os.write(told, b"!")
        while store is not None and os.getppid() != 1:
            time.sleep(1)

    pid = fork(serve)
    os.close(told)
    try:
        with open(heard, "rb") as pipe:
            assert pipe.read(1), f"no store listens on port {port}"
        yield port
    finally:
        kill(pid)


def join_world(rank: int, n: int, where: str) -> None:
    dist.init_process_group(
        "gloo", init_method=where, rank=rank, world_size=n, timeout=timedelta(seconds=30)
    )


_folder = Path()
"""In a rank: the folder of its run, where empty files mark what has happened."""


def mark(event: str) -> None:
    """Marks an event, which releases the ranks that await it."""
    (_folder / event).touch()


def await_events(*events: str) -> None:
    """Waits until all of these are marked, or a rank has failed the test."""
    marks, failed, pause = [_folder / event for event in events], _folder / "failed", 0.002
    while not all(map(Path.exists, marks)) and not failed.exists():
        time.sleep(pause)
        pause = min(1.2 * pause, 0.02)


def await_loss(rank: int) -> None:
    """Waits until all threads of that rank have ended or stopped."""
    await_events(f"halted{rank}")


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


_logger = logging.getLogger("byzccl")


def listen(level: int = logging.WARNING) -> list[str]:
    """Returns a list that receives what byzccl logs on this rank from now on."""
    lines: list[str] = []
    handler = logging.Handler(level)
    handler.emit = lambda record: lines.append(record.getMessage())
    _logger.addHandler(handler)
    if not _logger.isEnabledFor(level):
        _logger.setLevel(level)
    return lines


def forget_warnings() -> None:
    """Keeps the warnings of one test out of the run logs of the others."""
    if messages := sys.modules.get("byzccl._messages"):
        messages.recorders.clear()
        messages.unrecorded.clear()


def _run_body(
    rank: int, n: int, body: Callable[[int], Any], where: str | None, lost: Collection[int]
) -> Any:
    """Runs `body`, with the synchronization that Gloo needs at the start and the end.

    Gloo fails on a rank that is still connecting when another one exits. Therefore no rank starts
    before all have joined, and a rank that has created groups waits for the others before it exits.
    Any other rank exits at once, which byzccl must tolerate.
    """
    if where is not None:
        join_world(rank, n, where)
        mark(f"connected{rank}")
        await_events(*(f"connected{peer}" for peer in range(n)))
    groups = len(_world.pg_map)
    result = body(rank)
    mark(f"returned{rank}")
    if len(_world.pg_map) > groups and rank not in lost:
        await_events(*(f"returned{peer}" for peer in range(n) if peer not in lost))
    return result


def _attempt(rank: int, work: Callable[[int], Any], folder: Path) -> None:
    """Leaves the result of `work` in the folder, or ends the process after writing its error."""
    global _folder
    _folder = folder
    faulthandler.enable(sys.__stderr__)  # The stream of the fixture `capsys` has no descriptor.
    faulthandler.register(_SHOW_STACKS, sys.__stderr__)
    try:
        torch.set_num_threads(1)
        result = pickle.dumps(work(rank))
        gc.collect()
        if dist.is_initialized():
            dist.destroy_process_group()
        (folder / f"result{rank}").write_bytes(result)
    except BaseException:
        (folder / f"error{rank}").write_text(traceback.format_exc())
        _exit(1)


def _exit(status: int) -> NoReturn:
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(status)


def use_huge_pages() -> None:
    """Moves this process's heap to huge pages, if the kernel can (Linux 6.1).

    A fork copies an entry for each page, and the child's exit frees it. With torch's 300 MB in
    small pages, these two take longer than many tests. Writing to a page while a child shares it
    splits it again.
    """
    collapse, page = 25, 2 << 20  # MADV_COLLAPSE
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = [ctypes.c_size_t, ctypes.c_size_t, ctypes.c_int]
    anonymous = re.compile(r"^(\w+)-(\w+) rw-p \w+ 00:00 0 +(?:\[heap\])?$", re.MULTILINE)
    for begin, end in anonymous.findall(Path("/proc/self/maps").read_text()):
        if (size := int(end, 16) - int(begin, 16)) >= page:
            madvise(int(begin, 16), size, collapse)


def fork(main: Callable[[], None]) -> int:
    """Returns the pid of a process that calls main(), and exits with 1 if that raises."""
    sys.stdout.flush()
    sys.stderr.flush()
    pid = os.fork()
    if pid == 0:
        # The garbage collector would otherwise scan the parent's objects and copy all their pages.
        gc.freeze()
        try:
            main()
        except BaseException:
            traceback.print_exc()
            _exit(1)
        _exit(0)
    return pid


def kill(pid: int) -> int:
    """Kills a child process, and returns its exit code."""
    os.kill(pid, signal.SIGKILL)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def _process_state() -> tuple[Any, ...]:
    """What a test can leave behind that the next one would notice."""
    threads = len(os.listdir("/proc/self/task"))
    handlers = [signal.getsignal(number) for number in signal.valid_signals()]
    hooks = len(_global_optimizer_pre_hooks)  # An open verifier has one.
    muted = len(_logger.filters), logging.root.manager.disable
    return dict(os.environ), os.getcwd(), threads, handlers, hooks, muted


def _forget_meshes() -> None:
    """DTensor's caches would take a mesh with destroyed groups for a later one of its shape."""
    if "torch.distributed.tensor" not in sys.modules:
        return
    from torch.distributed.tensor import _collective_utils, _redistribute, _sharding_prop, debug

    debug._clear_sharding_prop_cache()
    _redistribute.clear_redistribute_planner_cache()
    for owner in _redistribute, _collective_utils.MeshTopoInfo, _sharding_prop.ShardingPropagator:
        for _, cached in inspect.getmembers(owner, lambda each: hasattr(each, "cache_clear")):
            cached.cache_clear()
    for each in gc.get_objects():  # torch leaks meshes, whose groups would keep their threads.
        if type(each) is dist.DeviceMesh:
            each._pg_registry.clear()


class Pool:
    """Ranks that stay alive between runs. Each run has a new process group.

    They get their work as a pickle, so they see no later change to this process. A rank that fails,
    or whose state a run has changed, exits and is replaced.
    """

    def __init__(self) -> None:
        self._ranks: dict[int, tuple[int, BinaryIO]] = {}

    def run(self, n: int, attempt: Callable[[int], None], limit: float, folder: Path) -> list[str]:
        """Makes n ranks call attempt(rank), and returns their failures."""
        failures = ["the run was interrupted"]
        try:
            failures = _collect(self._start(n, attempt), limit, (), folder)
        finally:
            for rank in list(self._ranks):
                if failures or (rank < n and not (folder / f"idle{rank}").exists()):
                    self._drop(rank)
        return failures

    def close(self) -> None:
        for rank in list(self._ranks):
            self._drop(rank)

    def _drop(self, rank: int) -> None:
        pid, jobs = self._ranks.pop(rank)
        with contextlib.suppress(ChildProcessError):  # It has been waited for.
            if os.waitpid(pid, os.WNOHANG)[0] == 0:
                kill(pid)
        with contextlib.suppress(BrokenPipeError):
            jobs.close()

    def _start(self, n: int, attempt: Callable[[int], None]) -> dict[int, int]:
        import cloudpickle  # The GPU tests and the long runs do without it.

        job = cloudpickle.dumps((attempt, torch.get_rng_state()))
        for rank in range(n):
            if rank not in self._ranks:
                theirs, ours = os.pipe()
                pid = fork(partial(self._serve, rank, theirs, ours))
                os.close(theirs)
                self._ranks[rank] = pid, open(ours, "wb")  # noqa: SIM115
        for rank in range(n):
            self._ranks[rank][1].write(job)
            self._ranks[rank][1].flush()
        return {rank: self._ranks[rank][0] for rank in range(n)}

    @staticmethod
    def _serve(rank: int, theirs: int, ours: int) -> None:
        os.close(ours)
        state = _process_state()
        with open(theirs, "rb") as jobs:
            while jobs.peek(1):
                attempt, random_state = pickle.load(jobs)
                torch.set_rng_state(random_state)
                with warnings.catch_warnings():
                    attempt(rank)
                del attempt
                _forget_meshes()
                gc.collect()
                forget_warnings()
                _logger.handlers.clear()  # This undoes listen().
                _logger.setLevel(logging.NOTSET)
                if _process_state() != state:
                    return
                sys.stdout.flush()
                sys.stderr.flush()
                mark(f"idle{rank}")
                os.kill(os.getppid(), signal.SIGCHLD)  # This wakes _collect().


pool: Pool | None = None
"""If set, it runs the ranks of ordinary groups in which no rank is lost."""


def run(
    n: int,
    body: Callable[[int], Any],
    *,
    limit: float = 30.0,
    lost: Collection[int] = (),
    tcp: bool = False,
    init: bool = True,
    fresh: bool = False,
) -> list[Any]:
    """Returns the results of body(rank) on n ranks, each in a process of its own.

    A rank that raises, dies or does not end within `limit` seconds fails the test with its
    traceback. Time in which ranks wait for a core does not count. Ranks in `lost` are meant to
    die or hang, are killed at the end, and give None. With `tcp` rank 0 hosts the store, otherwise
    it is a file. Without `init` there is no process group. With `fresh` the ranks are never reused,
    so `body` may change their processes for good.
    """
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        where = f"tcp://127.0.0.1:{free_port()}" if tcp else f"file://{folder}/store"
        work = partial(_run_body, n=n, body=body, where=where if init else None, lost=lost)
        attempt = partial(_attempt, work=work, folder=folder)
        if pool is not None and init and not (lost or tcp or fresh):
            failures = pool.run(n, attempt, limit, folder)
        else:
            pids = {rank: fork(partial(attempt, rank)) for rank in range(n)}
            failures = _collect(pids, limit, lost, folder)
        if failures:
            raise AssertionError("\n".join(failures))
        return [
            None if rank in lost else pickle.loads((folder / f"result{rank}").read_bytes())
            for rank in range(n)
        ]


def same_on_all(n: int, body: Callable[[int], Any], **options: Any) -> Any:
    """Like run(), but returns one result, which all ranks that are not lost must have exactly."""
    results = run(n, body, **options)
    results = [results[rank] for rank in range(n) if rank not in options.get("lost", ())]
    first, *others = tree_map_only(torch.Tensor, lambda x: (x.dtype, x.shape, x.tolist()), results)
    assert others == [first] * len(others), f"the ranks' results differ: {results}"
    return results[0]


def _call_test(launch: Any, fixtures: dict[str, Any], rank: int) -> Any:
    test = launch.__wrapped__
    if "rank" in inspect.signature(test).parameters:
        return test(rank=rank, **fixtures)
    return test(**fixtures)


def on_ranks(n: int, **options: Any) -> Callable[[Callable[..., Any]], Callable[..., None]]:
    """Makes a test the body of same_on_all(). Besides fixtures, it may take the argument `rank`."""

    def decorate(test: Callable[..., Any]) -> Callable[..., None]:
        @wraps(test)
        def launch(**fixtures: Any) -> None:
            # A pool gets `launch` by its name, so tracebacks keep the test's source lines.
            same_on_all(n, partial(_call_test, launch, fixtures), **options)

        parameters = inspect.signature(test).parameters.values()
        launch.__signature__ = inspect.Signature([p for p in parameters if p.name != "rank"])
        return launch

    return decorate


@contextlib.contextmanager
def _child_signals_kept() -> Iterator[None]:
    """Keeps SIGCHLD pending, so that sigtimedwait() also sees one that came before it."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _seconds_without_core(pid: int) -> float:
    """Returns how long a process's main thread has been runnable, but not running."""
    statistics = Path(f"/proc/{pid}/schedstat")  # Some kernels keep none.
    return int(statistics.read_text().split()[1]) / 1e9 if statistics.exists() else 0.0


@_child_signals_kept()
def _collect(pids: dict[int, int], limit: float, lost: Collection[int], folder: Path) -> list[str]:
    failures = []
    start, delayed_before = time.monotonic(), {p: _seconds_without_core(p) for p in pids.values()}
    deadline = start + _MOST_LIMITS * limit
    running = dict(pids)

    def is_late() -> bool:
        if (taken := time.monotonic() - start) < limit:
            return False
        delays = (_seconds_without_core(pid) - delayed_before[pid] for pid in running.values())
        return taken - sum(delays) > limit

    while set(running) - set(lost):
        for rank, pid in list(running.items()):
            done, status = os.waitpid(pid, os.WNOHANG | os.WUNTRACED)
            if done == 0:
                if (folder / f"idle{rank}").exists():
                    del running[rank]
                continue
            (folder / f"halted{rank}").touch()
            if os.WIFSTOPPED(status):
                continue
            del running[rank]
            if status != 0 and rank not in lost:
                said = folder / f"error{rank}"
                text = said.read_text() if said.exists() else f"wait status {status}"
                failures.append(f"rank {rank}: {text}")
                (folder / "failed").touch()
                deadline = min(deadline, time.monotonic() + 3)
        if (late := set(running) - set(lost)) and (time.monotonic() > deadline or is_late()):
            for rank in late:
                failures.append(f"rank {rank}: did not end in time")
                os.kill(running[rank], _SHOW_STACKS)
                time.sleep(0.1)  # The stacks of the ranks must not mix.
            break
        if set(running) - set(lost):
            signal.sigtimedwait({signal.SIGCHLD}, 0.05)  # Another thread may take the signal.
    for pid in running.values():
        kill(pid)
    return failures
