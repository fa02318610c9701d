# SPDX-License-Identifier: MIT
"""Ranks of one host send their long messages through shared memory, with the same results."""

import contextlib
import ctypes
import mmap
import os
import resource
import signal
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import byzccl
from benchmarks.cases.wire_bytes import received
from ranks import on_ranks, run

pytestmark = pytest.mark.fresh_ranks  # The tests inspect sockets and mappings.

N, RULE = 4, "mean"
VOTER_OF_TWO = {"algorithm": "ring", "ranks_per_voter": 2, "integrity": "checked"}
"""Its ranks send each other half of the vector at once, and later half of the result."""


def reduce_three_times(rank, columns, **options):
    """Returns the results, and the bytes that TCP has carried in the last call for each column."""
    communicator, results = byzccl.Communicator(**options), []
    for seed in range(3):
        x = torch.randn(columns, generator=torch.Generator().manual_seed(N * seed + rank))
        dist.barrier()
        before = received()
        dist.barrier()
        communicator.all_reduce(x, RULE).wait()
        results.append(x)
    carried = received() - before
    dist.barrier()  # A connection that a peer has closed no longer counts.
    return torch.stack(results), carried / columns


def bytes_saved(rank, columns, options):
    """Returns the bytes that shared memory takes from TCP for each column. The bits must stay."""
    results, with_it = reduce_three_times(rank, columns, **options)
    with mock.patch.dict(os.environ, BYZCCL_SHM="0"):
        expected, without_it = reduce_three_times(rank, columns, **options)
    assert torch.equal(results, expected)
    return without_it - with_it


def segments():
    """Returns the paths of this process's own segments."""
    found = []
    for path in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            if os.readlink(path).startswith("/memfd:byzccl-"):
                found.append(path)
    return found


@pytest.mark.parametrize(
    ("columns", "options", "shared_bytes"),
    [
        (1 << 20, {"algorithm": "sketched"}, 6),  # Each message is one whole piece.
        (1_500_001, {"algorithm": "sketched", "integrity": "checked"}, 6),
        (1_500_001, {"ranks_per_voter": 2, "integrity": "checked"}, 4),
        (1_500_001, {"algorithm": "sharded"}, 0),
        (5 << 20, VOTER_OF_TWO | {"chunk_bytes": 16 << 20}, 0),  # No message fits in a segment.
    ],
)
def test_shared_memory_takes_bytes_from_tcp_and_keeps_the_bits(columns, options, shared_bytes):
    saved = run(N, lambda rank: bytes_saved(rank, columns, options))
    assert saved == pytest.approx([shared_bytes] * N, abs=0.1)


def test_messages_that_find_the_segment_full_use_tcp():
    """Two of a half's three messages fit, and the third does only if the peer has read one."""
    for saved in run(N, lambda rank: bytes_saved(rank, 5 << 20, VOTER_OF_TWO)):
        assert 3.1 < saved < 4.1


def test_a_rank_without_shared_memory_gets_and_sends_its_messages_over_tcp():
    def body(rank):
        with mock.patch.dict(os.environ, BYZCCL_SHM=str(int(rank != 1))):
            results, carried = reduce_three_times(rank, 1 << 20, algorithm="sketched")
        return float(results.double().sum()), round(carried)

    sums, carried = zip(*run(N, body), strict=True)
    assert len(set(sums)) == 1
    assert carried == (0, 6, 6, 0)


def test_a_limit_on_the_size_of_files_only_turns_shared_memory_off():
    def body(rank):
        signal.signal(signal.SIGXFSZ, signal.SIG_DFL)  # as in a C++ program
        resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20))
        return round(reduce_three_times(rank, 1 << 20, algorithm="sketched")[1])

    assert run(N, body) == [6] * N


def test_a_rank_in_another_network_namespace_counts_as_another_host():
    """Its connections stay in the first namespace, but its thread of the communicator does not."""

    def body(rank):
        create = byzccl._collectives.communicator._C.Communicator

        def create_elsewhere(*arguments):
            new_network_namespace = 0x40000000
            if rank == 1 and ctypes.CDLL(None).unshare(new_network_namespace) != 0:
                denied.append(rank)
            return create(*arguments)

        denied = []
        with mock.patch.object(
            byzccl._collectives.communicator._C, "Communicator", create_elsewhere
        ):
            carried = reduce_three_times(rank, 1 << 20, algorithm="sketched")[1]
        return None if denied else round(carried)

    carried = run(N, body)
    if None in carried:
        pytest.skip("this process may not create a network namespace")
    assert carried == [0, 6, 6, 0]


@on_ranks(N)
def test_nobody_else_can_alter_a_segment_and_it_ends_with_its_communicator():
    communicator = byzccl.Communicator(algorithm="sketched")
    for _ in range(2):
        communicator.all_reduce(torch.ones(1 << 20), RULE).wait()
    (path,) = segments()
    with open(path, "r+b", buffering=0) as file:
        for alter in (
            lambda: file.write(b"x"),
            file.truncate,
            lambda: mmap.mmap(file.fileno(), 1),
        ):
            with pytest.raises(PermissionError):
                alter()
    assert Path("/proc/self/maps").read_text().count("/memfd:byzccl-") == N
    if (child := os.fork()) == 0:
        os._exit(Path("/proc/self/maps").read_text().count("/memfd:byzccl-"))
    assert os.waitpid(child, 0)[1] == 0
    communicator.close()
    assert not segments()
    assert "/memfd:byzccl-" not in Path("/proc/self/maps").read_text()


@on_ranks(N, lost=[2])
def test_a_rank_that_dies_with_messages_in_its_segment_is_blamed(rank):
    communicator, x = byzccl.Communicator(algorithm="sketched"), torch.ones(4 << 20)
    for _ in range(2):
        communicator.all_reduce(x, RULE).wait()
    sent = communicator.bytes_sent
    communicator.all_reduce(x, RULE)
    while rank == 2:
        if communicator.bytes_sent > sent + (2 << 20):
            os.kill(os.getpid(), signal.SIGKILL)
    later = communicator.all_reduce(torch.ones(1), RULE)  # The first call may still complete.
    with pytest.raises(byzccl.TransportError) as error:
        later.wait()
    assert list(error.value.suspects) == [2]


@on_ranks(2)
def test_another_value_of_the_variable_is_refused():
    refused = pytest.raises(ValueError, match='BYZCCL_SHM must be 0 or 1, got "off"')
    with mock.patch.dict(os.environ, BYZCCL_SHM="off"), refused:
        byzccl.Communicator(algorithm="sketched")
