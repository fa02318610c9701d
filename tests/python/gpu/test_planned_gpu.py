# SPDX-License-Identifier: MIT
"""What a repeated step with `planned=True` asks of the host."""

import json
import os
import time
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl
from bucket_cost import KINDS, WAITS, costs, traced
from gpu import (
    DDP_WARM_UP,
    EMULATED,
    NEEDS_EMULATOR,
    NEEDS_NCCL,
    PATHS,
    check_path,
    held_stream,
    on_gpus,
    use_path,
)
from ranks import await_events, mark
from shards import batch, net, sharded

pytestmark = NEEDS_NCCL

N = 3
RULE = "guarded_mean(f=1)"


def only_launches(name, step, reads=False):
    """Runs `step` while the device is held, and returns how many tensors it has allocated.

    The ranks take turns, so a step that needs a message from another host never ends.
    With `reads`, the step may read the report of an earlier one.
    """
    torch.cuda.synchronize()
    rank = dist.get_rank()
    with held_stream():
        await_events(*(f"{name} on {earlier}" for earlier in range(rank)))
        threads, before = set(os.listdir("/proc/self/task")), torch.cuda.memory_stats()
        with traced(only_if=EMULATED) as calls:
            step()
        after = torch.cuda.memory_stats()
        # Each second, a communicator's monitor asks the store on a thread that ends at once.
        started, end = set(os.listdir("/proc/self/task")) - threads, time.monotonic() + 5
        while started := started & set(os.listdir("/proc/self/task")):
            assert time.monotonic() < end, "the step has started a thread"
            time.sleep(0.001)
        mark(f"{name} on {rank}")
        await_events(f"{name} on {N - 1}")
    assert after["num_device_alloc"] == before["num_device_alloc"]
    if EMULATED:
        assert any(call.startswith("kernel ") for call in calls), "nothing has been launched yet"
        assert not calls["cudaMalloc"] and (reads or not any(calls[wait] for wait in WAITS)), calls
    return after["allocation.all.allocated"] - before["allocation.all.allocated"]


def step_of(model):
    """Returns a training step in which rank 2 is an outlier."""
    x, factor = batch(0, 0).cuda(), (1, 1.1, 1000)[dist.get_rank()]

    def step():
        model.zero_grad()
        (model(x).square().mean() * factor).backward()

    return step


def small_buckets():
    return DistributedDataParallel(net().cuda(), bucket_cap_mb=0.0002)


@pytest.mark.parametrize("path", PATHS)
def test_a_repeated_call_or_step_only_launches(path):
    def body(rank):
        options = {"planned": True, **use_path(path)}
        x = torch.full((48,), float(rank), device="cuda")
        communicator = byzccl.Communicator(device="cuda", **options)
        check_path(path, communicator.all_reduce(x, RULE).report())
        assert only_launches("all_reduce", lambda: communicator.all_reduce(x, RULE).wait()) == 0

        summed = byzccl.Options(RULE, assume_gradients=True, **options)
        group = dist.new_group(backend="byzccl", pg_options=summed)
        dist.all_reduce(x, group=group)
        assert only_launches("backend", lambda: dist.all_reduce(x, group=group)) == 0

        for kind, model, selections in (("DDP", small_buckets(), 1), ("FSDP2", sharded(), 3)):
            # The suspect would make the next steps checks, which allocate.
            robust, step = byzccl.robustify(model, RULE, verify_every=0, **options), step_of(model)
            steps = DDP_WARM_UP if kind == "DDP" else 4  # The watch names the suspect meanwhile.
            for _ in range(steps):
                step()
            assert robust.excluded == (0, 0, steps * selections) and robust.report().planned
            robust.suspects()
            only_launches(f"{kind} without a report to read", step)
            for number in range(2):
                only_launches(f"{kind} {number}", step, reads=True)
            assert robust.excluded == (0, 0, (steps + 3) * selections)

    on_gpus(N, body, nccl=True)


@pytest.mark.parametrize("has_counter", [True, False])
def test_with_the_defaults_a_step_only_launches_and_undoes_ruined_statistics(has_counter):
    def body(rank):
        torch.manual_seed(0)
        norm = torch.nn.BatchNorm1d(8)
        if not has_counter:
            norm.num_batches_tracked = None
        layers = torch.nn.Sequential(torch.nn.Linear(8, 8), norm, torch.nn.Linear(8, 1)).cuda()
        model = DistributedDataParallel(layers, broadcast_buffers=False)
        byzccl.robustify(model)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        torch.manual_seed(1 + rank)
        batches = list(torch.randn(24, 64, 8).cuda())

        def step():
            optimizer.zero_grad()
            model(batches.pop()).square().mean().backward()
            optimizer.step()

        for _ in range(DDP_WARM_UP + 8):  # The results of the first check arrive meanwhile.
            step()
            torch.cuda.synchronize()
            dist.barrier()
        before = norm.running_var.clone()
        batches[-1].mul_(torch.nan if rank == 0 else 1)
        only_launches("defaults", step, reads=True)
        assert torch.equal(norm.running_var, before) == (rank == 0)
        batches[-1].mul_(1e5 if rank < 2 else 1)
        for _ in range(3):  # The hosts learn late that two ranks have had a growth.
            step()
            torch.cuda.synchronize()
            dist.barrier()
        assert (norm.running_var.max() > 1e6) == (rank < 2)

    on_gpus(N, body, nccl=True)


def test_a_ddp_step_with_a_previous_output_only_launches():
    def body(rank):
        model = small_buckets()
        robust = byzccl.robustify(model, "centered_clipping(tau=1)", planned=True, verify_every=0)
        step = step_of(model)
        for _ in range(DDP_WARM_UP):
            step()
        assert robust.report().planned
        only_launches("DDP", step)

    on_gpus(N, body, nccl=True)


@NEEDS_EMULATOR
def test_the_watch_reads_only_the_gradient_of_an_outlier():
    def body(rank):
        model = small_buckets()
        robust, step = byzccl.robustify(model, RULE, planned=True), step_of(model)
        with traced() as calls:
            for _ in range(4):
                step()
        robust.watch.close()
        (suspect,) = robust.suspects()
        assert suspect.rank == 2 and suspect.deviating_parameter in dict(net().named_parameters())
        return calls["aten::_foreach_norm"] > 0

    assert on_gpus(N, body, nccl=True) == [False, False, True]


@NEEDS_EMULATOR
def test_a_bucket_of_the_recipe_launches_what_the_cost_model_assumes():
    rows = json.loads((Path(__file__).parents[2] / "counted_launches.json").read_text())
    (model,) = (row for row in rows if row["path"] == "sketched")
    calls = costs(N, against="faults")["byzccl"]

    def per_bucket(kind):
        return sum(each for call, (each, _) in calls.items() if call.startswith(KINDS[kind]))

    for kind, name in (("kernels", "kernels"), ("NCCL calls", "nccl_groups")):
        assert per_bucket(kind) == model[name][2] - model[name][1], calls
    assert per_bucket("blocking reads") == 0, calls


@NEEDS_EMULATOR
def test_a_group_of_fsdp_takes_twelve_kernels_and_none_rewrites_it():
    def body(rank):
        model = sharded()
        robust, step = byzccl.robustify(model, against="faults"), step_of(model)
        step()
        with traced() as calls:
            step()
        launches = ("kernel ", "ncclAllReduce", "ncclReduceScatter")
        groups = len(robust.reports())
        return {call: count / groups for call, count in calls.items() if call.startswith(launches)}

    own = ("sketch", "add_sketches", "measure_summaries", "decide_bucket")
    check = ("read_results", "collect_evidence", "complete_record", "judge_records")
    wanted = {f"kernel {name}_kernel": 1 for name in (*own, *check, "end_planned")}
    assert on_gpus(N, body, nccl=True)[0] == wanted | {"ncclAllReduce": 2, "ncclReduceScatter": 1}
