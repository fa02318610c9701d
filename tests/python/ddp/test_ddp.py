# SPDX-License-Identifier: MIT
"""byzccl.ddp.robustify among real processes, against plain DDP and against byzccl.aggregate."""

import time

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl.attack import inject
from ranks import await_events, mark, on_ranks, run
from replicas import SMALL_BUCKETS, Net, batch, gradients, model, once, seeded_net, train
from shards import unreduced


def flip(gradient: torch.Tensor) -> None:
    gradient.mul_(-100)


@pytest.mark.quick
@on_ranks(5)
def test_selection_is_made_over_the_whole_gradient(rank):
    n = dist.get_world_size()
    local = unreduced(n, seeded_net, once)
    ddp = model()
    robust = byzccl.ddp.robustify(ddp, "krum(f=1)")
    assert robust.report() is None
    train(ddp, rank, 1)
    report = robust.report()
    winner = report.weights.argmax().item()
    assert report.weights.tolist() == [float(r == winner) for r in range(n)]
    assert byzccl.explain(local, "krum(f=1)").weights.argmax() == winner
    torch.testing.assert_close(gradients(ddp), local[winner].double(), rtol=0, atol=0)
    assert report.d == local.size(1)


@on_ranks(5)
def test_tamper_and_the_counts_of_exclusion(rank):
    ddp = model()
    with inject(tamper=flip if rank == 2 else None):
        robust = byzccl.ddp.robustify(ddp, "guarded_mean(f=1)")
    train(ddp, rank, 4)
    assert robust.excluded == (0, 0, 4, 0, 0)
    assert robust.report().flagged == (2,)
    state = robust.state_dict()
    assert state["steps"] == 4 and state["excluded"] == [0, 0, 4, 0, 0]
    return [p.detach() for p in ddp.parameters()]


@pytest.mark.quick
@on_ranks(2)
def test_state_dict(rank, tmp_path):
    ddp = model()
    robust = byzccl.ddp.robustify(ddp, "median")
    train(ddp, rank, 2)
    torch.save(robust.state_dict(), tmp_path / f"state{rank}")
    state = torch.load(tmp_path / f"state{rank}", weights_only=True)
    other = byzccl.ddp.robustify(model(), "median")
    other.load_state_dict(state)
    assert other.state_dict() == robust.state_dict() and state["steps"] == 2
    with pytest.raises(byzccl.InvalidArgument, match="version"):
        other.load_state_dict({**state, "version": 99})
    with pytest.raises(byzccl.InvalidArgument, match="3 ranks"):
        other.load_state_dict({**state, "excluded": [0, 0, 0]})
    unused = {"layers.0.weight": {"previous": torch.zeros(1)}}  # from another rule and model
    other.load_state_dict({**state, "parameters": unused})
    for wrong, said in (
        (None, "state must be a dict from state_dict.., got None"),
        ([state], "got list"),
        (torch.ones(3), "got torch.Tensor"),
        ({}, "version None"),
        ({"version": 1}, 'no "steps"'),
        ({**state, "version": [1] * 999}, "version list"),
        ({**state, "steps": "two"}, "steps must be an integer, got str"),
        ({**state, "steps": -1}, "steps must not be negative"),
        ({**state, "steps": 1 << 70}, "64 bits"),
        ({**state, "excluded": 5}, "excluded must be a list of integers, got int"),
        ({**state, "excluded": "12"}, "excluded must be a list"),
        ({**state, "broken": [0, None]}, "broken must be an integer, got None"),
        ({**state, "parameters": []}, "parameters must be a dict"),
        ({**state, "parameters": {3: {}}}, "by int"),
        ({**state, "parameters": {"a": 1}}, "parameters must be a dict"),
        ({**state, "parameters": {"a": {}}}, 'no "previous"'),
        (
            {**state, "parameters": {"a": {"previous": [1.0]}}},
            "previous must be a torch.Tensor",
        ),
    ):
        with pytest.raises(byzccl.InvalidArgument, match=said):
            other.load_state_dict(wrong)
    assert other.state_dict() == robust.state_dict()


def test_a_tamper_that_cannot_be_called_is_refused():
    with (
        pytest.raises(byzccl.InvalidArgument, match="tamper must be callable or None, got str"),
        inject(tamper="sign_flip"),
    ):
        pass


@on_ranks(5)
def test_a_step_that_fails_closed_is_nan_and_says_so(rank):
    ddp = model()
    with inject(tamper=lambda g: g.fill_(torch.nan) if rank else None):
        robust = byzccl.ddp.robustify(ddp, "krum(f=1)")
    ddp(batch(rank, 0)).sum().backward()
    assert gradients(ddp).isnan().all()
    assert robust.report().failed and robust.report().broken == (0, 1, 2, 3, 4)


@on_ranks(3)
def test_an_error_leaves_backward_and_the_next_step_begins_cleanly(rank):
    plain = train(model(), rank, 1)[0]
    ddp = model()
    failing = [rank == 1]

    def tamper(gradient: torch.Tensor) -> None:
        if failing[0]:
            failing[0] = False
            raise KeyError("no such adversary")

    with inject(tamper=tamper):
        robust = byzccl.ddp.robustify(ddp, "mean")
    loss = ddp(batch(rank, 9)).square().mean()
    if rank == 1:
        with pytest.raises(RuntimeError, match="no such adversary"):
            loss.backward()
        assert isinstance(robust.error, KeyError)
    else:
        loss.backward()
    ddp.zero_grad()
    torch.testing.assert_close(train(ddp, rank, 1)[0], plain, rtol=1e-5, atol=1e-6)
    assert robust.error is None


@pytest.mark.parametrize(("finds_unused", "checks"), [(False, False), (True, False), (False, True)])
def test_early_buckets_are_copied_and_a_later_failure_is_raised(finds_unused, checks):
    """With an unused parameter, DDP would wait for the stalled rank before it saw the failure.

    The check of the result may discard all buckets, so it releases none before the last.
    """
    options = {"algorithm": "sketched", "timeout": 2} | ({} if checks else {"integrity": "none"})

    def body(rank):
        layers = torch.nn.Sequential(*(torch.nn.Linear(4, 4, bias=False) for _ in range(4)))
        if finds_unused:
            layers[3].unused = torch.nn.Parameter(torch.ones(4))
        ddp = DistributedDataParallel(
            layers, bucket_cap_mb=1e-6, find_unused_parameters=finds_unused
        )
        robust = byzccl.robustify(ddp, "clipped_mean(f=0)", **options)
        x = torch.full((1, 4), 1 + rank / 10)
        for _ in range(2):  # Buckets are rebuilt after the first step.
            ddp.zero_grad()
            ddp(x).sum().backward()
        mean = layers[3].weight.grad.clone()
        ddp.zero_grad()
        if rank == 1:
            layers[0].weight.register_hook(lambda _: await_events("failed0", "failed2"))
        with pytest.raises(RuntimeError):
            ddp(x).sum().backward()
        mark(f"failed{rank}")
        assert isinstance(robust.error, byzccl.TransportError)
        return torch.equal(layers[3].weight.grad, mean)

    assert run(3, body, fresh=True)[::2] == [not (finds_unused or checks)] * 2


@on_ranks(3)
def test_a_rank_that_leaves_the_backward_pass_is_named(rank):
    ddp = model()
    robust = byzccl.ddp.robustify(ddp, "median")
    train(ddp, rank, 2)  # buckets are rebuilt after the first step

    def fail(gradient: torch.Tensor) -> None:
        raise KeyError("of the user's own")

    if rank == 1:
        ddp.module.norm.bias.register_hook(fail)
        with pytest.raises(KeyError):
            ddp(batch(rank, 3)).sum().backward()
    else:
        with pytest.raises(RuntimeError, match="rank 1"):
            ddp(batch(rank, 3)).sum().backward()
        # Rank 1 drops its exchange and then its communicator. Either event may arrive first.
        dropped = "rank 1 refused: the exchange was dropped" in str(robust.error)
        assert dropped or robust.error.suspects == (1,)


@on_ranks(3)
def test_a_mismatch_of_rules_raises_on_every_rank(rank):
    ddp = model()
    rule = "mean" if rank == 1 else "median"
    robust = byzccl.ddp.robustify(ddp, rule)
    for _ in range(2):
        with pytest.raises(RuntimeError, match=r"median.*mean|mean.*median"):
            ddp(batch(rank, 0)).sum().backward()
        assert isinstance(robust.error, byzccl.MismatchError)


@on_ranks(3)
def test_exchange_overlaps_with_backward(rank):
    received = []
    # Every rank owns columns of such a bucket, and a shard is larger than all headers together.
    layers = torch.nn.Sequential(*(torch.nn.Linear(96, 96) for _ in range(4)))
    shard, x = layers[0].weight.nbytes / 3, torch.randn(2, 96)
    ddp = DistributedDataParallel(layers, **SMALL_BUCKETS)
    with inject(delay_ms=5):
        robust = byzccl.ddp.robustify(ddp, "krum(f=0)")
    for _ in range(2):  # buckets are rebuilt after the first step
        ddp(x).sum().backward()
    communicator = robust.communicator
    before = communicator.bytes_received

    def wait_for_some(grad: torch.Tensor) -> None:
        deadline = time.monotonic() + 10
        while communicator.bytes_received - before <= shard and time.monotonic() < deadline:
            time.sleep(0.01)
        received.append(communicator.bytes_received - before)

    # The first layer's bias is in the bucket that is sent last.
    layers[0].bias.register_hook(wait_for_some)
    ddp(x).sum().backward()
    total = communicator.bytes_received - before
    assert len(received) == 1
    assert received[0] > shard, "nothing had arrived before the last gradient was there"
    assert received[0] < total


@on_ranks(4)
def test_reports_that_are_read_late(rank):
    """Reports are read lazily, as on a CUDA device, where reading one synchronizes."""
    n, steps, slander = dist.get_world_size(), 70, 2
    ddp = model()
    with inject(tamper=flip if rank == slander else None):
        robust = byzccl.ddp.robustify(ddp, "guarded_mean(f=1)", verify_every=0)
    robust._hook.read_reports_late(True)
    most = 0
    for _ in range(steps):
        train(ddp, rank, 1)
        most = max(most, robust._hook.unread)
    assert most == 1
    assert robust.report().step == steps - 1 and robust._hook.unread == 0
    assert robust.excluded == tuple(steps * (r == slander) for r in range(n))
    train(ddp, rank, 1)
    assert robust.state_dict()["steps"] == steps + 1


@on_ranks(2)
def test_what_the_hook_cannot_see_is_refused():
    with pytest.raises(byzccl.InvalidArgument, match="DistributedDataParallel"):
        byzccl.ddp.robustify(Net(), "mean")
    with pytest.raises(byzccl.InvalidArgument, match="did you mean krum"):
        byzccl.ddp.robustify(model(), "kurm")
    with pytest.raises(byzccl.InvalidArgument, match=r"n >= 2 f \+ 3, got n = 2, f = 1"):
        byzccl.ddp.robustify(model(), "krum(f=1)")
    narrow = Net()
    narrow.unused.to(torch.float8_e5m2)
    with pytest.raises(byzccl.InvalidArgument, match=r"floats, got torch\.float8_e5m2"):
        byzccl.ddp.robustify(DistributedDataParallel(narrow, init_sync=False), "mean")
    delayed = DistributedDataParallel(
        net := Net(),
        delay_all_reduce_named_params=[("unused.bias", net.unused.bias)],
        param_to_hook_all_reduce=net.unused.weight,
    )
    with pytest.raises(byzccl.InvalidArgument, match="delay_all_reduce_named_params"):
        byzccl.ddp.robustify(delayed, "mean")
    stepping = model()
    stepping.module.unused.bias._in_backward_optimizers = []
    with pytest.raises(byzccl.InvalidArgument, match="optimizer"):
        byzccl.ddp.robustify(stepping, "mean")


@pytest.mark.parametrize("turn", range(3))  # Repetitions make a race more likely to show.
@pytest.mark.parametrize("order", ["model first", "group first"])
@on_ranks(2, limit=15)
def test_teardown(rank, order, turn):
    ddp = model()
    robust = byzccl.ddp.robustify(ddp, "median")
    train(ddp, rank, 2)
    group = dist.group.WORLD  # a DDP object must not outlive the last reference to its group
    if order == "group first":
        dist.destroy_process_group()
    del ddp, robust
    return group is not None


@on_ranks(3)
def test_an_assigned_error_holds_until_the_next_step(rank):
    ddp = model(broadcast_buffers=False)
    robust = byzccl.ddp.robustify(ddp, "median")
    robust.error = own = RuntimeError("the program's own")
    assert robust.error is own
    train(ddp, rank, 1)
    assert robust.error is None
