# SPDX-License-Identifier: MIT
"""With survive=True, ranks evict a malicious rank, repeat the step and continue training."""

from contextlib import nullcontext
from datetime import timedelta
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl.attack import inject
from ranks import run

pytestmark = pytest.mark.fresh_ranks  # An evicted rank must exit.

TIMEOUT = timedelta(seconds=8)
N, BAD = 6, 2
STEPS, FIRST_LIE = 6, 3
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


def expected(rule, n=N, lost=(BAD,), first=FIRST_LIE, make=model):
    """Returns the final weight when the ranks `lost` are excluded from step `first` on."""
    net = make()
    (weight,) = net.parameters()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    for step in range(STEPS):
        gradients = []
        for rank in range(n):
            if rank in lost and step >= first:
                continue
            net.zero_grad()
            loss_of(net, rank, step).backward()
            gradients.append(weight.grad.flatten())
        weight.grad = byzccl.aggregate(torch.stack(gradients), rule).view_as(weight)
        optimizer.step()
    return weight.detach()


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


class Deceived:
    """One rank of a job against attackers, in which rank BAD alters messages from step `first`."""

    def __init__(self, rank, deceit, first, net):
        self.rank, self.step, self.net = rank, 0, net
        self.optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
        self.faults = inject(
            deceit=deceit if rank == BAD else "none", deceit_if=lambda: self.step >= first
        )

    def take_step(self, ddp, optimizer, step):
        self.step = step
        optimizer.zero_grad()
        loss_of(ddp, self.rank, step).backward()
        optimizer.step()

    def weight(self):
        return next(self.net.parameters()).detach()


def check_weights(weights, lost, first, make=model):
    n = len(weights)
    left = [weight for rank, weight in enumerate(weights) if rank not in lost]
    assert all(torch.equal(weight, left[0]) for weight in left)
    torch.testing.assert_close(left[0], expected("mean", n, lost, first, make))


def with_buffers():
    return torch.nn.Sequential(model(), torch.nn.BatchNorm1d(N, eps=1, affine=False))


def with_one_owner():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.AvgPool1d(16), torch.nn.Linear(SHARD // 16, 1, bias=False))


@pytest.mark.parametrize(
    ("n", "algorithm", "deceit", "first", "make", "lost"),
    [
        (4, "sharded", "tamper", 0, model, (BAD,)),
        (4, "sharded", "equivocate", FIRST_LIE, with_buffers, (BAD,)),
        (4, "ring", "tamper", FIRST_LIE, model, ()),
        (4, "ring", "equivocate", 0, model, (BAD,)),
        (8, "sharded", "tamper", FIRST_LIE, model, (BAD,)),
        (6, "sharded", "equivocate", 0, with_one_owner, (BAD, 5)),
    ],
)
def test_the_others_finish_beside_a_rank_that_alters_messages(
    n, algorithm, deceit, first, make, lost
):
    def body(rank):
        job = Deceived(rank, deceit, first, make())
        ddp = DistributedDataParallel(job.net)
        with job.faults:
            robust = byzccl.robustify(
                ddp,
                against="attackers",
                algorithm=algorithm,
                survive=True,
                timeout=TIMEOUT,
            )
        evicted = pytest.raises(RuntimeError, match="the others go on without this rank")
        with evicted if rank in lost else nullcontext():
            for step in range(STEPS):
                job.take_step(ddp, job.optimizer, step)
            assert robust.lost == lost
        assert job.step == (first if rank in lost else STEPS - 1)
        return job.weight()

    check_weights(run(n, body, limit=90), lost, first, make)


@pytest.mark.parametrize(("deceit", "first"), [("tamper", FIRST_LIE), ("equivocate", 0)])
def test_a_process_that_is_blamed_in_every_group_leaves_the_job(deceit, first, port):
    def body(rank):
        job = Deceived(rank, deceit, first, model())
        store = dist.TCPStore("127.0.0.1", port)
        rendezvous = byzccl.Rendezvous(store, rank, 4, TIMEOUT)

        def take_step(ddp, optimizer, step):
            job.take_step(ddp, optimizer, step)
            # The job must not end before the process has used its second chance.
            has_left = torch.zeros(1)
            while BAD not in rendezvous.ranks and not has_left and not rendezvous._returned():
                dist.all_reduce(has_left.fill_(store.check(["left"])))

        blamed = pytest.raises(byzccl.TransportError, match=f"contradict rank {BAD}")
        with job.faults, blamed if rank == BAD else nullcontext():
            rendezvous.train(job.net, job.optimizer, take_step, STEPS, against="attackers")
            assert rendezvous.ranks == (0, 1, 3)
        store.set("left", "")
        return job.weight()

    check_weights(run(4, body, init=False, limit=120), (BAD,), first)
