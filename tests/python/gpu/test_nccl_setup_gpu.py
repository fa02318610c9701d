# SPDX-License-Identifier: MIT
"""Ranks that die or fail while NCCL connects. No test may wait for its timeout."""

import ctypes
import os

import pytest
import torch
import torch.distributed as dist

import byzccl
from gpu import NEEDS_EMULATOR, on_gpus
from ranks import die

pytestmark = NEEDS_EMULATOR

HOUR = 3600
EMULATOR = ctypes.CDLL(None)
KILL, SUCCESS, CUDA_ERROR, SYSTEM_ERROR, INTERNAL_ERROR = -1, 0, 1, 2, 3

# Each setting has the number of its initializations, splits and launches.
SETTINGS = {
    "fused": ({"algorithm": "sharded"}, 2),
    "pairs": ({"algorithm": "sharded", "fused": "never", "planned": False}, 3),
    "splits": ({"algorithm": "sketched", "ranks_per_voter": 2}, 7),
}


def connect(setting, timeout=HOUR):
    return byzccl.Communicator(timeout=timeout, device="cuda", **SETTINGS[setting][0])


def break_call(call, result, seconds=0.0):
    """Breaks the call of NCCL with this number, counted from 1 and from now."""
    EMULATOR.torch_on_cpu_break_call(call, result, round(1000 * seconds))


def error_of(setting, timeout=HOUR):
    """Also checks that the failure leaves none of NCCL's communicators, which hold its memory."""
    with pytest.raises(byzccl.Error) as caught:
        connect(setting, timeout)
    EMULATOR.torch_on_cpu_communicators.restype = ctypes.c_char_p
    assert EMULATOR.torch_on_cpu_communicators() == b""
    return caught.value


@pytest.mark.parametrize("setting", SETTINGS)
def test_the_settings_have_as_many_calls_as_the_tests_break(setting):
    def body(rank):
        connect(setting).close()
        return EMULATOR.torch_on_cpu_calls()

    assert on_gpus(4, body) == [SETTINGS[setting][1]] * 4


@pytest.mark.parametrize(
    ("setting", "call"),
    [(name, call + 1) for name, (_, calls) in SETTINGS.items() for call in range(calls)],
)
def test_all_ranks_name_a_rank_that_dies_in_any_call(setting, call):
    dead = (call - 1) % 4

    def body(rank):
        if rank == dead:
            break_call(call, KILL)
        error = error_of(setting)
        assert list(error.suspects) == [dead] and not error.contested, error

    on_gpus(4, body, lost={dead})


@pytest.mark.parametrize("result", [CUDA_ERROR, SYSTEM_ERROR, INTERNAL_ERROR])
@pytest.mark.parametrize("call", [1, 2])
def test_the_error_of_a_dead_ranks_neighbour_is_not_held_against_it(call, result):
    def body(rank):
        if rank == 2:
            break_call(call, KILL)
        if rank == 3:
            break_call(call, result, seconds=0.5)
        assert list(error_of("pairs").suspects) == [2]

    on_gpus(4, body, lost={2})


def test_a_rank_that_is_busy_while_two_others_die_is_not_blamed():
    def body(rank):
        if rank in (1, 2):
            break_call(2, KILL)
        if rank == 3:
            break_call(2, SUCCESS, seconds=10)  # The others decide within 6 s.
        assert list(error_of("pairs").suspects) == [1, 2]

    on_gpus(5, body, lost={1, 2})


def test_a_rank_that_hangs_in_nccl_is_blamed_at_the_timeout():
    def body(rank):
        if rank == 1:
            break_call(2, SUCCESS, seconds=HOUR)
        assert list(error_of("pairs", timeout=6).suspects) == [1]

    on_gpus(3, body, lost={1})


def test_an_internal_error_among_live_ranks_is_quoted_and_blames_nobody():
    def body(rank):
        if rank == 1:
            break_call(2, INTERNAL_ERROR)
        error = error_of("pairs")
        assert not error.suspects and "on rank 1, ncclGroupEnd failed" in str(error)

    on_gpus(3, body)


@pytest.mark.parametrize("call", [3, 5])
def test_a_failed_split_is_aborted_and_a_second_attempt_works(call):
    def body(rank):
        if rank == 2:
            break_call(call, CUDA_ERROR)
        error = error_of("splits")
        assert "ncclCommSplit failed" in str(error) or "a message of NCCL failed" in str(error)
        assert rank == 2 or list(error.suspects) == [2]
        x = torch.full((8,), float(rank)).cuda()
        connect("splits").all_reduce(x, "mean").report()
        assert x.eq(1.5).all()

    on_gpus(4, body)


@pytest.mark.parametrize(("fused", "call"), [("1", 1), ("1", 2), ("0", 2), ("0", 3)])
def test_the_others_go_on_if_a_second_rank_dies_while_they_reconnect(fused, call):
    n, first, second = 5, 1, 3

    def body(rank):
        os.environ["BYZCCL_FUSED"] = fused
        x = torch.ones(8).cuda()
        byzccl.all_reduce(x, "trimmed_mean(f=1)", timeout=HOUR, survive=True)
        dist.barrier()
        if rank == first:
            die()
        if rank == second:
            break_call(call, KILL)
        if rank == second + 1:
            break_call(call, INTERNAL_ERROR, seconds=0.5)
        x.fill_(rank)
        byzccl.all_reduce(x, "trimmed_mean(f=1)", timeout=HOUR, survive=True)
        assert x.eq(2).all()

    on_gpus(n, body, lost={first, second})
