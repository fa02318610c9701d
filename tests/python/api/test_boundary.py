# SPDX-License-Identifier: MIT
"""byzccl leaves other models and threads alone, and says so if torch lacks what it needs."""

import dataclasses
import gc
import importlib
import re
import traceback
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from probed import N, batch, corrupt, mlp, only, outcomes, slightly, train
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parametrize
from torch.optim.optimizer import _global_optimizer_pre_hooks, register_optimizer_step_pre_hook
from torch.utils.checkpoint import checkpoint

import byzccl
from byzccl._torch.fsdp import parameter_groups
from byzccl._torch.optim import StepHooks
from byzccl._torch.requirements import require
from ranks import on_ranks

pytestmark = pytest.mark.fresh_ranks  # The tests inspect torch's global state.


def lacks(names, kind=byzccl.InvalidArgument):
    return pytest.raises(kind, match=f"torch {re.escape(torch.__version__)}, .* lacks .*{names}")


def test_the_import_lists_all_names_that_torch_lacks(monkeypatch):
    monkeypatch.delattr(torch._C, "_current_graph_task_id")
    monkeypatch.delattr("torch.distributed.utils._to_kwargs")
    with lacks("_current_graph_task_id, .*_to_kwargs", ImportError):
        importlib.reload(byzccl._torch)


@on_ranks(3)
def test_a_missing_name_refuses_only_the_feature_that_needs_it(monkeypatch):
    ddp, sharded = DistributedDataParallel(mlp()), fully_shard(mlp())
    del ddp._join_config, parameter_groups(sharded)[0]._all_reduce_hook
    with lacks("_join_config"):
        byzccl.robustify(ddp)
    with lacks("_all_reduce_hook"):
        byzccl.robustify(sharded)
    monkeypatch.delattr(torch.library, "_scoped_library")
    robust = byzccl.robustify(ddp := DistributedDataParallel(mlp()))
    train(ddp, 1)
    with lacks("_scoped_library"):
        robust.probe()
    with lacks("_scoped_library"):
        byzccl.robustify(DistributedDataParallel(mlp()), probe_every=5)


@dataclasses.dataclass
class Batch:
    x: torch.Tensor


class Unpacking(torch.nn.Sequential):
    def forward(self, given):
        return super().forward(given.x)


@pytest.mark.parametrize("wrap", [DistributedDataParallel, fully_shard])
@on_ranks(N, limit=150)
def test_steps_keep_no_batch_and_walk_no_stack_until_a_probe(wrap, monkeypatch):
    net = Unpacking(*mlp())
    robust = byzccl.robustify(model := wrap(net))
    with monkeypatch.context() as patch:
        patch.delattr(traceback, "walk_stack")
        for step in range(2):
            given = Batch(batch(step).clone())
            storage = weakref.ref(given.x.untyped_storage())
            model(given).sum().backward()
            del given
            gc.collect()
            assert storage() is None
        given = Batch(batch(2))
        model(given).sum().backward()
    corrupt(net[2], slightly)
    assert outcomes(robust.probe()) == only("device")


@on_ranks(2)
def test_a_freed_batch_affects_only_the_first_probe(rank):
    robust = byzccl.robustify(ddp := DistributedDataParallel(mlp()), "mean")
    ddp(batch(0).clone() if rank == 0 else batch(0)).sum().backward()
    verdicts = robust.probe()
    assert outcomes(verdicts) == ["inconclusive"] * 2 and "probe(loss, batch)" in verdicts[0].reason
    train(ddp, 1)
    assert outcomes(robust.probe()) == ["healthy"] * 2


@on_ranks(2)
def test_optimizer_hooks_leave_other_models_alone_and_go_with_the_last_model(monkeypatch):
    gc.collect()
    before = len(_global_optimizer_pre_hooks)
    for _ in range(2):
        ddp, other = DistributedDataParallel(mlp()), mlp()
        byzccl.robustify(ddp, "mean")
        train(ddp, 1)
        train(other, 1)
        assert [vars(parameter.grad) for parameter in other.parameters()] == [{}] * 6
        assert len(_global_optimizer_pre_hooks) == before + 1
        del ddp
        gc.collect()
        assert len(_global_optimizer_pre_hooks) == before


def test_the_last_model_may_be_collected_while_optimizer_hooks_run():
    owners, calls = [mlp()], []
    optimizer = torch.optim.SGD(mlp().parameters())
    hooks = StepHooks(lambda *_: owners.clear(), lambda *_: None)
    hooks.keep_for(owners[0])
    with register_optimizer_step_pre_hook(lambda *_: calls.append(len(owners))):
        optimizer.step()
    owners.append(mlp())
    hooks.keep_for(owners[0])
    optimizer.step()
    assert calls == [0] and owners == []


@on_ranks(2)
def test_another_thread_trains_during_a_probe():
    other = torch.nn.utils.parametrizations.weight_norm(torch.nn.Linear(2, 2))
    robust = byzccl.robustify(ddp := DistributedDataParallel(mlp()), "mean")
    seen = set()

    def elsewhere():
        x = torch.tensor(3.0, requires_grad=True)
        (y := checkpoint(torch.square, x, use_reentrant=True)).backward()
        seen.add((x.grad.item(), y.grad_fn.name(), other.weight is cached))

    def loss(x):
        pool.submit(elsewhere).result()
        return ddp(x).sum()

    with ThreadPoolExecutor(1) as pool, parametrize.cached():
        cached = other.weight
        assert outcomes(robust.probe(loss, batch(0))) == ["healthy"] * 2
    assert seen == {(6, "CheckpointFunctionBackward", True)}


def test_the_error_says_which_side_is_too_old(monkeypatch):
    with pytest.raises(ImportError, match="Upgrade byzccl"):
        require(torch, "no_such_name")
    monkeypatch.setattr(torch, "__version__", "2.9.1+cpu")
    with pytest.raises(ImportError, match=r"torch 2\.9\.1\+cpu is too old .* to 2\.11\.0"):
        require(torch, "no_such_name")
