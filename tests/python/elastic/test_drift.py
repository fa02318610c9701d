# SPDX-License-Identifier: MIT
"""check_replicas identifies the ranks that have drifted and restores the majority's values."""

import os
import signal
import time

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate, Shard

import byzccl
from byzccl import _C
from byzccl._collectives.reduction_sequence import ReductionSequence
from byzccl._monitor.replicas import drift
from byzccl._monitor.replicas.replica_parts import parts_of
from byzccl.errors import Drift
from ranks import on_ranks, run


def trained() -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    """A model and its optimizer after two steps, the same on every rank."""
    torch.manual_seed(1)
    model = torch.nn.Sequential(
        torch.nn.Linear(6, 5), torch.nn.BatchNorm1d(5), torch.nn.Linear(5, 2)
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.randn(4, 6)).square().sum().backward()
        optimizer.step()
    return model, optimizer


def bits(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> list[list[int]]:
    """Returns the bytes of every tensor that check_replicas compares."""
    tensors = [part.tensor.contiguous().view(-1) for part in parts_of(model, optimizer)]
    return [tensor.view(torch.uint8).tolist() for tensor in tensors]


@pytest.mark.quick
@on_ranks(5)
def test_what_drifted_is_named_and_healed_bit_for_bit(rank, caplog):
    model, optimizer = trained()
    assert byzccl.check_replicas(model, optimizer) == ()
    right = bits(model, optimizer)
    if rank == 3:
        model[2].bias.data.view(torch.int32)[1] ^= 1  # the last bit
        optimizer.state[model[2].weight]["exp_avg"].mul_(2)
        optimizer.param_groups[0]["lr"] = 0.02
        optimizer.param_groups[0]["betas"] = (0.9, 0.9)
    if rank == 1:
        model[1].num_batches_tracked += 1
    found = byzccl.check_replicas(model, optimizer)
    assert bits(model, optimizer) == right
    assert optimizer.param_groups[0]["betas"] == (0.9, 0.999)
    assert type(optimizer.param_groups[0]["foreach"]) is type(None)
    assert [each.partition(". Action")[0] for each in caplog.messages] == [
        "[replicas-healed] replicas differed, and now have what most ranks hold: "
        "rank 1 in 1.num_batches_tracked; rank 3 in 2.bias and 3 more"
    ]
    assert byzccl.check_replicas(model, optimizer) == ()
    assert found == (Drift(1, "1.num_batches_tracked", 1), Drift(3, "2.bias", 4))


@on_ranks(3)
def test_every_rank_raises_and_nothing_changes_without_healing(rank):
    model, _ = trained()
    if rank == 0:
        model[0].weight.data[0, 0] = torch.nan
    before = model[0].weight.data.clone()
    with pytest.raises(byzccl.DriftError, match=r"most ranks hold: rank 0 in 0\.weight") as told:
        byzccl.check_replicas(model, heal=False)
    assert told.value.drifts == (Drift(0, "0.weight", 1),) and told.value.camps == ()
    assert torch.equal(model[0].weight.data, before) or rank == 0


@on_ranks(4)
def test_a_tie_names_the_camps(rank):
    model, _ = trained()
    model[2].weight.data += rank % 2
    with pytest.raises(byzccl.DriftError, match=r"2\.weight.*: ranks 0, 2 \| ranks 1, 3") as told:
        byzccl.check_replicas(model)
    assert told.value.camps == ((0, 2), (1, 3)) and told.value.drifts == ()
    model[2].weight.data[0] = rank  # Now every rank differs.
    with pytest.raises(byzccl.DriftError) as told:
        byzccl.check_replicas(model)
    assert told.value.camps == ((0,), (1,), (2,), (3,))


@on_ranks(3)
def test_each_tensor_has_a_majority_of_its_own(rank):
    """No two of three replicas are equal, and yet all can be healed."""
    model, optimizer = trained()
    right = bits(model, optimizer)
    [model[0].weight, model[0].bias, model[2].weight][rank].data.zero_()
    found = byzccl.check_replicas(model, optimizer)
    assert bits(model, optimizer) == right
    named = [(one.rank, one.first) for one in found]
    assert named == [(0, "0.weight"), (1, "0.bias"), (2, "2.weight")]


@on_ranks(3)
def test_running_statistics_are_each_rank_s_own(rank):
    model, _ = trained()
    model[1].running_mean += rank
    mine = model[1].running_mean.clone()
    assert byzccl.check_replicas(model) == ()
    assert torch.equal(model[1].running_mean, mine)


class Odd(torch.nn.Module):
    """Tensors of every width, shape and layout."""

    def __init__(self) -> None:
        super().__init__()
        kinds = (torch.bool, torch.uint8, torch.int16, torch.int32, torch.int64, torch.float16)
        kinds += (torch.bfloat16, torch.float32, torch.float64, torch.float8_e4m3fn)
        kinds += (torch.complex64, torch.complex128)
        for kind in kinds:
            values = torch.arange(7).to(kind)
            self.register_buffer(str(kind).replace(".", "_"), values)
        self.register_buffer("nothing", torch.empty(0))
        self.register_buffer("scalar", torch.tensor(3.0))
        self.register_buffer("mask", torch.full((3, 3), -torch.inf).triu(1))
        self.register_buffer("turned", torch.arange(12.0).view(3, 4).t())
        self.register_buffer("middle", torch.arange(9.0)[3:8])


def test_every_kind_of_tensor(monkeypatch):
    monkeypatch.setattr(drift, "_PIECE", 12)  # This splits tensors into several pieces.

    def body(rank):
        model = Odd()
        right = {name: value.clone() for name, value in model.state_dict().items()}
        assert byzccl.check_replicas(model) == ()
        if rank == 1:
            for value in model.buffers():
                if value.numel():
                    value.view(-1)[-1:].zero_() if value.is_contiguous() else value[0].fill_(-0.0)
        (found,) = byzccl.check_replicas(model)
        assert found == Drift(1, "torch_bool", len(right) - 2)  # The mask already ends with a zero.
        for name, value in model.state_dict().items():
            wanted = right[name].contiguous().view(-1).view(torch.uint8)
            assert torch.equal(value.contiguous().view(-1).view(torch.uint8), wanted), name
            assert value.stride() == right[name].stride()

    run(3, body)


@on_ranks(5, fresh=True)
def test_a_rank_that_sends_wrong_values_has_one_vote(rank):
    """Rank 0's checksums match the majority's, but it sends wrong values for the repair."""
    model, _ = trained()
    right = [parameter.detach().clone() for parameter in model.parameters()]
    if rank == 4:
        model[0].weight.data.zero_()
    lies = []
    if rank == 0:
        reduce = ReductionSequence.reduce

        def lie(exchanges, tensor, rule, land):
            if rule == "median" and tensor.numel() == 2 * right[0].numel():  # 16 bits each
                lies.append(tensor.add_(1))
            return reduce(exchanges, tensor, rule, land)

        ReductionSequence.reduce = lie
    byzccl.check_replicas(model)
    assert len(lies) == (rank == 0)
    assert all(map(torch.equal, model.parameters(), right))


@on_ranks(3, fresh=True)
def test_values_that_change_on_the_way_are_found_out(rank):
    model, _ = trained()
    if rank == 2:
        model[0].weight.data.zero_()
        take = drift.Part.take
        drift.Part.take = lambda part, flat: take(part, flat + 1)
    with pytest.raises(byzccl.DriftError, match="rank 2 did not keep the majority's values"):
        byzccl.check_replicas(model)


@on_ranks(3)
def test_replicas_of_other_kinds_are_a_mismatch(rank):
    model, optimizer = trained()
    if rank == 1:  # as if the rank had been replaced
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    with pytest.raises(byzccl.MismatchError, match=r"on ranks 0, 2; \d+ on rank 1\. An optim"):
        byzccl.check_replicas(model, optimizer)
    with pytest.raises(byzccl.MismatchError, match="names, shapes or dtypes"):
        byzccl.check_replicas(model.double() if rank == 1 else model)
    model.float()
    wrong = "no optimizer" if rank == 1 else None
    with pytest.raises(ValueError, match="optimizer must be one of torch's, got str"):
        byzccl.check_replicas(model, wrong)
    assert byzccl.check_replicas(model) == ()


@on_ranks(3, lost={1})
def test_a_lost_rank_is_named(rank):
    model, _ = trained()
    byzccl.check_replicas(model, timeout=2)
    if rank == 1:
        os.kill(os.getpid(), signal.SIGSTOP)
    start = time.monotonic()
    with pytest.raises(byzccl.TransportError) as told:
        byzccl.check_replicas(model, timeout=2)
    assert told.value.suspects == (1,) and time.monotonic() - start < 15


@on_ranks(4)
def test_replicas_of_a_shard(rank):
    """As under HSDP, ranks 0 and 2 hold one half of a DTensor, and ranks 1 and 3 the other."""
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    torch.manual_seed(1)
    whole = torch.randn(6, 4)
    mine = whole.chunk(2)[rank % 2].clone()
    model = torch.nn.Linear(4, 6, bias=False)
    shard = DTensor.from_local(mine, mesh, (Replicate(), Shard(0)))
    model.weight = torch.nn.Parameter(shard)
    group = mesh["replicate"].get_group()
    assert byzccl.check_replicas(model, group=group) == ()
    if rank == 3:
        mine[0, 0] = 9
    if rank % 2 == 0:
        assert byzccl.check_replicas(model, group=group) == ()
    else:
        with pytest.raises(byzccl.DriftError, match=r"weight.*: rank 1 \| rank 3"):
            byzccl.check_replicas(model, group=group)


@on_ranks(2)
def test_outside_the_group(rank):
    group = dist.new_group([0])
    if rank == 1:
        with pytest.warns(UserWarning, match="check_replicas"):
            assert byzccl.check_replicas(torch.nn.Linear(2, 2), group=group) == ()


def test_digests():
    x = torch.arange(1000.0)
    threads = torch.get_num_threads()
    whole, part, swapped, again = _C.digests([x, x[:999], x.roll(1), x.clone()]).tolist()
    assert whole == again and len({whole, part, swapped}) == 3
    torch.set_num_threads(4)
    assert _C.digests([x]).tolist() == [whole]
    torch.set_num_threads(threads)
    assert _C.digests([]).tolist() == []
    assert _C.digests([x[::2], x[:0]]).tolist() == [_C.digests([x[::2].clone()]).item(), 0]
