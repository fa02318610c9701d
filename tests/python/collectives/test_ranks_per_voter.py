# SPDX-License-Identifier: MIT
"""ranks_per_voter: consecutive ranks average their vectors, and vote as one."""

import ctypes
import os
import socket

import pytest
import torch
import torch.distributed as dist
from lost_ranks import loss_of, model
from torch.nn.parallel import DistributedDataParallel

import byzccl
import replicas
from byzccl import _C
from byzccl.attack import inject
from byzccl.options import CommunicatorOptions
from ranks import die, on_ranks, run
from shards import gradients, unreduced

N = 6


def rows(n: int = N) -> torch.Tensor:
    """The last rank is an outlier. Distances differ by far more than the error of a sketch."""
    x = torch.randn(n, 3001, generator=torch.Generator().manual_seed(1))
    x *= 1.5 ** (torch.arange(n) // 2).unsqueeze(1)
    x[-1] *= 100
    return x


def means(x: torch.Tensor, ranks_per_voter: int = 2) -> torch.Tensor:
    return x.view(len(x) // ranks_per_voter, ranks_per_voter, -1).mean(1)


def on_host(name: str) -> bool:
    """Gives this process a host name of its own. Returns False where that is not permitted."""
    new_uts_namespace = 0x04000000
    if ctypes.CDLL(None).unshare(new_uts_namespace) != 0:
        return False
    socket.sethostname(name)
    return True


def check_node(rank: int, wanted: int) -> None:
    x = rows()
    communicator, own = byzccl.Communicator(ranks_per_voter="node"), x[rank].clone()
    communicator.all_reduce(own, "median").wait()
    assert communicator.ranks_per_voter == wanted
    torch.testing.assert_close(own, byzccl.aggregate(means(x, wanted), "median"))


@pytest.mark.quick
@on_ranks(8, limit=60)
def test_the_rule_takes_the_mean_of_each_voter(rank):
    x = rows(8)
    weighted_sums = ("mean", "guarded_mean(f=1)", "clipped_mean(f=1)", "mda(f=1)", "cge(f=1)")
    others = ("median", "trimmed_mean(f=1)", "bulyan(f=0)", "aksel(f=1)", "nnm+median(f=1)")
    results = []
    for algorithm in ("sharded", "ring", "sketched"):
        for rule in weighted_sums + (() if algorithm == "sketched" else others):
            own = x[rank].clone()
            report = byzccl.all_reduce(
                own, rule, async_op=True, algorithm=algorithm, ranks_per_voter=2
            ).report()
            wanted = byzccl.aggregate(means(x), rule)
            torch.testing.assert_close(own, wanted, rtol=1e-4, atol=1e-4, msg=rule)
            assert (report.n, report.ranks_per_voter, report.algorithm) == (4, 2, algorithm)
            if rule == "guarded_mean(f=1)":
                assert report.flagged == (3,)
                torch.testing.assert_close(report.norms.float(), x.norm(dim=1))
            results.append(own)
    return torch.stack(results)


@on_ranks(N)
def test_node_follows_torchrun(rank):
    os.environ.pop("LOCAL_WORLD_SIZE", None)
    check_node(rank, N)  # all are on one host
    os.environ["LOCAL_WORLD_SIZE"] = "2"
    check_node(rank, 2)
    with pytest.raises(byzccl.InvalidArgument, match="n = 3"):
        byzccl.robustify(DistributedDataParallel(model()), "krum(f=1)", ranks_per_voter="node")
    group = dist.new_group([0, 2, 4])  # one rank of each node
    if rank % 2 == 0:
        assert byzccl.Communicator(group, ranks_per_voter="node").ranks_per_voter == 1


def test_without_torchrun_node_follows_the_host_names():
    def body(rank):
        os.environ.pop("LOCAL_WORLD_SIZE", None)
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"  # This avoids resolving the host names.
        if not on_host("aaabbb"[rank]):
            return False
        check_node(rank, 3)
        for hosts, message in (("aaaabb", "nodes of one size"), ("ababab", "consecutive ranks")):
            assert on_host(hosts[rank])
            with pytest.raises(byzccl.InvalidArgument, match=message):
                byzccl.Communicator(ranks_per_voter="node")
        return True

    if not all(run(N, body, fresh=True)):
        pytest.skip("this process may not make a UTS namespace")


@on_ranks(4)
def test_voters_that_cannot_be_formed_are_refused_on_all_ranks(rank):
    def refused(message, kind=byzccl.InvalidArgument, **options):
        with pytest.raises(kind, match=message):
            byzccl.Communicator(**options)

    for nodes, message in (("0001", "nodes of one size"), ("0101", "consecutive ranks")):
        node = nodes[rank]
        os.environ.update(GROUP_RANK=node, LOCAL_WORLD_SIZE=str(nodes.count(node)))
        refused(message, ranks_per_voter="node")
    refused("ranks_per_voter", ranks_per_voter=3)
    refused("ranks_per_voter", byzccl.MismatchError, ranks_per_voter=2 if rank else 1)
    refused("parts", ranks_per_voter=2, parts=2)
    ddp = DistributedDataParallel(model())
    with pytest.raises(byzccl.InvalidArgument, match="both survive and ranks_per_voter"):
        byzccl.robustify(ddp, "mda(f=0)", ranks_per_voter=2, survive=True, robust_buffers=True)
    with pytest.raises(byzccl.InvalidArgument, match="n = 2"):
        byzccl.robustify(ddp, "mda(f=1)", ranks_per_voter=2)
    communicator = byzccl.Communicator(ranks_per_voter=2)
    with pytest.raises(byzccl.InvalidArgument, match="all_reduce"):
        communicator.reduce_scatter(torch.empty(1), torch.ones(4), "mean").wait()


def test_with_too_many_ranks_the_error_advises_voters():
    rule = _C.Rule("median")
    with pytest.raises(byzccl.InvalidArgument, match="ranks_per_voter"):
        rule.check_ranks(2048, CommunicatorOptions()._core())
    for ranks_per_voter in (8, "node"):
        rule.check_ranks(2048, CommunicatorOptions(ranks_per_voter=ranks_per_voter)._core())


@pytest.mark.parametrize("algorithm", ["sharded", "sketched"])
@on_ranks(N, limit=60)
def test_ddp_makes_one_decision_over_the_voters(rank, algorithm):
    x = unreduced(N, model, lambda *call: loss_of(*call).backward())
    x[3] *= 128
    for enforce in (True, False):
        ddp = DistributedDataParallel(model(), bucket_cap_mb=0.001)
        with inject(tamper=lambda bucket: bucket.mul_(128 if rank == 3 else 1)):
            robust = byzccl.robustify(
                ddp, "mda(f=1)", algorithm=algorithm, ranks_per_voter=2, enforce=enforce
            )
        for _ in range(3):
            ddp.zero_grad()
            loss_of(ddp, rank, 0).backward()
        wanted = x[[0, 1, 4, 5]] if enforce else x
        torch.testing.assert_close(gradients(ddp), wanted.mean(0))
        assert robust.report().norms.argmax() == 3
        robust.load_state_dict(robust.state_dict())
        assert robust.excluded == (0, 3, 0)


@on_ranks(4)
def test_buffers_and_replicas_are_compared_rank_by_rank(rank):
    for robust_buffers in (True, False):
        ddp = replicas.model(broadcast_buffers=False)
        robust = byzccl.robustify(ddp, "median", ranks_per_voter=2, robust_buffers=robust_buffers)
        norm = ddp.module.norm
        norm.momentum = 0  # The forward pass keeps the agreed statistics.
        norm.running_mean.fill_(1e9 if robust_buffers and rank == 0 else 2)
        ddp(replicas.batch(rank, 0)).sum().backward()
        assert norm.running_mean.eq(2).all()
        ddp.module.last.bias.data.add_(rank == 3)
        assert [drift.rank for drift in robust.check_replicas()] == [3]
        assert robust.check_replicas() == ()


@on_ranks(N)
def test_the_backend_sums_over_voters(rank):
    x = rows()
    os.environ["LOCAL_WORLD_SIZE"] = "2"
    for ranks_per_voter in (2, "node"):
        options = byzccl.Options("median", ranks_per_voter=ranks_per_voter)
        group, own = dist.new_group(backend="byzccl", pg_options=options), x[rank].clone()
        dist.all_reduce(own, group=group)
        torch.testing.assert_close(own, N * byzccl.aggregate(means(x), "median"))
    with pytest.raises(Exception, match="all_reduce"):
        dist.reduce(own, 0, group=group)
    options = byzccl.Options("median", ranks_per_voter="node")
    group = dist.new_group([0, 2, 4], backend="byzccl", pg_options=options)
    if rank % 2 == 0:  # one rank of each node
        own = x[rank].clone()
        dist.all_reduce(own, dist.ReduceOp.AVG, group)
        assert torch.equal(own, byzccl.aggregate(x[::2], "median"))


@pytest.mark.parametrize("algorithm", ["sharded", "sketched"])
@on_ranks(N, lost={3}, limit=60)
def test_a_killed_rank_is_named_also_by_ranks_without_a_connection_to_it(rank, algorithm):
    communicator = byzccl.Communicator(algorithm=algorithm, timeout=8, ranks_per_voter=2)
    communicator.all_reduce(torch.ones(100), "mda(f=1)").wait()
    dist.barrier()
    if rank == 3:
        die()
    with pytest.raises(byzccl.TransportError) as caught:
        communicator.all_reduce(torch.ones(100), "mda(f=1)").wait()
    assert caught.value.suspects == (3,)
