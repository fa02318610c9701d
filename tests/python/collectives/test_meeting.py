# SPDX-License-Identifier: MIT
"""Rendezvous: a rank that blocks it is identified in time, and no key remains in the store."""

import contextlib
import os
import resource
import signal
import threading
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

import byzccl
from byzccl._torch.c10d import store_host_of
from byzccl.attack import inject
from ranks import await_loss, free_port, on_ranks, run

pytestmark = pytest.mark.fresh_ranks  # The tests set limits, variables and timers.

SIGNALS = [signal.SIGKILL, signal.SIGSTOP]
SLACK = 8.0  # seconds past the timeout, for a busy machine


def fails_to_meet(seconds: float) -> byzccl.TransportError:
    """Returns the constructor's error, which must be raised within the timeout plus SLACK."""
    start = time.monotonic()
    with pytest.raises(byzccl.TransportError) as caught:
        byzccl.Communicator(timeout=timedelta(seconds=seconds))
    elapsed = time.monotonic() - start
    assert elapsed < seconds + SLACK, elapsed
    return caught.value


def reduces(rank: int, n: int, **options) -> None:
    x = torch.full((5,), float(rank))
    byzccl.Communicator(timeout=timedelta(seconds=20), **options).all_reduce(x, "mean").wait()
    assert torch.equal(x, torch.full((5,), (n - 1) / 2))


@contextlib.contextmanager
def few_descriptors(free: int):
    """Limits this process to `free` more file descriptors."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    probe = os.open("/dev/null", os.O_RDONLY)
    os.close(probe)
    taken = {int(name) for name in os.listdir("/proc/self/fd")} - {probe}
    limit = probe
    while free > 0:
        free -= limit not in taken
        limit += 1
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.parametrize("lost", [0, 2])
@pytest.mark.parametrize("number", SIGNALS, ids=lambda s: s.name)
def test_a_rank_that_is_lost_while_it_connects_is_named(number, lost):
    def body(rank):
        dist.barrier()
        if rank == lost:  # This rank joins and is lost while it waits for the others.
            threading.Timer(0.3, os.kill, (os.getpid(), number)).start()
        else:
            await_loss(lost)
        error = fails_to_meet(2)
        assert error.suspects == (lost,), str(error)
        assert "did not meet all 4 ranks" in str(error)

    run(4, body, lost={lost}, tcp=lost != 0)


def port_of_the_store() -> int:
    store = c10d._get_process_group_store(dist.group.WORLD)
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return store.port


def meets_without_the_host(rank: int, number: signal.Signals) -> byzccl.TransportError:
    """Rank 0, which hosts the store, is lost before it makes its communicator."""
    dist.barrier()
    if rank == 0:
        os.kill(os.getpid(), number)
    await_loss(0)
    error = fails_to_meet(2)
    assert f"the store at 127.0.0.1:{port_of_the_store()}" in str(error)
    return error


@pytest.mark.parametrize("number", SIGNALS, ids=lambda s: s.name)
@on_ranks(3, lost={0}, tcp=True)
def test_the_host_of_the_store_is_named_though_it_never_came(rank, number):
    """With init_process_group, rank 0 hosts the store, so every rank knows the host in advance."""
    error = meets_without_the_host(rank, number)
    assert error.suspects == (0,), str(error)
    assert "rank 0 hosts it" in str(error)
    with pytest.raises(byzccl.TransportError) as caught:
        byzccl.Node(count=5, timeout=1)
    assert caught.value.suspects == (0,), str(caught.value)


def join_with_a_store(rank: int, port: int) -> None:
    """Joins a group of three ranks over an explicit store, which rank 0 hosts."""
    store = dist.TCPStore("127.0.0.1", port, is_master=rank == 0, wait_for_workers=False)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=3)


def test_nobody_is_named_if_the_store_was_given_and_its_host_never_came():
    """The ranks learn the host's rank from the host itself, which never joined."""
    port = free_port()

    def body(rank):
        join_with_a_store(rank, port)
        error = meets_without_the_host(rank, signal.SIGSTOP)
        assert error.suspects == ()
        assert "no other rank is known to host it" in str(error)

    run(3, body, lost={0}, init=False)


@pytest.mark.parametrize("tcp", [True, False], ids=["tcp", "file"])
def test_who_hosts_the_store_of_a_group(tcp):
    """The host is global rank 0, given as a group rank; -1 for a file or torchrun's store."""

    def body(rank):
        groups = [dist.group.WORLD, dist.new_group([0, 2]), dist.new_group([1, 2])]
        hosts = [store_host_of(group) for group in groups if dist.get_rank(group) >= 0]
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TORCHELASTIC_USE_AGENT_STORE", "True")  # as torchrun does
            assert store_host_of(dist.group.WORLD) == -1
        return hosts

    hosts = run(3, body, tcp=tcp)
    assert hosts == ([[0, 0], [0, -1], [0, 0, -1]] if tcp else [[-1, -1], [-1, -1], [-1, -1, -1]])


@pytest.mark.parametrize("number", SIGNALS, ids=lambda s: s.name)
def test_the_host_of_a_store_that_was_given_is_named_once_all_have_come(number):
    port = free_port()

    def body(rank):
        join_with_a_store(rank, port)
        dist.barrier()
        if rank == 2:  # This rank announces itself but never connects.
            prefix = f"byzccl/{dist.group.WORLD.group_name}/0"
            c10d._get_process_group_store(dist.group.WORLD).set(f"{prefix}/come/2", "cpu")
            return
        if rank == 0:
            threading.Timer(1, os.kill, (os.getpid(), number)).start()
        error = fails_to_meet(4)
        assert error.suspects == (0,), str(error)
        assert f"the store at 127.0.0.1:{port_of_the_store()}" in str(error)
        assert "rank 0 hosts it" in str(error)

    run(3, body, lost={0}, init=False)


@pytest.mark.parametrize("tcp", [True, False], ids=["tcp", "file"])
@pytest.mark.parametrize("short", [0, 3])
def test_a_rank_without_descriptors_says_so_to_all(short, tcp):
    def body(rank):
        dist.barrier()
        with few_descriptors(5) if rank == short else contextlib.nullcontext():
            start = time.monotonic()
            error = fails_to_meet(30)
            assert time.monotonic() - start < 15
        assert error.suspects == (short,)
        assert "takes 14 file descriptors, and this process may open 5 more" in str(error)

    run(8, body, tcp=tcp)


@on_ranks(8, tcp=True)
def test_the_descriptors_that_are_asked_for_are_enough(rank):
    dist.barrier()
    with few_descriptors(14):
        reduces(rank, 8)


@on_ranks(3)
def test_a_rank_that_has_no_such_interface_is_named(rank):
    if rank == 1:
        os.environ["GLOO_SOCKET_IFNAME"] = "nowhere9"
    error = fails_to_meet(20)
    assert error.suspects == (1,) and "nowhere9" in str(error)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    reduces(rank, 3)


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_job_restarts_on_the_store_of_a_failed_setup(monkeypatch, port, is_killed):
    monkeypatch.setenv("TORCH_GLOO_LAZY_INIT", "1")  # Otherwise torch would read stale addresses.

    def join(rank):
        store = dist.TCPStore("127.0.0.1", port)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
        world = dist.group.WORLD
        return dist.PrefixStore(f"byzccl/{world.group_name}/0", world.get_group_store())

    def first_run(rank):
        store = join(rank)
        if rank == 0 and is_killed:
            store.compare_set("come/0", "", "cpu")
        elif rank == 0:
            error = fails_to_meet(0.5)
            assert error.suspects == (1,) and "restart" not in str(error)

    def restart(rank):
        store = join(rank)
        if rank == (0 if is_killed else 1):  # Rank 1 has no key that shows it the restart.
            store.wait(["come/1" if is_killed else "next"])
        reduces(rank, 2)

    for body in (first_run, restart, restart):
        run(2, body, init=False)


@on_ranks(3)
def test_bytes_on_the_store_are_data(rank):
    if rank == 2:
        prefix = f"byzccl/{dist.group.WORLD.group_name}/0"
        store = c10d._get_process_group_store(dist.group.WORLD)
        store.set(f"{prefix}/come/2", b"\xff\xfe\x00")
        dist.barrier()
        return
    error = fails_to_meet(20)
    assert error.suspects == (2,) and str(error).isprintable()
    dist.barrier()


@pytest.mark.parametrize("tcp", [True, False], ids=["tcp", "file"])
def test_no_key_is_left_on_the_store(tcp):
    def body(rank):
        store = c10d._get_process_group_store(dist.group.WORLD)
        dist.barrier()
        before = store.num_keys()
        dist.barrier()
        for _ in range(3):
            reduces(rank, 3)
        dist.barrier()
        after = store.num_keys()
        dist.barrier()
        return before, after

    for before, after in run(3, body, tcp=tcp):
        assert after == before


@pytest.mark.parametrize("tcp", [True, False], ids=["tcp", "file"])
def test_lazy_connections_blame_nobody_else(tcp):
    """Rank 0, which hosts any TCP store, dies before it has received a message."""

    def body(rank):
        communicator = byzccl.Communicator(timeout=timedelta(seconds=5))
        dist.barrier()
        if rank == 0:
            time.sleep(0.2)
            os._exit(1)
        await_loss(0)
        with pytest.raises(byzccl.TransportError) as caught:
            communicator.all_reduce(torch.ones(2), "median").wait()
        assert caught.value.suspects == (0,), str(caught.value)

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TORCH_GLOO_LAZY_INIT", "1")
        run(3, body, lost={0}, tcp=tcp)


@pytest.mark.parametrize("delay_ms", [0, 1])
@on_ranks(4, lost={0, 2}, tcp=True)
def test_the_host_of_the_store_stays_until_the_others_have_read_who_is_lost(rank, delay_ms):
    with inject(delay_ms=delay_ms):
        communicator = byzccl.Communicator(timeout=timedelta(seconds=2))
    communicator.all_reduce(torch.ones(2), "mean").wait()
    dist.barrier()
    if rank == 2:
        os._exit(1)
    if rank != 0:
        time.sleep(2)  # By now rank 0 has identified the failed rank and could exit.
    with pytest.raises(byzccl.TransportError) as caught:
        communicator.all_reduce(torch.ones(2), "mean").wait()
    assert caught.value.suspects == (2,), str(caught.value)
    if rank == 0:
        os._exit(0)  # This skips all exit handlers.


def test_a_signal_ends_the_wait_and_the_others_get_an_error():
    def body(rank):
        def raise_it(number, frame):
            raise KeyboardInterrupt

        if rank == 2:
            time.sleep(2)  # This rank joins after rank 1 has left the rendezvous.
            return fails_to_meet(30).suspects
        if rank == 0:
            error = fails_to_meet(30)
            assert "interrupted" in str(error)
            return error.suspects
        signal.signal(signal.SIGALRM, raise_it)
        signal.setitimer(signal.ITIMER_REAL, 0.5)
        start = time.monotonic()
        with pytest.raises(KeyboardInterrupt):
            byzccl.Communicator(timeout=timedelta(seconds=30))
        assert time.monotonic() - start < 10
        return (1,)

    assert run(3, body) == [(1,)] * 3


@on_ranks(4, tcp=True)
def test_robustify_refuses_probes_for_which_a_rank_has_no_descriptors(rank):
    ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    with (
        few_descriptors(13) if rank == 1 else contextlib.nullcontext(),
        pytest.raises(byzccl.TransportError, match="a probe of 4 ranks takes 10 file") as caught,
    ):
        byzccl.robustify(ddp, against="faults", probe_every=100)
    assert caught.value.suspects == (1,)
