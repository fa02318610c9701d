# SPDX-License-Identifier: MIT
"""Under byzccl.verify(), a step is one iteration of the script, and the same on all ranks."""

import gc
import itertools
import socket
import threading

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer, _apply_optimizer_in_backward
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, AdamW

import byzccl
from byzccl.attack import DefectiveKernels
from ranks import await_events, free_port, listen, mark, on_ranks, run

STEPS, FIRST_BAD = 60, 42


def network():
    return nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))


def backward(model):
    (model(x := torch.randn(8, 8)) - x).square().mean().backward()


def train(model, optimizer, steps=1):
    for _ in range(steps):
        optimizer.zero_grad()
        backward(model)
        optimizer.step()


def probe(steps, wrap=lambda net: net):
    train(head := wrap(nn.Linear(8, 8)), SGD(head.parameters()), steps)


# Each way to train is a generator that runs one iteration at a time.


def a_call_for_each_group(model, rank):
    optimizer = AdamW([{"params": [each]} for each in model.parameters()])
    groups = optimizer.param_groups
    while True:
        backward(model)
        for group in groups:
            optimizer.param_groups = [group]
            optimizer.step()
            group["params"][0].sum()  # Autograd records this, as it would a forward pass.
        optimizer.param_groups = groups
        yield


def repeated_and_empty_calls(model, rank):
    optimizer = AdamW(model.parameters())
    while True:
        train(model, optimizer)
        optimizer.step()
        optimizer.zero_grad()
        for _ in range(9 * rank):
            optimizer.step()
        yield


def a_wrapped_optimizer(model, rank):
    optimizer = ZeroRedundancyOptimizer(model.parameters(), AdamW)
    while True:
        yield train(model, optimizer)


def a_closure_with_several_passes(model, rank):
    optimizer = SGD(model.parameters())
    while True:
        optimizer.zero_grad()
        yield optimizer.step(lambda: [backward(model) for _ in range(2)])


def two_models(model, rank):
    critic = DistributedDataParallel(network())
    first, second = AdamW(model.parameters()), AdamW(critic.parameters())
    while True:
        train(model, first)
        yield train(critic, second)


def probes_on_rank_0(model, rank):
    optimizer = AdamW(model.parameters())
    for step in itertools.count():
        if step % 10 == 0:
            probe(30 * (rank == 0))
            dist.barrier()
        yield train(model, optimizer)


def probes_of_different_lengths(model, rank):
    optimizer = AdamW(model.parameters())
    for step in itertools.count():
        probe({0: 2 + 3 * rank, 12: 20 + 9 * rank}.get(step, 0))
        yield train(model, optimizer)


def a_probe_on_two_ranks(model, rank):
    optimizer, group = AdamW(model.parameters()), dist.new_group([0, 1])
    for step in itertools.count():
        if step == 12 and rank < 2:
            probe(30, lambda net: DistributedDataParallel(net, process_group=group))
        yield train(model, optimizer)


def a_probe_on_all_ranks(model, rank):
    optimizer = AdamW(model.parameters())
    for step in itertools.count():
        if step == 12:
            probe(50, DistributedDataParallel)
        yield train(model, optimizer)


def an_online_probe_that_steps_first(model, rank):
    head = nn.Linear(8, 8)
    optimizer, own = AdamW(model.parameters()), AdamW(head.parameters())
    while True:
        train(head, own, 3 * (rank == 0))
        yield train(model, optimizer)


def a_new_optimizer_in_each_step(model, rank):
    while True:
        yield train(model, SGD(model.parameters()))


def three_phases(model, rank):
    first, second = model.module
    for optimizer in AdamW(first.parameters()), SGD(first.parameters()):
        for _ in range(6):
            yield train(model, optimizer)
    last = SGD(second.parameters())
    while True:
        yield train(model, last)


def steps_in_the_backward_pass(model, rank):
    net = model.module
    for parameter in net.parameters():
        parameter.register_hook(lambda x: dist.all_reduce(x := x.contiguous().clone()) or x)
    _apply_optimizer_in_backward(AdamW, net.parameters(), {})
    while True:
        yield backward(net)


def collectives_that_torch_does_not_see(model, rank):
    byzccl.robustify(model, "mean")
    optimizer = AdamW(model.parameters())
    while True:
        yield train(model, optimizer)


WAYS = [
    a_call_for_each_group,
    repeated_and_empty_calls,
    a_wrapped_optimizer,
    a_closure_with_several_passes,
    two_models,
    probes_on_rank_0,
    probes_of_different_lengths,
    a_probe_on_two_ranks,
    a_probe_on_all_ranks,
    an_online_probe_that_steps_first,
    a_new_optimizer_in_each_step,
    three_phases,
    steps_in_the_backward_pass,
    collectives_that_torch_does_not_see,
]


@pytest.mark.parametrize("way", WAYS)
def test_all_ranks_count_the_scripts_steps_and_stop_together(way):
    def body(rank):
        said, stopped = listen(), []
        with byzccl.verify(5, on_fault=lambda _: stopped.append(step)) as verifier:
            iterations = way(DistributedDataParallel(network()), rank)
            torch.manual_seed(rank)
            for step in range(STEPS):
                assert step > FIRST_BAD or said == []
                with DefectiveKernels(rank == 2 and step >= FIRST_BAD, "mean"):
                    next(iterations)
        (verdict,) = verifier.verdicts()
        return verifier.state_dict()["step"], verdict.rank, verdict.last_clean_step, stopped

    first, *others = run(3, body, limit=300)
    assert others == [first] * 2 and first[:3] == (STEPS, 2, 40) and len(first[3]) == 1


def test_all_ranks_have_the_largest_count_after_uneven_inputs():
    def body(rank):
        model, said = DistributedDataParallel(network()), listen()
        optimizer = SGD(model.parameters())
        with byzccl.verify(5) as verifier:
            for batches in (0, 4, 7), (9, 3, 8), (7, 7, 7):
                with model.join():
                    train(model, optimizer, batches[rank])
        return [verifier.state_dict()[key] for key in ("step", "last_clean_step")], said

    assert run(3, body, limit=300) == [([23, 20], [])] * 3


def test_one_process_returns_to_its_count_after_a_probe():
    optimizer = SGD((net := network()).parameters())
    with byzccl.verify(5) as verifier:
        train(net, optimizer, 12)
        probe(50)
        train(net, optimizer)
        assert verifier.state_dict()["last_clean_step"] == 12
        train(net, optimizer, 5)
    assert [verifier.state_dict()[key] for key in ("step", "last_clean_step")] == [18, 15]


def test_steps_with_unseen_passes_are_counted():
    optimizer = SGD((net := network()).parameters())
    with byzccl.verify(5) as verifier:
        for step in range(33):
            if step % 15 == 0:
                backward(net)
            optimizer.step()
    assert verifier.state_dict()["step"] == 33


def test_backward_is_wrapped_only_until_the_first_step():
    plain, optimizer = torch.autograd._engine_run_backward, SGD((net := network()).parameters())
    with byzccl.verify():
        train(net, optimizer)
        assert torch.autograd._engine_run_backward is plain


def test_an_optimizer_in_another_thread_is_reported_early(caplog):
    optimizer = SGD((net := network()).parameters())
    with byzccl.verify():
        (thread := threading.Thread(target=train, args=(net, optimizer, 20))).start()
        thread.join()
        assert "steps in another thread" in caplog.text
    assert len(caplog.messages) == 1


def test_a_rank_without_an_optimizer_is_reported_early():
    def body(rank):
        model, said = DistributedDataParallel(network()), listen()
        optimizer = SGD(model.parameters())
        with byzccl.verify():
            for _ in range(20):
                train(model, optimizer) if rank == 1 else backward(model)
            return ["not every rank has stepped" in each for each in said]

    assert run(3, body, limit=300) == [[], [True], []]


def test_a_job_ends_quietly_in_any_order(tmp_path, capfd):
    def body(rank):
        said = listen()
        for k, (steps, order) in enumerate(
            itertools.product((1, 5, 6, 7), itertools.permutations(range(3)))
        ):
            verifier = byzccl.verify(5, log=tmp_path / "run.jsonl")
            probe(3 * (rank == k == 0))  # Steps before the process group are not the job's.
            dist.init_process_group("gloo", f"tcp://127.0.0.1:{ports[k]}", rank=rank, world_size=2)
            train(model := DistributedDataParallel(network()), SGD(model.parameters()), steps)
            dist.barrier()
            if rank == 1:  # Rank 0 hosts the store, and ends first.
                await_events(f"ended{k}")
                with pytest.raises(ConnectionRefusedError):
                    socket.create_connection(("127.0.0.1", ports[k]))
            for index in order:
                (dist.destroy_process_group, verifier.metrics, verifier.close)[index]()
            assert verifier.state_dict()["step"] == steps
            del model, verifier
            gc.collect()  # The store lives as long as anything refers to it.
            mark(f"ended{k}")
        return said

    ports = list({free_port() for _ in range(48)})  # Each of the 24 jobs needs its own.
    assert run(2, body, init=False, limit=300) == [[], []]
    errors = capfd.readouterr().err
    assert "TCPStore" not in errors and "Traceback" not in errors, errors


@on_ranks(2)
def test_an_optimizer_may_hold_parameters_that_are_still_lazy():
    said, model = listen(), DistributedDataParallel(network())
    optimizer = AdamW([*model.parameters(), *nn.LazyLinear(8).parameters()])
    with byzccl.verify(3) as verifier:
        train(model, optimizer, 9)
        dist.barrier()
    assert (said, verifier.state_dict()["last_clean_step"]) == ([], 6)
