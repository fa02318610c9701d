# SPDX-License-Identifier: MIT
"""Copies of a robustified DDP made by copy, pickle or torch report that they are not connected."""

import copy
import io
import pickle

import pytest
import torch
from torch.optim.swa_utils import AveragedModel, update_bn

import byzccl
from ranks import on_ranks
from replicas import batch, gradients, model, once, train

NOT_CONNECTED = "is a copy of one that was robustified, and is not connected"


def by_torch(ddp):
    file = io.BytesIO()
    torch.save(ddp, file)
    file.seek(0)
    return torch.load(file, weights_only=False)


COPIES = {
    "deepcopy": copy.deepcopy,
    "copy": copy.copy,
    "pickle": lambda ddp: pickle.loads(pickle.dumps(ddp)),
    "torch.save": by_torch,
    "AveragedModel": lambda ddp: AveragedModel(ddp).module,
    "copy_of_a_copy": lambda ddp: copy.deepcopy(pickle.loads(pickle.dumps(ddp))),
    "copy_of_a_refusing_copy": lambda ddp: copy.deepcopy(refused(copy.deepcopy(ddp))),
}
OPTIONS = {
    "default": {},
    "unused": {"find_unused_parameters": True},
    "static_graph": {"static_graph": True},
    "bucket_view": {"gradient_as_bucket_view": True},
}


def refused(ddp):
    for _ in range(2):
        with pytest.raises(RuntimeError, match=NOT_CONNECTED):
            once(ddp, 0, 0)
    return ddp


# The other deep copies consist of these two. A shallow copy shares its parameters with the
# original, so both Reducers run.
CASES = {(how, options) for how in ("deepcopy", "pickle") for options in OPTIONS}
CASES |= {(how, "default") for how in COPIES}


@pytest.mark.parametrize(("how", "options"), sorted(CASES))
@on_ranks(3)
def test_a_copy_refuses_to_be_trained_until_it_is_robustified(rank, how, options):
    ddp = model(**OPTIONS[options])
    byzccl.ddp.robustify(ddp, "krum(f=0)")
    train(ddp, rank, 2)
    twin = COPIES[how](ddp)
    ddp.eval(), twin.eval()
    x = batch(rank, 9)
    out = twin(x)  # with gradients on, but no backward pass
    assert torch.equal(out, ddp(x)) or how == "copy_of_a_refusing_copy"
    ddp.train(), twin.train()

    refused(twin)
    robust = byzccl.ddp.robustify(twin, "krum(f=0)")
    with pytest.raises(byzccl.InvalidArgument, match="communication hook already"):
        byzccl.ddp.robustify(twin, "mean")
    if how == "copy":  # It shares the original's parameters.
        once(twin, rank, 3)
        assert robust.report().rule == "krum(f=0)"
        return gradients(twin)
    again = train(twin, rank, 2)
    wanted = train(ddp, rank, 2)
    assert all(torch.equal(a, b) for a, b in zip(again, wanted, strict=True))
    assert robust.report().step == 1
    return again[-1]


@on_ranks(2)
def test_a_copy_refuses_a_direct_call_of_forward(rank):
    ddp = model()
    byzccl.ddp.robustify(ddp, "mean")
    other = copy.deepcopy(ddp)
    with pytest.raises(RuntimeError, match=NOT_CONNECTED):
        other.forward(batch(rank, 0)).sum().backward()


@on_ranks(1)
def test_a_failed_robustify_leaves_the_copy_refusing():
    ddp = model()
    byzccl.ddp.robustify(ddp, "mean")
    twin = copy.deepcopy(ddp)
    with pytest.raises(byzccl.InvalidArgument, match="did you mean krum"):
        byzccl.ddp.robustify(twin, "kurm(f=0)")
    refused(twin)


@on_ranks(2)
def test_a_copy_is_reduced_nowhere_and_averages_as_usual(rank):
    ddp = model()
    byzccl.ddp.robustify(ddp, "median")
    average = AveragedModel(ddp)
    for step in range(3):
        once(ddp, rank, step)
        average.update_parameters(ddp)
    update_bn([batch(rank, 5)], average)
    assert all(p.isfinite().all() for p in average.parameters())
    with average.module.no_sync():
        once(average.module, rank, 1)  # DDP reduces nothing here, so there is nothing to refuse
    refused(average.module)


@on_ranks(1)
def test_the_handle_is_copied_as_not_connected():
    robust = byzccl.ddp.robustify(model(), "mean")
    for twin in (copy.deepcopy(robust), pickle.loads(pickle.dumps(robust))):
        with pytest.raises(byzccl.Error, match=NOT_CONNECTED):
            twin.report()
    for how in (copy.copy, copy.deepcopy, pickle.dumps):
        with pytest.raises(byzccl.Error, match="cannot be copied"):
            how(robust.communicator)
