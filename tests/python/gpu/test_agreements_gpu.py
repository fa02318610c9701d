# SPDX-License-Identifier: MIT
"""How often the hosts agree and wait in a step without plans, and what a step may still change."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import byzccl
from benchmarks.scaling.steps import AGREEMENTS
from bucket_cost import WAITS, traced
from gpu import DDP_WARM_UP, NEEDS_EMULATOR, held_stream, on_gpus
from ranks import die

pytestmark = NEEDS_EMULATOR

WIDTH, LAYERS = 8, 5
BRUTE = "mda(f=1)"


class Layer(nn.Linear):
    uses_bias = True

    def forward(self, x):
        return nn.functional.linear(x, self.weight, self.bias if self.uses_bias else None)


class Job:
    def __init__(self, wrapper, rule, **options):
        torch.manual_seed(0)
        self.layers = [Layer(WIDTH, WIDTH).cuda() for _ in range(LAYERS)]
        self.model, self.voter, mesh = nn.Sequential(*self.layers), dist.get_rank(), None
        if wrapper == "FSDP2+TP":
            both = init_device_mesh("cuda", (3, 2), mesh_dim_names=("voters", "parts"))
            plan = {"0": ColwiseParallel(), "1": RowwiseParallel()}
            parallelize_module(self.model, both["parts"], plan)
            mesh, self.voter = both["voters"], self.voter // 2
        if wrapper == "DDP":
            self.model = DistributedDataParallel(self.model, bucket_cap_mb=256 / 2**20)
        else:
            for part in (*self.layers, self.model):
                fully_shard(part, mesh=mesh)
        self.wrapper = wrapper
        self.robust = byzccl.robustify(self.model, rule, **options)
        torch.manual_seed(self.voter)
        self.x = torch.randn(4, WIDTH).cuda()

    def loss(self):
        self.model.zero_grad()
        return self.model(self.x).square().mean()

    def step(self):
        """Returns this rank's shards of the gradients, and the number of the last reduction."""
        self.loss().backward()
        shards = [p.grad.to_local().tolist() for p in self.model.parameters() if p.grad is not None]
        return shards, self.robust.report().step

    @property
    def agreements(self):
        """Counts the exchanges of headers in the last step, which began with the last layer."""
        reports = [self.robust.report()]
        if self.wrapper != "DDP":
            named = self.robust.reports()
            reports = [each for each in named.values() if each.step >= named[str(LAYERS - 1)].step]
        return sum(span.phase == "headers" for each in reports for span in each.spans)


@pytest.mark.parametrize(
    ("wrapper", "n", "rule", "options"),
    [
        ("DDP", 3, BRUTE, {}),
        ("DDP", 5, "krum(f=1)", {"fused": "never"}),
        ("FSDP2", 5, "krum(f=1)", {}),
        ("FSDP2", 7, "bulyan(f=1)", {"fused": "never"}),
        ("FSDP2", 3, BRUTE, {"algorithm": "ring"}),
        ("FSDP2", 3, BRUTE, {"algorithm": "ring", "fused": "never"}),
    ],
    ids=str,
)
def test_the_hosts_agree_twice_in_a_step_and_do_not_wait_for_its_kernels(wrapper, n, rule, options):
    def body(rank):
        job = Job(wrapper, rule, **options)
        early = []
        for _ in range(DDP_WARM_UP if wrapper == "DDP" else 1):
            job.loss().backward()
            early.append(job.agreements)
        assert max(early) >= LAYERS  # New buckets and groups have their own headers.
        for _ in range(2):  # These leave their reports unread, as a training loop does.
            job.loss().backward()
        with traced() as calls:
            loss = job.loss()
            with held_stream():
                loss.backward()
        assert job.agreements == AGREEMENTS
        assert sum(calls[name] for name in WAITS) == 1  # It reads an earlier step's reports.
        report = job.robust.report()
        assert (report.fused, report.planned) == ("fused" not in options, False)

    on_gpus(n, body, nccl=True)


def twins(wrapper, rule, **options):
    """The second job announces no series, and so has a header for each group."""
    job, control = (Job(wrapper, rule, **options) for _ in range(2))
    control.robust._selections._series[0].add = lambda *arguments: []
    return job, control


def cut_graph(job):
    job.layers[2].register_forward_pre_hook(lambda _, args: args[0].detach())


@pytest.mark.parametrize(
    ("wrapper", "n", "options"),
    [
        ("FSDP2", 3, {}),
        ("FSDP2", 3, {"algorithm": "ring", "fused": "never"}),
        ("FSDP2+TP", 6, {}),
    ],
    ids=str,
)
def test_steps_that_change_on_all_ranks_keep_their_results(wrapper, n, options):
    def body(rank):
        job, control = twins(wrapper, BRUTE, **options)
        agreements = []
        for step in range(7):
            for each in (job, control):
                each.layers[2].uses_bias = step < 2
                if step == 5:
                    cut_graph(each)
            assert job.step() == control.step(), step
            agreements.append(job.agreements)
        assert agreements[1] == agreements[4] == AGREEMENTS < LAYERS <= agreements[3]
        assert agreements[5] == 1  # That step has ended before its series.

    on_gpus(n, body, nccl=True)


def test_one_rank_may_change_its_vote_and_all_their_rule_between_steps():
    def body(rank):
        job, control = twins("FSDP2", BRUTE)
        changes = {}, {"participating": rank != 1}, {"weights": 1 + rank}, {"rule": "cge(f=1)"}
        for change in changes:
            for name, value in change.items():
                setattr(job.robust, name, value)
                setattr(control.robust, name, value)
            assert job.step() == control.step(), change
            assert job.agreements == (AGREEMENTS if change else LAYERS)

    on_gpus(4, body, nccl=True)


@pytest.mark.parametrize(("layer", "fused"), [(3, "auto"), (1, "never"), (0, "never")])
def test_a_group_that_differs_on_one_rank_fails_only_that_step(layer, fused):
    def body(rank):
        job = Job("FSDP2", BRUTE, fused=fused)
        shards, _ = job.step()
        job.layers[layer].uses_bias = rank != 1
        with pytest.raises(byzccl.MismatchError, match="rank 1"):
            job.loss().backward()
        job.layers[layer].uses_bias = True
        assert [job.step()[0] for _ in range(3)] == [shards] * 3
        assert job.agreements == AGREEMENTS

    on_gpus(3, body, nccl=True)


def test_the_backward_pass_identifies_a_rank_that_dies_between_two_groups():
    def die_behind(module, args, output):
        output.register_hook(lambda _: die())

    def body(rank):
        job = Job("FSDP2", BRUTE, timeout=3600)
        job.model.set_reshard_after_forward(False)  # Torch's all-gathers would wait for that rank.
        job.step()
        if rank == 1:
            job.layers[2].register_forward_hook(die_behind)
        loss = job.loss()
        torch.cuda.synchronize()
        with pytest.raises(byzccl.TransportError) as caught:
            loss.backward()
        assert list(caught.value.suspects) == [1]

    on_gpus(3, body, nccl=True, lost={1})
