# SPDX-License-Identifier: MIT
"""With survive=True, training continues as if the lost ranks had stopped participating."""

import functools
import gc
import os
import random
import re
import signal
import threading
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from lost_ranks import STEPS, expected, loss_of, model
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import die, on_ranks, run, same_on_all

TIMEOUT = timedelta(seconds=4)


def train(rank: int, lost: tuple[int, ...], at: int, end, **options) -> dict:
    net = model()
    ddp = DistributedDataParallel(net, broadcast_buffers=False, bucket_cap_mb=0.001)
    robust = byzccl.robustify(ddp, "krum(f=1)", timeout=TIMEOUT, survive=True, **options)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    for step in range(STEPS):
        loss = loss_of(ddp, rank, step)
        if rank in lost and step == at:
            end()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    report = robust.report()
    return {
        "parameters": [parameter.detach() for parameter in net.parameters()],
        "lost": robust.lost,
        "participating": report.participating,
        "n": report.n,
    }


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=lambda s: s.name)
@pytest.mark.parametrize("lost", [(3,), (2, 5)], ids=str)
def test_the_others_train_on_as_if_the_lost_had_never_been(number, lost):
    n, at = 5 + len(lost), 4

    def body(rank):
        return train(rank, lost, at, lambda: os.kill(os.getpid(), number))

    result = same_on_all(n, body, lost=lost, limit=60)
    assert (result["lost"], result["n"]) == (lost, n)
    assert result["participating"] == tuple(r for r in range(n) if r not in lost)
    torch.testing.assert_close(result["parameters"], expected(n, lost, at))


@pytest.mark.parametrize(
    ("number", "options"),
    [
        (signal.SIGKILL, {"integrity": "audited"}),
        (signal.SIGSTOP, {}),
    ],
)
def test_a_lost_rank_takes_its_voter_along(number, options):
    n, at = 12, 4

    def body(rank):
        def end():
            os.kill(os.getpid(), number)

        if rank != 2:
            return train(rank, (3,), at, end, ranks_per_voter=2, **options)
        with pytest.raises(RuntimeError, match="go on without this rank's voter: rank 3"):
            train(rank, (3,), at, end, ranks_per_voter=2, **options)
        return None

    results = run(n, body, lost={3}, limit=90)
    right = expected(n, (2, 3), at, ranks_per_voter=2)
    for result in results[:2] + results[4:]:
        assert (result["lost"], result["n"]) == ((2, 3), 6)
        assert result["participating"] == (0, 2, 3, 4, 5)
        torch.testing.assert_close(result["parameters"], right)


@on_ranks(10, lost={0, 1}, limit=60)
def test_voters_keep_their_numbers_after_a_loss_until_too_few_are_left(rank):
    ddp = DistributedDataParallel(torch.nn.Linear(9, 1, bias=False))
    robust = byzccl.robustify(
        ddp, "guarded_mean(f=1)", timeout=TIMEOUT, survive=True, ranks_per_voter=2
    )
    gradient = torch.full((9,), 1000.0 if rank == 9 else 1 + rank // 2 / 8)
    for step in range(5):
        ddp.zero_grad()
        loss = ddp(gradient).sum()
        if rank < 2 and step == 3:
            die()
        loss.backward()
    report = robust.report()
    torch.testing.assert_close(ddp.module.weight.grad, torch.full((1, 9), 1.25))
    assert (report.participating, report.flagged) == ((1, 2, 3, 4), (4,))
    assert (report.weights > 0).tolist() == [False, True, True, True, False]
    assert report.norms[:2].isnan().all()
    assert report.norms[9] == 3000
    assert 3 not in robust.state_dict()["budgets"][0][1]  # Voter 4 is the fourth that is left.
    robust.rule = "krum(f=1)"
    with pytest.raises(RuntimeError, match=r"n = 4.*ranks 0, 1 are lost"):
        ddp(gradient).sum().backward()
    assert isinstance(robust.error, byzccl.QuorumLostError)


@pytest.mark.parametrize(
    ("rule", "scores", "options"),
    [
        ("trimmed_mean(f=1)", 0, {}),
        ("krum(f=1)", 6, {"compress": "bf16", "momentum": 0.5}),
        pytest.param(
            "bucketing(s=2)+mda(f=1)",
            3,
            {"algorithm": "ring", "integrity": "checked"},
        ),
    ],
)
@on_ranks(6, lost={1}, limit=60)
def test_whenever_a_rank_dies_the_others_stay_replicas(rank, rule, scores, options):
    net = torch.nn.Sequential(model(), torch.nn.BatchNorm1d(3))
    ddp = DistributedDataParallel(net, bucket_cap_mb=0.001)
    robust = byzccl.ddp.robustify(
        ddp, rule, timeout=TIMEOUT, survive=True, robust_buffers=True, **options
    )
    optimizer = torch.optim.Adam(net.parameters())
    starts = []
    for step in range(14):
        starts.append(time.monotonic())
        if rank == 1 and step == 3:  # DDP itself needs all ranks in the first two steps.
            moment = random.uniform(0, 3 * (starts[3] - starts[2]))
            threading.Timer(moment, os.kill, (os.getpid(), signal.SIGKILL)).start()
        if rank == 1 and step == 10:  # The timer is late if the measured step was slow.
            signal.pause()
        loss_of(ddp, rank, step).backward()
        optimizer.step()
        optimizer.zero_grad()
    assert robust.check_replicas(optimizer, heal=False) == ()
    report = robust.report()
    assert report.participating == (0, 2, 3, 4, 5)
    assert len(report.scores) == scores
    assert robust.lost == (1,)


def test_whichever_message_a_rank_dies_at_in_the_last_steps():
    """Some ranks may get the result and exit, while others see only the failure."""
    n = 6

    def body(rank, before_message):
        with byzccl.attack.inject(before_message=before_message if rank == 1 else None):
            return train(rank, (), 0, lambda: None)["parameters"]

    def count(rank):
        numbers = []
        body(rank, numbers.append)
        return len(numbers)

    messages = run(n, count, fresh=True)[1]
    right = [expected(n, (1,), step) for step in (STEPS - 2, STEPS - 1, STEPS)]
    for last in range(messages - messages // STEPS, messages, 4):

        def strike(number, last=last):
            if number == last:
                die()

        results = run(n, functools.partial(body, before_message=strike), lost={1}, limit=60)
        flat = [torch.cat([x.flatten() for x in results[rank]]) for rank in (0, 2, 3, 4, 5)]
        assert all(torch.equal(x, flat[0]) for x in flat), last
        assert any(
            torch.allclose(flat[0], torch.cat([x.flatten() for x in one]), atol=1e-5)
            for one in right
        ), last


@on_ranks(6, lost={1, 4})
def test_a_warning_when_more_are_lost_than_the_rule_tolerates(rank, caplog):
    lost = []
    for call in range(5):
        if (rank, call) in ((1, 1), (4, 3)):
            die()
        byzccl.all_reduce(torch.ones(10), "mda(f=1)", timeout=TIMEOUT, survive=True)
        lost.append("ranks 1, 4 are lost, more than mda(f=1)" in caplog.text)
    assert lost == [False, False, False, True, True] and caplog.text.count("at a time") == 1


@on_ranks(7, lost={1})
def test_ranks_keep_their_numbers(rank):
    ddp = DistributedDataParallel(model(), broadcast_buffers=False)
    robust = byzccl.robustify(ddp, "mda(f=2)", timeout=TIMEOUT, survive=True)
    for step in range(5):
        if step == 3 and rank == 1:
            die()
        if step == 4:
            robust._hook.ignore([1, 4])
        loss_of(ddp, 1000 if rank == 5 else rank, step).mul(1e6 if rank == 5 else 1).backward()
    report = robust.report()
    assert report.participating == (0, 2, 3, 5, 6)
    assert (report.weights > 0).tolist() == [True, False, True, True, False, False, True]


def test_a_model_that_has_ended_leaves_nothing_on_the_store(port):
    def body(rank):
        store = dist.TCPStore("127.0.0.1", port, is_master=False)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=3)
        kept = []
        for _ in range(3):
            ddp = DistributedDataParallel(model())
            # The results of a last check stay, because another rank may still read them.
            byzccl.robustify(ddp, "mda(f=1)", survive=True, verify_every=0, on_fault="warn")
            loss_of(ddp, rank, 0).backward()
            del ddp
            gc.collect()
            dist.barrier()
            kept.append(store.num_keys())
            dist.barrier()
        return kept

    for kept in run(3, body, init=False):
        assert kept == kept[:1] * 3


@on_ranks(5, lost={1})
def test_too_few_for_the_rule_may_go_on_with_another(rank):
    ddp = DistributedDataParallel(model(), broadcast_buffers=False)
    robust = byzccl.robustify(ddp, "krum(f=1)", timeout=TIMEOUT, survive=True)
    for step in range(4):
        if step == 3 and rank == 1:
            die()
        if step == 3:
            for _ in range(2):  # The error repeats until the rule is changed.
                with pytest.raises(RuntimeError, match="QuorumLostError: krum needs"):
                    loss_of(ddp, rank, step).backward()
                assert type(robust.error) is byzccl.QuorumLostError
                assert robust.error.suspects == (1,)
                says = r"krum needs n >= 2 f \+ 3, got n = 4, f = 1: rank 1 is lost"
                assert re.fullmatch(says, str(robust.error))
            with pytest.raises(byzccl.InvalidArgument, match="needs a rule with f"):
                robust.rule = "median"
            robust.rule = "mda(f=1)"
        loss_of(ddp, rank, step).backward()
    assert robust.report().participating == (0, 2, 3, 4)


@on_ranks(5, lost={1})
def test_measuring_follows_the_rule_that_is_chosen_after_a_loss(rank):
    ddp = DistributedDataParallel(model(), broadcast_buffers=False)
    robust = byzccl.robustify(ddp, "trimmed_mean(f=2)", timeout=TIMEOUT, survive=True)
    byzccl.watch(robust, measure_every=1)
    for step in range(3):
        loss_of(ddp, rank, step).backward()
    if rank == 1:
        die()
    with pytest.raises(RuntimeError, match="QuorumLostError"):
        loss_of(ddp, rank, 3).backward()
    robust.rule = "trimmed_mean(f=1)"
    loss_of(ddp, rank, 3).backward()
    assert robust.report().reach.isfinite().tolist() == [True, False, True, True, True]


@on_ranks(5, lost={1})
def test_too_few_for_an_all_reduce_may_go_on_with_another_rule(rank):
    def reduce(rule):
        byzccl.all_reduce(torch.ones(10), rule, timeout=TIMEOUT, survive=True)

    reduce("mda(f=2)")
    if rank == 1:
        die()
    for _ in range(2):
        with pytest.raises(byzccl.QuorumLostError, match="got n = 4, f = 2: rank 1 is lost"):
            reduce("mda(f=2)")
    reduce("mda(f=1)")


@on_ranks(4, lost={2, 3})
def test_half_of_the_ranks_do_not_go_on(rank):
    net = DistributedDataParallel(model(), broadcast_buffers=False)
    robust = byzccl.robustify(net, "mda(f=1)", timeout=TIMEOUT, survive=True)
    for step in range(3):
        loss_of(net, rank, step).backward()
    if rank in (2, 3):
        die()
    for _ in range(2):
        with pytest.raises(RuntimeError, match="more than half of 4 ranks must be left, got 2"):
            loss_of(net, rank, 3).backward()
        assert type(robust.error) is byzccl.QuorumLostError
        assert robust.error.suspects == (2, 3)


@pytest.mark.quick
@on_ranks(6, lost={1, 4}, limit=60)
def test_all_reduce_goes_on_without_lost_ranks(rank):
    def vector(rank, call):
        generator = torch.Generator().manual_seed(10 * call + rank)
        return torch.randn(40, 30, generator=generator).T  # not contiguous

    def reduce(x, rule="mda(f=1)", **options):
        byzccl.all_reduce(x, rule, timeout=TIMEOUT, survive=True, **options)
        return x

    last_calls = {1: 1, 4: 3}
    for call in range(6):
        left = [other for other in range(6) if call <= last_calls.get(other, call)]
        if rank not in left:
            die()
        right = byzccl.aggregate(torch.stack([vector(other, call) for other in left]), "mda(f=1)")
        torch.testing.assert_close(reduce(vector(rank, call)), right)
    x = reduce(torch.full((3,), float(rank)), weights=rank + 1.0, weight_cap=100.0)
    with pytest.raises(byzccl.InvalidArgument, match="a rule with f"):
        reduce(x, "median")
    with pytest.raises(byzccl.InvalidArgument, match="without async_op"):
        reduce(x, async_op=True)
    with pytest.raises(byzccl.InvalidArgument, match="without previous"):
        reduce(x, previous=x.clone())
    return x


@pytest.mark.parametrize(
    ("options", "rule", "why"),
    [
        ({"find_unused_parameters": True}, "mda(f=1)", "find_unused_parameters=False"),
        ({}, "mda(f=1)", "robust_buffers=True, or a DDP with broadcast_buffers=False"),
        ({}, "median", "a rule with f, such as trimmed_mean.*, and not median"),
    ],
    ids=str,
)
@on_ranks(3)
def test_what_cannot_go_on_without_a_rank_is_refused(options, rule, why):
    net = torch.nn.Sequential(model(), torch.nn.BatchNorm1d(3))
    with pytest.raises(byzccl.InvalidArgument, match=why):
        byzccl.robustify(DistributedDataParallel(net, **options), rule, survive=True)
