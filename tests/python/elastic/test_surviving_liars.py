# SPDX-License-Identifier: MIT
"""With survive=True, ranks evict a malicious rank, repeat the step and continue training."""

from datetime import timedelta
from typing import Any

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl.attack import inject
from ranks import run

TIMEOUT = timedelta(seconds=8)
N, BAD = 6, 2
STEPS, FIRST_LIE = 6, 3  # DDP itself needs all ranks before FIRST_LIE.
SHARD = 1024  # columns


class WrongOwner:
    """A malicious owner that doubles its reduced shard before sending it to the other ranks."""

    def __init__(self) -> None:
        self.step = 0
        self.shard: torch.Tensor | None = None

    def tamper(self, gradient: torch.Tensor) -> None:
        self.shard = gradient[BAD * SHARD : (BAD + 1) * SHARD]
        self.own = self.shard.clone()
        self.step += 1

    def before_message(self, _: int) -> None:
        if self.step <= FIRST_LIE or self.shard is None or self.shard.equal(self.own):
            return
        self.shard.mul_(2)
        self.shard = None


def model() -> torch.nn.Module:
    torch.manual_seed(0)
    return torch.nn.Linear(SHARD, N, bias=False)


def loss_of(net: torch.nn.Module, rank: int, step: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(100 * step + rank)
    return net(torch.randn(16, SHARD, generator=generator)).square().mean()


def train(rank: int, rule: str) -> dict[str, Any]:
    liar = WrongOwner()
    lies = {"tamper": liar.tamper, "before_message": liar.before_message} if rank == BAD else {}
    net = model()
    ddp = DistributedDataParallel(net)
    with inject(**lies):
        robust = byzccl.robustify(ddp, rule, timeout=TIMEOUT, integrity="audited", survive=True)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    for step in range(STEPS):
        try:
            loss_of(ddp, rank, step).backward()
        except RuntimeError as error:
            return {"step": step, "says": str(error), "suspects": robust.error.suspects}
        optimizer.step()
        optimizer.zero_grad()
    return {"weight": net.weight.detach(), "lost": robust.lost}


def expected(rule: str) -> torch.Tensor:
    """Returns the final weight when the malicious rank is excluded from step FIRST_LIE on."""
    net = model()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    for step in range(STEPS):
        gradients = []
        for rank in range(N):
            if rank == BAD and step >= FIRST_LIE:
                continue
            net.zero_grad()
            loss_of(net, rank, step).backward()
            gradients.append(net.weight.grad.flatten())
        net.weight.grad = byzccl.aggregate(torch.stack(gradients), rule).view_as(net.weight)
        optimizer.step()
    return net.weight.detach()


@pytest.mark.parametrize("rule", ["mda(f=1)", "krum(f=1)"])
def test_an_owner_that_alters_its_shard_is_left_behind(rule):
    results = run(N, lambda rank: train(rank, rule), limit=60)
    liar = results.pop(BAD)
    assert (liar["step"], liar["suspects"]) == (FIRST_LIE, (BAD,)), liar
    assert "the others go on without this rank: rank 2 broke the protocol" in liar["says"]
    right = expected(rule)
    for result in results:
        assert result["lost"] == (BAD,), results
        assert torch.equal(result["weight"], results[0]["weight"])
        torch.testing.assert_close(result["weight"], right)


def test_a_rank_that_alters_its_messages_takes_one_honest_rank_along():
    """The other ranks cannot determine which end of the link is at fault."""

    def vector(rank: int, call: int) -> torch.Tensor:
        return torch.randn(N * SHARD, generator=torch.Generator().manual_seed(10 * call + rank))

    def body(rank: int) -> Any:
        results = []
        with inject(deceit="tamper" if rank == BAD else "none"):
            for call in range(3):
                x = vector(rank, call)
                try:
                    byzccl.all_reduce(
                        x, "mda(f=1)", timeout=TIMEOUT, integrity="checked", survive=True
                    )
                except byzccl.TransportError as error:
                    return error.suspects, str(error)
                results.append(x)
        return results

    ends = run(N, body, limit=60)
    suspects, says = ends[BAD]
    assert BAD in suspects and len(suspects) == 2, ends
    assert says.startswith(f"the others go on without this rank: the link from rank {BAD} to rank ")
    left = [rank for rank in range(N) if rank not in suspects]
    assert all(ends[rank] == ends[BAD] for rank in suspects)
    for call in range(3):
        right = byzccl.aggregate(torch.stack([vector(rank, call) for rank in left]), "mda(f=1)")
        assert all(torch.equal(ends[rank][call], right) for rank in left)
