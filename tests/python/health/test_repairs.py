# SPDX-License-Identifier: MIT
"""What a repair covers besides the parameters, and what follows if it does not hold."""

import pytest
import torch
import torch.distributed as dist
from probed import BAD, N
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl._base.arguments import to_local
from byzccl._cli.views.answer import answer
from ranks import listen, on_ranks
from views import entries_of, follow


class Job:
    """It trains through float32 master weights, unless `dtype` is that type."""

    def __init__(self, dtype=torch.bfloat16, is_hsdp=False, has_norm=False, **options):
        torch.manual_seed(0)
        middle = nn.BatchNorm1d(16) if has_norm else nn.Tanh()
        self.net = nn.Sequential(nn.Linear(8, 16), middle, nn.Linear(16, 2)).to(dtype)
        if is_hsdp:
            mesh = init_device_mesh("cpu", (3, 2), mesh_dim_names=("replicate", "shard"))
            self.model = fully_shard(self.net, mesh=mesh)
        else:
            self.model = DistributedDataParallel(self.net, broadcast_buffers=False)
        self.robust = byzccl.robustify(self.model, **{"verify_every": 10} | options)
        self.weights, self.dtype = list(self.net.parameters()), dtype
        self.masters = [x if dtype == torch.float32 else x.detach().float() for x in self.weights]
        self.optimizer = torch.optim.AdamW(self.masters, 0.003)
        torch.manual_seed(1 + dist.get_rank())

    def train(self, steps, after_update=lambda: None):
        copies = [x for x in zip(self.masters, self.weights, strict=True) if x[0] is not x[1]]
        for _ in range(steps):
            x = torch.randn(32, 8)
            self.net.zero_grad()
            (self.model(x.to(self.dtype)).float() - x[:, :2]).square().mean().backward()
            for master, weight in copies:
                master.grad = weight.grad.float()
            self.optimizer.step()
            after_update()
            for master, weight in copies:
                weight.data.copy_(master)

    def shift(self, rank=BAD, by=0.5):
        to_local(self.masters[0].data)[2, 3] += by * (dist.get_rank() == rank)

    def values(self):
        state = [x for each in self.optimizer.state.values() for x in each.values()]
        return [to_local(x.detach()).tolist() for x in (*self.weights, *self.masters, *state)]

    def clean(self):
        return self.robust.metrics()["byzccl/last_clean_step"]


def are_equal(values, parts=1):
    dist.all_gather_object(every := [None] * dist.get_world_size(), values)
    return all(each == values for each in every[dist.get_rank() % parts :: parts])


def repairs_in(log):
    codes = (each.get("code", "") for each in entries_of(log))
    return [code for code in codes if code.startswith(("repair-", "replica"))]


@pytest.mark.parametrize("is_hsdp", [False, True])
@on_ranks(6, limit=150)
def test_master_weights_are_repaired_by_a_check_and_before_a_save(is_hsdp):
    job = Job(is_hsdp=is_hsdp)
    job.train(4)
    job.shift()
    job.train(19)
    assert job.clean() == 20 and are_equal(sound := job.values(), parts=1 + is_hsdp)
    job.shift(rank=0)
    assert job.robust.check_model() and job.values() == sound


@on_ranks(N, limit=150)
def test_master_weights_that_one_rank_has_loaded_stay(rank):
    said, job = listen(), Job()
    job.shift()
    job.train(43)
    assert not job.robust.check_model() and not are_equal(job.masters[0].tolist())
    assert ("[replica-changed]" in str(said)) == (rank == 0) and "mismatch" not in str(said)


@pytest.mark.parametrize("kind", ["beside the masters", "like an unused parameter", "ZeRO"])
@on_ranks(N, limit=150)
def test_a_repair_leaves_each_rank_its_own_stepped_tensors(rank, kind):
    said, job = listen(), Job(torch.float32 if kind.startswith("like") else torch.bfloat16)
    # In the first case, all ranks but one keep equal values.
    own = torch.zeros(3) if kind == "beside the masters" else torch.zeros(2, 16)
    own.grad = torch.full_like(own, rank == BAD if kind == "beside the masters" else rank)
    if kind == "ZeRO":
        job.optimizer = ZeroRedundancyOptimizer(job.masters, torch.optim.SGD, lr=0.01)
    elif kind == "like an unused parameter":
        job.optimizer = torch.optim.AdamW(job.masters[:2] + job.masters[3:], 0.003)
    local = torch.optim.SGD([own], 1)
    job.train(13, local.step)
    assert said == [] and job.clean() == 10
    job.shift()
    assert job.robust.check_model() and own.equal(-13 * own.grad)
    assert are_equal([each.tolist() for each in job.masters])


@pytest.mark.parametrize("against", ["faults", "attackers"])
@on_ranks(5, limit=150)
def test_only_ruined_buffers_are_replaced(rank, against):
    job = Job(torch.float32, has_norm=True, robust_buffers=False, against=against)
    norm = job.net[1]
    norm.register_buffer("average", torch.full((3,), float(rank)))
    norm.register_buffer("mask", torch.tensor([rank, -torch.inf]))
    job.train(3)

    def repair(**damage):
        for name, value in damage.items() if rank == BAD else ():
            getattr(norm, name).data[0] = value
        before = {name: each.clone() for name, each in norm.named_buffers()}
        assert job.robust.check_model()
        return {name for name, each in norm.named_buffers() if not each.equal(before[name])}

    statistics = {"running_mean", "running_var"} if rank == BAD else set()
    average = {"average"} if rank == BAD else set()
    job.shift()
    assert repair() == set()
    job.shift()
    assert repair(running_var=1e9, average=torch.nan) == statistics | average
    job.train(1)
    assert repair(running_mean=torch.nan) == statistics
    assert norm.running_var.max() < 2 and norm.running_mean.abs().max() < 2


@on_ranks(N, limit=150)
def test_two_faults_in_a_row_are_two_repairs_and_the_report_says_so(rank, tmp_path):
    job = Job(torch.float32, log=(log := tmp_path / "run.jsonl"))
    for value in 3e37, 0.01:
        job.train(10)
        job.shift(by=value)
    job.train(13)
    job.robust.watch.close()
    assert job.clean() == 30
    if rank == 0:
        assert repairs_in(log) == ["replica-mismatch", "replica-mismatch", "repair-held"]
        (notice,) = answer(follow(entries_of(log)))
        assert notice.title.endswith("replica damaged at step 20, repaired")


@on_ranks(N, limit=150)
def test_a_repair_that_does_not_hold_stops_the_job(rank, tmp_path):
    job = Job(torch.float32, log=(log := tmp_path / "run.jsonl"))
    with pytest.raises(byzccl.DamagedModelError, match=f"repair-undone.* rank {BAD} "):
        job.train(34, lambda: job.shift(by=0.002))
    assert job.clean() == 0
    if rank == 0:
        assert repairs_in(log) == ["replica-mismatch", "replica-mismatch", "repair-undone"]
        titles = [each.title for each in answer(follow(entries_of(log)))]
        assert any(title.startswith("The model is damaged") for title in titles)
