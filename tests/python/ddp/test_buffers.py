# SPDX-License-Identifier: MIT
"""With robust_buffers, one rank's bad buffers reach no replica in any DDP mode."""

import copy
import io
import warnings
from unittest.mock import patch

import pytest
import torch
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl.ddp import _buffers
from ranks import listen, on_ranks, run

N = 3
RULE = "mda(f=1)"
STEPS = 4
BAD = 0  # the rank that DDP trusts


def net(**options):
    torch.manual_seed(1)
    layers = [torch.nn.Linear(6, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1)]
    return DistributedDataParallel(torch.nn.Sequential(*layers), **options)


def batch(rank, step, bad_step):
    x = torch.randn(5, 6, generator=torch.Generator().manual_seed(100 * step + rank))
    if rank == BAD and step == bad_step:
        x[0, 0] = torch.nan
    return x


def once(ddp, rank, step, bad_step):
    ddp(batch(rank, step, bad_step)).square().mean().backward()


def accumulating(ddp, rank, step, bad_step):
    with ddp.no_sync():
        once(ddp, rank, step + 50, bad_step + 50)
    once(ddp, rank, step, -1)


def looking_in_between(ddp, rank, step, bad_step):
    once(ddp, rank, step, bad_step)
    ddp.eval()
    with torch.no_grad():
        assert ddp(torch.ones(2, 6)).isfinite().all()
    ddp.train()


def two_passes(ddp, rank, step, bad_step):
    once(ddp, rank, step, bad_step)
    once(ddp, rank, step + 50, -1)


MODES = {
    "default": ({}, once),
    "bucket_view": ({"gradient_as_bucket_view": True}, once),
    "no_sync": ({}, accumulating),
    "unused": ({"find_unused_parameters": True}, once),
    "static_graph": ({"static_graph": True}, once),
    "looking_in_between": ({}, looking_in_between),
    "two_passes": ({}, two_passes),
    "no_broadcast": ({"broadcast_buffers": False}, once),
}
LAST = STEPS - 1


def statistics(ddp):
    return torch.cat([b.flatten().double() for b in ddp.module.buffers()])


@pytest.mark.quick("default-1")
@pytest.mark.parametrize("bad_step", [1, LAST])
@pytest.mark.parametrize("mode", MODES)
@on_ranks(N)
def test_one_nan_batch_on_rank_0_leaves_every_replica_finite(rank, mode, bad_step):
    options, step_of = MODES[mode]
    ddp = net(**options)
    byzccl.ddp.robustify(ddp, RULE, robust_buffers=True)
    optimizer = torch.optim.SGD(ddp.parameters(), 0.05)
    for step in range(STEPS):
        optimizer.zero_grad()
        step_of(ddp, rank, step, bad_step)
        optimizer.step()
    ddp.eval()
    # Without an exchange, as when a rank saves or evaluates alone.
    assert ddp.module(torch.ones(2, 6)).isfinite().all()
    assert all(v.isfinite().all() for v in ddp.module.state_dict().values())
    out = ddp(torch.ones(2, 6))
    assert out.isfinite().all()
    return out.detach(), statistics(ddp)


@on_ranks(N)
def test_rank_0_is_trusted_without_robust_buffers(rank):
    """Negative control: without robust_buffers, what rank 0 writes reaches every replica."""
    ddp = net()
    byzccl.ddp.robustify(ddp, RULE)
    once(ddp, rank, 0, -1)
    if rank == BAD:
        ddp.module[1].running_mean.fill_(1e6)
    assert ddp.eval()(torch.ones(2, 6)).abs().min() > 1e3


@pytest.mark.parametrize("by", [1.0, 1e30, -1e30, float("inf")])
def test_a_rank_that_alters_its_buffers_changes_little(by):
    """Each statistic stays within the honest ranks' range, and the batch count equals theirs."""

    def body(rank):
        ddp = net()
        byzccl.ddp.robustify(ddp, RULE, robust_buffers=True)
        once(ddp, rank, 0, -1)
        norm = ddp.module[1]
        mine = statistics(ddp)
        if rank == BAD:
            norm.running_mean += by
            norm.num_batches_tracked.fill_(-1)
        ddp.eval()
        ddp(torch.ones(2, 6))
        return mine, statistics(ddp), norm.num_batches_tracked.item()

    results = run(N, body)
    honest = torch.stack([mine for rank, (mine, _, _) in enumerate(results) if rank != BAD])
    for _, after, count in results:
        assert torch.equal(after, results[0][1]) and count == 1
        assert (after >= honest.amin(0)).all() and (after <= honest.amax(0)).all()


@pytest.mark.parametrize(
    "options", [{"rule": RULE, "robust_buffers": True}, {"against": "attackers"}], ids=str
)
@on_ranks(N)
def test_join_with_uneven_inputs(rank, options):
    ddp = net()
    byzccl.ddp.robustify(ddp, **options)
    optimizer = torch.optim.SGD(ddp.parameters(), 0.05)
    with Join([ddp]):
        for step in range(2 + rank):
            optimizer.zero_grad()
            once(ddp, rank, step, 1)
            optimizer.step()
    ddp.eval()
    assert ddp(torch.ones(2, 6)).isfinite().all()
    return statistics(ddp)


@on_ranks(N)
def test_ranks_that_have_joined_do_not_hold_the_medians_back(rank):
    ddp = net()
    byzccl.ddp.robustify(ddp, RULE, robust_buffers=True)
    with Join([ddp]):
        for step in range(9 if rank == 1 else 1):
            once(ddp, rank, step, -1)
    assert ddp.module[1].num_batches_tracked >= 8


@pytest.mark.usefixtures("warm_compiler")
@on_ranks(N, limit=120)
def test_compiled(rank):
    ddp = net()
    compiled = torch.compile(ddp, backend="aot_eager")
    byzccl.ddp.robustify(compiled, RULE, robust_buffers=True)
    for step in range(3):
        compiled(batch(rank, step, 1)).square().mean().backward()
    ddp.eval()
    assert ddp.module(torch.ones(2, 6)).isfinite().all()
    ddp(torch.ones(2, 6))
    return statistics(ddp)


@on_ranks(N)
def test_copies_leave_their_buffers_alone_until_they_are_robustified(rank):
    ddp = net()
    byzccl.ddp.robustify(ddp, RULE, robust_buffers=True)
    once(ddp, rank, 0, -1)
    file = io.BytesIO()
    torch.save(ddp, file)
    file.seek(0)
    for twin in (copy.deepcopy(ddp), torch.load(file, weights_only=False)):
        before = statistics(twin)
        twin.eval()
        twin(torch.ones(2, 6))
        assert torch.equal(statistics(twin), before)
        twin.train()
        byzccl.ddp.robustify(twin, RULE, robust_buffers=True)
        once(twin, rank, 1, 1)
        twin.eval()
        assert twin(torch.ones(2, 6)).isfinite().all()
    once(ddp, rank, 1, 1)
    assert ddp.module.eval()(torch.ones(2, 6)).isfinite().all()
    plain = copy.deepcopy(ddp)
    byzccl.ddp.robustify(plain.train(), RULE)
    two_passes(plain, rank, 2, -1)
    assert not hasattr(plain, "buffer_hook")
    assert not any(map(_buffers._is_ours, plain._forward_hooks.values()))


def with_buffer(table, update=lambda table: None, **options):
    """Returns a DDP whose forward pass calls `update` on its only buffer."""
    layer = torch.nn.Linear(6, 1)
    layer.register_buffer("table", table)

    @layer.register_forward_pre_hook
    def before_forward(layer, inputs):
        update(layer.table)

    return DistributedDataParallel(layer, **options)


@pytest.mark.parametrize(
    ("n", "options"), [(4, {}), (4, {"survive": True}), (6, {"ranks_per_voter": 2})], ids=str
)
def test_against_attackers_rank_0_cannot_ruin_the_statistics(n, options):
    def body(rank):
        warnings.simplefilter("error")
        ddp = net()
        byzccl.robustify(ddp, against="attackers", **options)
        for step in range(STEPS):
            ddp.zero_grad()
            ddp(batch(rank, step, 1) * (255 if rank == BAD else 1)).square().mean().backward()
            assert statistics(ddp).isfinite().all()
        ddp.eval()(torch.ones(2, 6))
        assert ddp.module[1].running_var.max() < 1

    run(n, body)


@on_ranks(N)
def test_against_attackers_the_median_replaces_only_a_broadcast_and_only_where_it_can(rank):
    def outcome(ddp, **options):
        """Returns the rank whose value this rank gets, and the number of warnings."""
        ddp.module.table.fill_(rank)
        lines = listen()
        byzccl.robustify(ddp, against="attackers", **options)
        once(ddp, rank, 0, -1)
        assert all("trusts rank 0 with the buffers" in line for line in lines)
        return ddp.module.table.item(), len(lines)

    class Subclass(torch.Tensor):
        pass

    table, warns = torch.zeros(1), int(rank == 0)
    assert outcome(with_buffer(table)) == (1, 0)
    assert outcome(with_buffer(table), robust_buffers=False) == (0, 0)
    assert outcome(with_buffer(table), enforce=False) == (0, 0)
    assert outcome(with_buffer(table, broadcast_buffers=False)) == (rank, 0)
    hooked = with_buffer(table)
    hooked._register_buffer_comm_hook(None, lambda state, named: None)
    assert outcome(hooked) == (rank, 0)
    assert outcome(with_buffer(table), integrity="none", planned=True) == (0, warns)
    assert outcome(with_buffer(table.as_subclass(Subclass))) == (0, warns)
    find, too_many = byzccl._C.find_obstacle_to_medians, byzccl._C.most_vectors + 1
    with patch.object(
        byzccl._C, find.__name__, lambda planned, _, odd: find(planned, too_many, odd)
    ):
        assert outcome(with_buffer(table)) == (0, warns)


@on_ranks(6)
def test_against_attackers_voters_can_survive_without_a_broadcast(rank):
    for ddp in (net(broadcast_buffers=False), DistributedDataParallel(torch.nn.Linear(6, 1))):
        robust = byzccl.robustify(ddp, against="attackers", survive=True, ranks_per_voter=2)
        two_passes(ddp, rank, 0, -1)
        assert robust.report().participating == (0, 1, 2)


@on_ranks(4)
def test_against_attackers_buffers_that_all_ranks_update_alike_end_as_under_plain_ddp(rank):
    for table, update in (
        (torch.empty(0), torch.Tensor.zero_),
        (torch.zeros(2), lambda table: table.fill_(-torch.inf)),
        (torch.tensor([torch.nan, 1e-40, 1]), lambda table: table.mul_(2)),
        (torch.tensor(2**62), lambda table: table.add_(1)),
        (torch.empty(0), lambda table: table.resize_(len(table) + 1).fill_(1)),
    ):
        plain, guarded = (with_buffer(table.clone(), update) for _ in range(2))
        lines = listen()
        byzccl.robustify(guarded, against="attackers", audit_rate=1)
        for ddp in (plain, guarded):
            two_passes(ddp, rank, 0, -1)
            with torch.inference_mode():
                ddp(torch.ones(2, 6))
            two_passes(ddp, rank, 1, -1)
        exactly = {"rtol": 0, "atol": 0, "equal_nan": True}
        torch.testing.assert_close(guarded.module.table, plain.module.table, **exactly)
        assert lines == []


@on_ranks(1)
def test_what_is_refused():
    taken = net()
    taken._register_buffer_comm_hook(None, lambda state, named: None)
    with pytest.raises(byzccl.InvalidArgument, match="buffer hook already"):
        byzccl.ddp.robustify(taken, "mean", robust_buffers=True)
    for table, kind in (
        (torch.eye(3).to_sparse(), r"float32 and torch\.sparse_coo"),
        (torch.ones(3, dtype=torch.uint32), r"uint32 and"),
    ):
        odd = torch.nn.Linear(2, 2)
        odd.register_buffer("table", table)
        ddp = DistributedDataParallel(odd, init_sync=False)
        with pytest.raises(byzccl.InvalidArgument, match=rf"got table of torch\.{kind}"):
            byzccl.ddp.robustify(ddp, "mean", robust_buffers=True)


@on_ranks(3)
def test_a_rank_with_other_buffers_gets_an_error(rank):
    ddp = net()
    byzccl.ddp.robustify(ddp, "median", robust_buffers=True)
    if rank == 1:
        ddp.module[1].running_mean = torch.zeros(9)
    with pytest.raises(byzccl.MismatchError):
        ddp(torch.ones(5, 6))
