# SPDX-License-Identifier: MIT
"""The API of release 0.1.0 still works."""

import importlib
import pickle
import warnings

import pytest
import torch
import torch.distributed as dist

import byzccl
from byzccl._pickles import MOVED_MODULES
from ranks import on_ranks, run
from replicas import gradients, model, train


def test_pre_aggregations_have_their_old_module():
    from byzccl.before import Nnm

    assert Nnm is byzccl.Nnm and byzccl.before.Clip is byzccl.Clip


@pytest.mark.parametrize(("old", "new"), MOVED_MODULES.items())
def test_a_moved_module_is_the_same_under_its_old_name(old, new):
    module = importlib.import_module(f"byzccl.{new}")
    assert getattr(byzccl, old) is module is importlib.import_module(f"byzccl.{old}")
    assert module.__spec__.name == f"byzccl.{new}"


def test_a_pickle_may_name_a_moved_module():
    assert pickle.loads(b"cbyzccl.suspicion\nRankRecord\n.") is byzccl.RankRecord


def test_an_option_that_a_pickle_marks_as_omitted_loads_as_none():
    assert pickle.loads(b"\x80\x02cbyzccl._inputs.defaults\nDefaultFalse\nK\x00\x85\x81.") is None


@pytest.mark.parametrize("handled", [TypeError, AttributeError, byzccl.InvalidArgument])
def test_a_wrong_type_reaches_the_handlers_of_both_releases(handled):
    with pytest.raises(handled, match="got None") as caught:
        byzccl.aggregate(None, "median")
    assert isinstance(pickle.loads(pickle.dumps(caught.value)), handled)


@pytest.mark.quick
@on_ranks(3)
def test_the_tamper_argument_warns_and_alters_the_gradient(rank):
    ddp = model(broadcast_buffers=False)
    with pytest.warns(DeprecationWarning, match="byzccl.attack.inject") as caught:
        robust = byzccl.ddp.robustify(
            ddp, "guarded_mean(f=1)", tamper=lambda x: x.mul_(1e6 if rank == 1 else 1)
        )
    assert [one.filename for one in caught if one.category is DeprecationWarning] == [__file__]
    train(ddp, rank, 2)
    assert robust.excluded[1] == 2 and gradients(ddp).abs().max() < 1e3


def test_the_deceit_argument_warns_and_alters_messages():
    def body(rank):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", DeprecationWarning)
            deceit = "tamper" if rank == 0 else "none"
            communicator = byzccl.Communicator(integrity="none", deceit=deceit)
        assert any("deceit=" in str(one.message) for one in caught) == (rank == 0)
        x = torch.ones(3000)
        communicator.all_reduce(x, "median").wait()
        dist.barrier()
        return float(x.min())

    assert run(3, body) == [1, -1, -1]


@on_ranks(3)
def test_an_assigned_error_holds_until_the_next_step(rank):
    ddp = model(broadcast_buffers=False)
    robust = byzccl.ddp.robustify(ddp, "median")
    robust.error = own = RuntimeError("the program's own")
    assert robust.error is own
    train(ddp, rank, 1)
    assert robust.error is None
