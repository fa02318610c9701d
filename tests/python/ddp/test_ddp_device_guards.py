# SPDX-License-Identifier: MIT
"""The guards that robustify adds on a CUDA device, switched on here for the CPU."""

import copy
import pickle

import pytest
import torch

import byzccl
from byzccl import _C
from byzccl._collectives import launch_order
from byzccl._training import checkpoints
from ranks import on_ranks, run
from replicas import gradients, model, once


def test_the_launch_order_matters_if_torch_has_collectives_in_the_backward_pass(monkeypatch):
    for name in launch_order.SETTINGS:
        monkeypatch.delenv(name, raising=False)

    def body(rank):
        ddp = model()
        assert not launch_order.matters_for(ddp)
        assert launch_order.matters_for(model(find_unused_parameters=True))
        assert launch_order.matters_for(model(static_graph=True))
        for name in launch_order.SETTINGS:
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv(name, "1")
                assert launch_order.matters_for(ddp)
        ddp.module.norm = torch.nn.SyncBatchNorm(4)
        assert launch_order.matters_for(ddp)

    run(1, body)


@on_ranks(2)
def test_a_hook_that_keeps_the_launch_order_has_sent_each_bucket_before_the_next(rank):
    ddp, plain = model(), model()
    communicator = byzccl.Communicator()
    sent = []
    hook = _C.ReducerHook(
        ddp.reducer,
        communicator._open(),
        _C.Rule("mean"),
        list(ddp.module.named_parameters()),
        tamper=lambda bucket: sent.append(communicator.bytes_sent),
        keeps_launch_order=True,
    )
    for step in range(2):  # DDP has one bucket in its first step.
        sent.clear()
        once(ddp, rank, step)
        once(plain, rank, step)
    assert hook.error() is None
    assert len(sent) > 1 and sent == sorted(set(sent))
    torch.testing.assert_close(gradients(ddp), gradients(plain))


@on_ranks(1)
def test_a_model_is_not_saved_once_a_failed_reduction_has_left_nan_in_it(rank):
    ddp = model()
    robust = byzccl.robustify(ddp, "mean", on_fault="warn")
    checkpoints.guard(ddp.module, robust)
    robust._hook.read_reports_late(True)
    once(ddp, rank, 0)
    assert robust._hook.unread == 1
    saved = copy.deepcopy(ddp.state_dict())
    assert robust._hook.unread == 0  # It has waited for the step.

    name, parameter = next(ddp.module.named_parameters())
    parameter.detach().fill_(float("nan"))
    assert ddp.state_dict().keys() == saved.keys()  # No reduction has failed.
    robust.communicator.abort("the test ends it")
    with pytest.raises(RuntimeError, match="the test ends it"):
        once(ddp, rank, 1)
    for saves in (ddp, ddp.module):
        with pytest.raises(byzccl.Error, match=f"{name} contains NaN.*the test ends it"):
            saves.state_dict()

    pickled = pickle.dumps(ddp.module)
    assert b"byzccl" not in pickled
    assert pickle.loads(pickled).state_dict()[name].isnan().all()
    ddp.load_state_dict(saved)
    torch.testing.assert_close(ddp.state_dict(), saved)
