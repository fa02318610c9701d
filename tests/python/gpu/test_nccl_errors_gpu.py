# SPDX-License-Identifier: MIT
"""What the ranks say and do when NCCL reports an error. No test may wait for its timeout."""

import ctypes
import logging
from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.distributed as dist
from lost_ranks import loss_of, model
from torch.nn.parallel import DistributedDataParallel

import byzccl
from gpu import NEEDS_EMULATOR, held_stream, on_gpus
from ranks import die, listen

pytestmark = NEEDS_EMULATOR

N, STEPS, HOUR = 3, 5, 3600
EMULATOR = ctypes.CDLL(None)


def train(before_step: Callable[[int], object], **options: Any) -> list[float]:
    EMULATOR.torch_on_cpu_report_lost_peers()
    ddp = DistributedDataParallel(model("cuda"), broadcast_buffers=False)
    robust = byzccl.robustify(ddp, timeout=HOUR, **options)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    for step in range(STEPS):
        optimizer.zero_grad()
        before_step(step)
        loss_of(ddp, dist.get_rank(), step).backward()
        robust.report()
        if robust.error is not None:
            raise robust.error
        optimizer.step()
    assert robust.lost == ()
    return torch.nn.utils.parameters_to_vector(ddp.parameters()).tolist()


def cutting(*steps: int) -> Callable[[int], object]:
    """Breaks the connection between ranks 1 and 2 before each of these steps."""

    def cut(step: int) -> None:
        dist.barrier()
        if step in steps and dist.get_rank() == 1:
            EMULATOR.torch_on_cpu_cut_connection(2)

    return cut


@pytest.mark.parametrize("against", ["faults", "attackers"])
def test_all_ranks_name_both_ends_of_a_broken_connection(against: str) -> None:
    def body(rank: int) -> None:
        with pytest.raises(RuntimeError, match="a connection between live ranks broke") as caught:
            train(cutting(3), against=against)
        assert "peer-1" in str(caught.value) and "peer-2" in str(caught.value)

    on_gpus(N, body)


@pytest.mark.parametrize("algorithm", ["sketched", "ring"])
def test_ranks_that_wait_for_a_header_notice_a_broken_connection(algorithm: str) -> None:
    """Both ends have begun the next call, for which rank 0 is late because its device waits."""

    def body(rank: int) -> None:
        EMULATOR.torch_on_cpu_report_lost_peers()
        communicator = byzccl.Communicator(None, algorithm, HOUR, device="cuda", fused="never")
        x, y = torch.ones(2, 8).cuda()
        communicator.all_reduce(x, "mean").report()
        cutting(0)(0)
        with held_stream():
            first = communicator.all_reduce(x, "mean")
            if rank != 0:
                communicator.all_reduce(y, "mean")
            first.wait()  # Its messages are enqueued.
        with pytest.raises(byzccl.TransportError, match=r"live ranks broke: .*peer-[12]") as caught:
            first.report()
        assert not caught.value.suspects

    on_gpus(N, body)


def test_a_crash_is_no_timeout_to_a_rank_that_learns_of_it_from_another() -> None:
    def body(rank: int) -> None:
        if rank == 0:
            EMULATOR.torch_on_cpu_report_lost_peers()
        communicator = byzccl.Communicator(None, "sketched", HOUR, device="cuda", planned=True)
        x = torch.ones(8).cuda()
        communicator.all_reduce(x, "mean").report()
        dist.barrier()
        if rank == 2:
            die()
        with pytest.raises(byzccl.TransportError, match=r"rank 2 .* on rank 0, .*peer-2") as caught:
            communicator.all_reduce(x, "mean").report()
        assert list(caught.value.suspects) == [2] and str(HOUR) not in str(caught.value)

    on_gpus(N, body, lost={2})


@pytest.mark.parametrize("algorithm", ["sketched", "sharded"])
def test_a_failure_in_the_warm_up_reaches_all_ranks(algorithm: str) -> None:
    def body(rank: int) -> None:
        if rank == 2:
            EMULATOR.torch_on_cpu_exhaust_memory()
        with pytest.raises(byzccl.Error, match="rank 2 gave up.*" * (rank != 2) + "out of memory"):
            byzccl.Communicator(None, algorithm, HOUR, device="cuda", fused="never")

    on_gpus(N, body)


@pytest.mark.parametrize("against", ["faults", "attackers"])
def test_live_ranks_reconnect_and_lose_no_step(against: str) -> None:
    options = {"against": against, "survive": True, "rule": "clipped_mean(f=1)"}

    def body(rank: int) -> None:
        expected = train(cutting(), **options)
        said = listen()
        assert train(cutting(2, 3), **options) == expected
        assert ["peer-1" in line for line in said if "[reconnected]" in line] == [True, True]

    on_gpus(N, body)


def test_all_ranks_stop_if_the_new_connection_breaks_in_the_same_step() -> None:
    def cut_again(record: logging.LogRecord) -> bool:
        if "[reconnected]" in record.getMessage():
            EMULATOR.torch_on_cpu_cut_connection(2)
        return True

    def body(rank: int) -> None:
        if rank == 1:
            logging.getLogger("byzccl").addFilter(cut_again)
        with pytest.raises(RuntimeError, match="already reconnected once in this step"):
            train(cutting(2), rule="clipped_mean(f=1)", against="faults", survive=True)

    on_gpus(N, body)
