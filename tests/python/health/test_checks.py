# SPDX-License-Identifier: MIT
"""What follows from the checks of a training, for probes and for verification."""

import copy
import json
import math
import os
import signal
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from probed import BAD, N, batch, corrupt, mlp, slightly, train
from torch import nn
from torch.distributed.algorithms.join import Join
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl import _C
from byzccl._base.arguments import to_local
from byzccl._collectives import store_meeting
from ranks import await_events, die, listen, mark, on_ranks
from views import follow

each_check = pytest.mark.parametrize("check", ["probe_every", "verify_every"])
probes_nightly = pytest.mark.parametrize(
    "check", [pytest.param("probe_every", marks=pytest.mark.nightly), "verify_every"]
)


def started(check, every=3, **options):
    ddp = DistributedDataParallel(mlp())
    return ddp, byzccl.robustify(ddp, against="faults", **{check: every}, **options)


def fault(check, net, rank=BAD):
    if check == "verify_every":
        return byzccl.attack.DefectiveKernels(float(dist.get_rank() == rank), kind="scale")
    return corrupt(net[2], slightly, rank)


def flip(tensor, rank=BAD):
    if dist.get_rank() == rank:
        to_local(tensor.detach()).view(torch.int32)[0, 0] ^= 1 << 20


@pytest.mark.quick("verify_every")
@each_check
@on_ranks(N, limit=150)
def test_all_outputs_know_of_a_faulty_device(rank, check, tmp_path):
    said, called, log = listen(), [], tmp_path / "run.jsonl"
    ddp, robust = started(check, on_fault=called.append)
    byzccl.watch(robust, log=log, policy="raise")
    keys, left_out, optimizer = robust.metrics().keys(), 0, train(ddp, 5)
    with fault(check, ddp.module):
        for _ in range(8):
            train(ddp, 1, optimizer=optimizer)
            left_out += BAD not in robust.report().participating
    (verdict,) = robust.verdicts()
    assert called == [verdict] and robust.suspects() == ()
    assert (verdict.rank, verdict.outcome, verdict.last_clean_step) == (BAD, "device", 3)
    metrics = robust.metrics()
    assert metrics.keys() == keys and all(map(math.isfinite, metrics.values()))
    assert metrics["byzccl/faulty_devices"] == metrics["byzccl/left_out"] == 1
    ddp.module[0].state_dict()
    # Probes confirm the device sooner, so that the others have passed a later one without it.
    is_clean_again = check == "probe_every"
    warns = rank == BAD and not is_clean_again
    assert any("is saving may be damaged" in line for line in said) == warns
    state = robust.state_dict()
    assert state["last_clean_step"] == (12 if is_clean_again else 3)
    assert robust.excluded[BAD] == state["excluded"][BAD] == left_out > 0
    if rank == 0:
        entries = [json.loads(line) for line in log.read_text().splitlines()]
        for first in (0, 1):  # A rotation may have taken the start entry.
            shown = follow(entries[first:]).ranks[BAD]
            assert (shown.state, shown.excluded) == (f"faulty since step {verdict.step}", left_out)
    robust.watch.release(BAD)
    train(ddp, 2, optimizer=optimizer)
    assert robust.excluded[BAD] == left_out


@each_check
@on_ranks(N, limit=150)
def test_all_ranks_stop_before_the_same_step_under_fsdp(check):
    net = fully_shard(mlp(), mesh=init_device_mesh("cpu", (N,)))
    robust = byzccl.robustify(net, against="faults", on_fault="raise", **{check: 2})
    words = "still owns a shard .* Restart without it"
    with fault(check, net), pytest.raises(byzccl.FaultyDeviceError, match=words):
        train(net, 6)
    with torch.no_grad():
        net(batch(0))
    with robust.allow_damage():
        return robust.state_dict()["passes"]


@each_check
@on_ranks(N, limit=150)
def test_a_job_on_fewer_ranks_checks_at_once_and_keeps_its_periods(rank, check):
    ddp, robust = started(check, 5)
    train(ddp, 8)
    state, group = robust.state_dict(), dist.new_group([1, 2, 3])
    if rank == 0:
        return
    ddp = DistributedDataParallel(mlp(), process_group=group)
    robust = byzccl.robustify(ddp, against="faults", **{check: 5})
    robust.load_state_dict(state)
    clean = set()
    for _ in range(6):
        clean.add(robust.metrics()["byzccl/last_clean_step"])
        train(ddp, 1)
    assert clean == {5, 8, 10}


@each_check
@pytest.mark.parametrize("enforce", [True, False])
@on_ranks(N, limit=150)
def test_a_damaged_replica_does_not_hide_its_device(check, enforce):
    ddp, robust = started(check, enforce=enforce)
    optimizer = train(ddp, 2)
    flip(ddp.module[0].weight)
    flip(optimizer.state[ddp.module[5].weight]["exp_avg_sq"])
    with fault(check, ddp.module):
        train(ddp, 6, optimizer=optimizer)
    assert [(each.rank, each.outcome) for each in robust.verdicts()] == [(BAD, "device")]
    assert robust.metrics()["byzccl/damaged_replicas"] >= 1
    assert [each.rank for each in robust.check_replicas(optimizer)] == [BAD] * (not enforce)


@probes_nightly
@pytest.mark.parametrize("layout", ["HSDP", "voters"])
@on_ranks(6, limit=150)
def test_ranks_that_share_a_vote_are_healed(check, layout):
    net, mesh = mlp(), init_device_mesh("cpu", (3, 2), mesh_dim_names=("replicate", "shard"))
    model = fully_shard(net, mesh=mesh) if layout == "HSDP" else DistributedDataParallel(net)
    options = {check: 2} | ({} if layout == "HSDP" else {"ranks_per_voter": 2})
    robust = byzccl.robustify(model, against="faults", **options)
    optimizer = train(model, 1)
    flip(optimizer.state[net[0].weight]["exp_avg"], rank=1)
    train(model, 5, optimizer=optimizer)
    assert robust.metrics()["byzccl/damaged_replicas"] == 1
    assert byzccl.check_replicas(net, optimizer, mesh.get_group(0)) == ()


@on_ranks(5, limit=150, lost=[0])
def test_survivors_of_rank_0_heal_a_replica_and_list_a_host(rank, tmp_path):
    os.environ["SLURMD_NODENAME"] = f"node-{rank}"
    ddp, robust = started("verify_every", survive=True, exclude_file=tmp_path / "hosts")
    byzccl.watch(robust, log=tmp_path / "run.jsonl")
    optimizer = train(ddp, 2)
    if rank == 0:
        die()
    flip(ddp.module[0].weight, rank=3)
    train(ddp, 3, optimizer=optimizer)
    with fault("verify_every", ddp.module):
        train(ddp, 7, optimizer=optimizer)
    assert robust.check_replicas(optimizer) == ()
    assert (tmp_path / "hosts").read_text() == f"node-{BAD}\n"
    view = follow(map(json.loads, (tmp_path / "run.jsonl").read_text().splitlines()))
    assert [each.state.partition(" ")[0] for each in view.ranks] == [
        "lost",
        "",
        "faulty",
        "replica",
        "",
    ]


@on_ranks(8, limit=150, lost=[0, 1])
def test_voters_that_have_survived_a_loss_are_healed(rank):
    ddp, robust = started("verify_every", survive=True, ranks_per_voter=2)
    optimizer, weight = train(ddp, 2), ddp.module[0].weight
    if rank < 2:
        die()
    flip(optimizer.state[weight]["exp_avg"], rank=3)
    train(ddp, 6, optimizer=optimizer)
    assert robust.metrics()["byzccl/damaged_replicas"] == 1
    return weight.tolist(), optimizer.state[weight]["exp_avg"].tolist()


@on_ranks(5, limit=150, lost=[0])
def test_a_repair_whose_source_is_lost_waits_for_the_next_check(rank):
    said, (ddp, robust) = listen(), started("verify_every", survive=True)
    optimizer = train(ddp, 2)
    flip(ddp.module[0].weight)
    if rank == 0:
        _C.repair = lambda *_, **__: die()
    train(ddp, 7, optimizer=optimizer)
    assert ("stays damaged until the next check" in str(said)) == (rank == BAD)
    assert robust.check_replicas(optimizer) == ()


@pytest.mark.parametrize(
    "short", [5, 7, 11], ids=["before the check", "before the repair", "never"]
)
@on_ranks(5, limit=150)
def test_replicas_are_healed_in_and_after_a_join_in_which_a_rank_runs_out(rank, short):
    ddp, robust = started("verify_every")
    with Join([ddp]):
        optimizer = train(ddp, 5)
        flip(optimizer.state[ddp.module[0].weight]["exp_avg"])
        train(ddp, short - 5 if rank == 0 else 6, optimizer=optimizer)
    flip(ddp.module[2].weight, rank=3)
    train(ddp, 6, optimizer=optimizer)
    assert optimizer.state[ddp.module[0].weight]["step"] == 6 + (short if rank == 0 else 11)
    # A rank without data verifies nothing, and afterwards Adam's state lets it drift away.
    assert robust.metrics()["byzccl/last_clean_step"] == (15 if short == 11 else 3)
    assert [each.rank for each in robust.check_replicas(optimizer)] == [0] * (short < 11)


@on_ranks(N, limit=150)
def test_no_replica_gets_the_older_values_of_a_rank_that_has_joined(rank):
    ddp, _ = started("verify_every", 1)
    with Join([ddp]):
        optimizer = train(ddp, 3)
        flip(ddp.module[0].weight)
        train(ddp, 2 * (rank > 0), optimizer=optimizer)
    assert optimizer.state[ddp.module[0].weight]["step"] == (5 if rank else 3)


@on_ranks(N, limit=150)
def test_a_resumed_job_keeps_the_momentum_that_each_rank_had_after_a_join(rank):
    def values(every):
        net = mlp()
        optimizer = torch.optim.SGD(net[1:].parameters(), 0.1)
        optimizer.add_param_group({"params": net[0].parameters(), "momentum": 0.9})
        for steps in (3 if rank == 0 else 5, 5):
            net, optimizer = copy.deepcopy((net, optimizer))
            ddp = DistributedDataParallel(net)
            byzccl.robustify(ddp, against="faults", verify_every=every)
            with Join([ddp]):
                train(ddp, steps, optimizer=optimizer)
        return [state["momentum_buffer"].tolist() for state in optimizer.state.values()]

    assert values(3) == values(0)


@on_ranks(2, limit=150)
def test_two_ranks_heal_only_a_faulty_device():
    ddp, robust = started("verify_every", 1, on_fault="warn")
    flip(ddp.module[0].weight, rank=1)
    with fault("verify_every", ddp.module, rank=0):
        optimizer = train(ddp, 3)
    flip(ddp.module[2].weight, rank=0)
    train(ddp, 3, optimizer=optimizer)
    assert robust.metrics()["byzccl/damaged_replicas"] == 2  # Two checks precede the repair.
    assert byzccl.check_replicas(ddp.module[2]) == ()
    with pytest.raises(byzccl.DriftError):
        byzccl.check_replicas(ddp.module[0])


@on_ranks(3, limit=150)
def test_a_kernel_that_fails_everywhere_clears_the_first_device(rank):
    ddp, robust = started("verify_every", 1)
    for bad, outcome in ((BAD, "device"), (rank, "software")):
        with fault("verify_every", ddp.module, bad):
            train(ddp, 4)
        record = robust.watch.ranks()[BAD]
        assert (record.verdict, record.ignored) == (outcome, outcome == "device")


@on_ranks(3, limit=150)
def test_the_advice_knows_of_accumulation_and_of_a_sharded_optimizer():
    ddp, _ = started("verify_every", 4, on_fault="raise")
    optimizer = ZeroRedundancyOptimizer(ddp.parameters(), torch.optim.SGD)

    def take_steps():
        for step in range(12):
            ddp(batch(step)).square().mean().backward()
            for _ in range(step % 2 * 2):  # ZeRO makes one call for each group of parameters.
                optimizer.step()

    take_steps()
    words = "owns a shard .* optimizer step 4 or earlier"
    with fault("verify_every", ddp.module), pytest.raises(byzccl.FaultyDeviceError, match=words):
        take_steps()


@pytest.mark.parametrize("stops", [False, True])
@on_ranks(N, limit=150, fresh=True)
def test_ranks_that_have_joined_act_on_a_verdict_with_the_others(rank, stops):
    called = []
    ddp, robust = started("verify_every", 2, on_fault="raise" if stops else called.append)
    with pytest.raises(byzccl.FaultyDeviceError) if stops else nullcontext(), Join([ddp]):
        optimizer = train(ddp, 2)
        with fault("verify_every", ddp.module):
            train(ddp, (0, 2, 6, 6)[rank], optimizer=optimizer)
    assert len(called) == (not stops) and robust.watch.ranks()[BAD].ignored
    assert (BAD in robust.report().participating) == stops
    return robust.state_dict()["passes"], robust.verdicts()


@on_ranks(N, limit=150)
def test_a_repair_is_postponed_while_one_rank_runs_a_pass_alone(rank):
    ddp, robust = started("verify_every")
    optimizer = train(ddp, 3)
    flip(ddp.module[0].weight)
    train(ddp, 1, optimizer=optimizer)
    if rank == 0:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(store_meeting, "PATIENCE", 0.01)
            robust.watch.look()
    dist.barrier()
    train(ddp, 2, optimizer=optimizer)
    assert robust.check_replicas(optimizer) == ()


@on_ranks(3, limit=150, fresh=True)
def test_a_compiled_optimizer_and_a_model_that_is_frozen_at_times_are_healed():
    ddp, robust = started("verify_every", 2)
    optimizer = torch.optim.SGD(ddp.parameters(), 1, momentum=0.9)
    update = torch.compile(optimizer.step, backend="eager")
    for step in range(7):
        with ddp.no_sync():  # This is how a generator's pass uses its discriminator.
            ddp.requires_grad_(False)(batch(step))
        ddp.requires_grad_()(batch(step)).square().mean().backward()
        update()
        if step == 1:
            flip(optimizer.state[ddp.module[0].weight]["momentum_buffer"])
    assert robust.metrics()["byzccl/damaged_replicas"] == 1
    assert robust.check_replicas(optimizer) == ()


@pytest.mark.quick("DDP")
@pytest.mark.parametrize("layout", ["DDP", "HSDP", "FSDP"])
@on_ranks(6, limit=150)
def test_an_observer_finds_the_replicas_and_a_damaged_one(rank, layout):
    net, mesh = mlp(), init_device_mesh("cpu", (3, 2), mesh_dim_names=("replicate", "shard"))
    if layout != "DDP":
        fully_shard(net, mesh=mesh if layout == "HSDP" else init_device_mesh("cpu", (6,)))
    model, said = DistributedDataParallel(net) if layout == "DDP" else net, listen()
    with byzccl.verify(3) as verifier:
        optimizer = train(model, 5)
        assert said == []
        dist.monitored_barrier()  # The ranks now differ in their counts of calls, as after a Join.
        flip(optimizer.state[net[0].weight]["exp_avg"])
        train(model, 3, optimizer=optimizer)
        assert verifier.state_dict()["last_clean_step"] == (6 if layout == "FSDP" else 3)
        assert (f"replica of rank {BAD}" in str(said)) == (rank == 0 and layout != "FSDP")
        with fault("verify_every", net):
            train(model, 7, optimizer=optimizer)
        optimizer.state_dict()
    assert ("owns a shard" in str(said)) == (rank == 0 and layout != "DDP")
    assert ("is saving may be damaged" in str(said)) == (rank in (0, BAD))


@pytest.mark.parametrize("manual_steps", [False, True])
@on_ranks(3, limit=150)
def test_an_observer_knows_of_a_sharded_optimizer(manual_steps):
    ddp = DistributedDataParallel(mlp())
    optimizer = ZeroRedundancyOptimizer(ddp.parameters(), torch.optim.SGD)
    with byzccl.verify(1, on_fault="raise", manual_steps=manual_steps) as verifier:
        if manual_steps:
            ddp.register_forward_pre_hook(lambda *_: verifier.step())
        with fault("verify_every", ddp), pytest.raises(byzccl.FaultyDeviceError, match="a shard"):
            train(ddp, 6, optimizer=optimizer)


@on_ranks(3, limit=150)
def test_repairs_by_check_replicas_are_on_record(rank, tmp_path):
    ddp, robust = started("verify_every", 0)
    byzccl.watch(robust, log=(log := tmp_path / "run.jsonl"))
    flip(ddp.module[0].weight, rank=1)
    robust.check_replicas(every=2)
    flip(ddp.module[0].weight)
    train(ddp, 3)
    assert robust.metrics()["byzccl/damaged_replicas"] == 2
    if rank == 0:
        view = follow(map(json.loads, log.read_text().splitlines()))
        assert [each.damaged_at for each in view.ranks] == [None, 0, 2]


@on_ranks(N, limit=150)
def test_no_manual_step_is_clean_after_damage_to_all_parameters(rank):
    ddp = DistributedDataParallel(mlp())
    with byzccl.verify(3, manual_steps=True) as verifier:
        ddp.register_forward_pre_hook(lambda *_: verifier.step())
        optimizer = train(ddp, 5)
        dist.monitored_barrier()
        for parameter in ddp.parameters():
            parameter.data *= 1 + (rank == BAD) / 100
        train(ddp, 7, optimizer=optimizer)
    assert verifier.state_dict()["last_clean_step"] == 3


@pytest.mark.parametrize("is_damaged", [False, True])
@on_ranks(3, limit=150)
def test_an_observer_tells_damage_at_the_start_from_differences_by_design(rank, is_damaged):
    net = nn.Sequential(nn.Embedding(2, 4, max_norm=0.1), nn.Linear(4, 4), nn.Linear(4, 4))
    ddp, own = DistributedDataParallel(net), nn.Parameter(torch.full((4,), float(rank)))
    optimizer = torch.optim.SGD([*net.parameters(), own])
    net[1].bias.data += is_damaged and rank == 0
    with byzccl.verify(3) as verifier:
        for step in range(8):
            (ddp(torch.tensor([int((rank, step) == (1, 2))])) * own).sum().backward()
            optimizer.step()
    assert verifier.state_dict()["last_clean_step"] == (None if is_damaged else 6)


@on_ranks(N, limit=150)
def test_an_observer_takes_no_rank_with_fewer_steps_for_damaged(rank):
    for may_differ in ("*", None):
        ddp, said = DistributedDataParallel(mlp()), listen()
        with byzccl.verify(3, may_differ=may_differ) as verifier:
            with Join([ddp]):
                optimizer = train(ddp, 4 if rank == BAD else 5)
            train(ddp, 10, optimizer=optimizer)
        metrics = verifier.metrics()
        assert metrics["byzccl/damaged_replicas"] == 0
        assert (metrics["byzccl/last_clean_step"] >= 9) == bool(may_differ)
        assert str(said).count("as under Join") == (rank == 0 and not may_differ)


def trained(way, rank, **options):
    net = mlp()
    net.average = nn.Parameter(torch.zeros(4), requires_grad=False)
    ddp = DistributedDataParallel(net)
    robust = byzccl.robustify(ddp, against="faults", **options)
    optimizer = torch.optim.AdamW(net.parameters())
    if way == "ZeRO":
        optimizer = ZeroRedundancyOptimizer(net.parameters(), torch.optim.AdamW)
    with Join([ddp]) if way == "Join" else nullcontext():
        for _ in range(2 if (way, rank) == ("Join", 1) else 5):
            train(ddp, 1, optimizer=optimizer)
            if way == "local SGD":
                with ddp.no_sync():
                    train(ddp, 1, optimizer=optimizer)
            if (way, rank) == ("average", 0):
                with torch.no_grad():
                    own = net[5].bias.clone()
                    net[5].bias.copy_(net.average.lerp_(own, 0.1))
                    ddp(batch(0))
                    net[5].bias.copy_(own)
    return [each.tolist() for each in net.parameters()], robust.metrics()["byzccl/damaged_replicas"]


@probes_nightly
@pytest.mark.parametrize("way", ["local SGD", "average", "ZeRO", "Join"])
@on_ranks(N, limit=150)
def test_what_differs_by_design_is_left_alone(rank, check, way):
    assert trained(way, rank, **{check: 2}) == trained(way, rank)


@each_check
@pytest.mark.parametrize("way", ["clamped", "untrained", "unfrozen later"])
@on_ranks(N, limit=150)
def test_what_one_rank_changes_on_purpose_is_left_alone_beside_damage(rank, check, way):
    def values(**options):
        net = mlp()
        net.average = nn.Parameter(torch.zeros(4), requires_grad=way != "unfrozen later")
        net.unused = nn.Parameter(torch.zeros(2, 2))
        ddp = DistributedDataParallel(net, find_unused_parameters=True)
        robust = byzccl.robustify(ddp, against="faults", **options)
        optimizer = torch.optim.AdamW(net.requires_grad_().parameters())
        for step in range(9):
            # No other value depends on this parameter, so its repair restores the whole training.
            net.unused.grad = torch.ones(2, 2)
            optimizer.step()
            train(ddp, 1, optimizer=optimizer)
            if options and step == 4:
                flip(net.unused, rank=0)
            if rank == 0 and way == "clamped":
                net[5].bias.detach().clamp_(-0.01, 0.01)
            elif rank == 0:
                net.average.data.lerp_(net[5].bias.data, 0.1)
        assert robust.metrics()["byzccl/damaged_replicas"] == bool(options)
        return [each.tolist() for each in net.parameters()]

    said = listen()
    assert values(**{check: 3}) == values()
    assert str(said).count("It is left alone") == (rank == 0)


@on_ranks(5, limit=150)
def test_a_parameter_that_one_rank_keeps_is_still_healed_on_another(rank):
    ddp, robust = started("verify_every")
    optimizer, weight = train(ddp, 2), ddp.module[0].weight
    for row in range(3 * (rank == 0)):
        weight.detach()[row] = 0
    flip(weight)
    flip(ddp.module[2].weight, rank=0)
    train(ddp, 4, optimizer=optimizer)
    assert [(each.rank, each.first, each.tensors) for each in robust.check_replicas(optimizer)] == [
        (0, "0.weight", 1)
    ]


@on_ranks(3, limit=150, fresh=True)
def test_probes_return_after_a_slow_loader(rank):
    ddp, robust = started("probe_every", 2, verify_every=0)
    store_meeting.PATIENCE = 0.001
    for step in range(12):
        if rank == 1 and step >= 2:
            await_events(f"forward{step}")
        loss = ddp(batch(step)).square().mean()
        mark(f"forward{step}")
        loss.backward()
    store_meeting.PATIENCE = 60
    assert (robust.metrics()["byzccl/missed_checks"], robust.metrics()["byzccl/checks"]) == (1, 0)
    train(ddp, 11)
    assert robust.metrics()["byzccl/last_clean_step"] == 22


@on_ranks(3, limit=150, fresh=True)
def test_a_signal_in_a_probe_reaches_the_program_and_probes_go_on(rank):
    def preempt(number, frame):
        raise LookupError

    signal.signal(signal.SIGTERM, preempt)
    ddp, robust = started("probe_every", 2)
    train(ddp, 2)
    if rank == 1:
        hook = ddp.module.register_forward_hook(lambda *_: signal.raise_signal(signal.SIGTERM))
        with hook, pytest.raises(LookupError) as raised:
            ddp(batch(0))
        assert any(entry.name == "raise_interrupt" for entry in raised.traceback)
    train(ddp, 3)
    assert robust.metrics()["byzccl/last_clean_step"] == 4
