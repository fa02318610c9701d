# SPDX-License-Identifier: MIT
"""The adapters for Lightning, Accelerate and Hugging Face's Trainer under FSDP2 and HSDP."""

import re

import lightning
import pytest
import torch
from accelerate import (
    Accelerator,
    DistributedType,
    FullyShardedDataParallelPlugin,
    ParallelismConfig,
)
from accelerate.state import AcceleratorState, PartialState
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

from byzccl.integrations import accelerate as robust_accelerate
from byzccl.integrations.lightning import RobustModelParallelStrategy
from byzccl.integrations.transformers import RobustCallback
from torchrun import N, load, output, torchrun

STEPS = 4
BAD = 3  # as in the examples


def weights_of(module):
    return torch.cat([p.full_tensor().detach().flatten() for p in module.parameters()])


def with_lightning(rule, folder, *, attacked, steps=STEPS, resume=False, replicated=False):
    example = load("lightning_fsdp")
    example.BYZANTINE = BAD if attacked else -1
    torch.manual_seed(0)
    model = example.Regression()
    if replicated:
        model.configure_model = lambda: fully_shard(model.layer, mesh=hsdp_mesh())
    sizes = {"data_parallel_size": N, "tensor_parallel_size": 1}
    strategy = (
        RobustModelParallelStrategy(rule, **sizes) if rule else ModelParallelStrategy(**sizes)
    )
    trainer = lightning.Trainer(
        strategy=strategy,
        accelerator="cpu",
        devices=N,
        max_epochs=steps,
        limit_train_batches=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(model, DataLoader(example.data(), 16), ckpt_path=folder if resume else None)
    trainer.save_checkpoint(folder)
    return weights_of(model), getattr(strategy, "robust", None)


def hsdp_mesh():
    """Each replica has one rank, so that N processes are enough for the rule."""
    return init_device_mesh("cpu", (N, 1), mesh_dim_names=("dp_replicate", "dp_shard_cp"))


def let_accelerate_shard(accelerator, replicated):
    """Accelerate selects FSDP only on accelerators, but its FSDP2 code runs on the CPU."""
    state = accelerator.state
    state.distributed_type = PartialState().distributed_type = DistributedType.FSDP
    state.fsdp_plugin = FullyShardedDataParallelPlugin(fsdp_version=2, sync_module_states=False)
    if replicated:
        # These sizes only make Accelerate use both dimensions of the mesh.
        state.parallelism_config = ParallelismConfig(dp_replicate_size=2, dp_shard_size=2)
        state.device_mesh = hsdp_mesh()


def with_accelerate(rule, folder, *, attacked, steps=STEPS, resume=False, replicated=False):
    AcceleratorState._reset_state(reset_partial_state=True)
    accelerator = Accelerator(cpu=True)
    let_accelerate_shard(accelerator, replicated)
    torch.manual_seed(0)
    net = torch.nn.Linear(8, 4)
    model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1))
    robust = rule and robust_accelerate.robustify(accelerator, model, rule)
    if resume:
        accelerator.load_state(folder)
    rank = accelerator.process_index
    for step in range(STEPS // 2 if resume else 0, steps):
        x = torch.randn(16, 8, generator=torch.Generator().manual_seed(100 * step + rank))
        optimizer.zero_grad()
        loss = (model(x) - x.sum(1, keepdim=True)).square().mean()
        accelerator.backward(-10 * loss if attacked and rank == BAD else loss)
        optimizer.step()
    accelerator.save_state(folder)
    accelerator.wait_for_everyone()
    return weights_of(model), robust


def with_trainer(rule, folder, *, attacked, steps=STEPS, resume=False, replicated=False):
    example = load("transformers_trainer")
    example.BYZANTINE = BAD if attacked else -1
    AcceleratorState._reset_state(reset_partial_state=True)
    torch.manual_seed(0)
    args = TrainingArguments(
        folder,
        use_cpu=True,
        max_steps=steps,
        per_device_train_batch_size=16,
        learning_rate=0.1,
        lr_scheduler_type="constant",
        optim="sgd",
        max_grad_norm=0,
        report_to="none",
        disable_tqdm=True,
    )
    trainer = Trainer(example.Regression(), args, train_dataset=example.data())
    let_accelerate_shard(trainer.accelerator, replicated)
    trainer.is_fsdp_enabled = True
    callback = RobustCallback(trainer, rule)
    if rule:
        trainer.add_callback(callback)
    trainer.train(resume_from_checkpoint=resume)
    trainer.accelerator.wait_for_everyone()
    return weights_of(trainer.model), callback.robust


@pytest.mark.parametrize("replicated", [False, True], ids=["FSDP2", "HSDP"])
@pytest.mark.parametrize("train", [with_lightning, with_accelerate, with_trainer])
def test_mean_is_the_plain_run_a_bad_rank_is_named_and_a_resume_is_exact(
    train, replicated, tmp_path
):
    def body(rank):
        def run(rule, name, **options):
            return train(rule, tmp_path / name, replicated=replicated, **options)

        plain, _ = run(None, "plain", attacked=False)
        torch.testing.assert_close(run("mean", "mean", attacked=False)[0], plain)

        whole, robust = run("guarded_mean(f=1)", "whole", attacked=True)
        assert robust.excluded == (0, 0, 0, STEPS)
        assert [record.rank for record in robust.suspects()] == [BAD]
        assert (whole - plain).norm() < 0.3 * plain.norm()

        run("guarded_mean(f=1)", "halves", attacked=True, steps=STEPS // 2)
        resumed, robust = run("guarded_mean(f=1)", "halves", attacked=True, resume=True)
        assert torch.equal(resumed, whole)
        # The checkpoints of Hugging Face's Trainer do not hold the counts.
        assert robust.excluded[BAD] == (STEPS // 2 if train is with_trainer else STEPS)

    torchrun(body)


def test_the_example_of_lightning():
    said, *_ = torchrun(lambda rank: output(load("lightning_fsdp")))
    weights = re.search(r"weights \[\[(.*)\]\]", said)[1].split(",")
    assert [float(weight) for weight in weights] == pytest.approx([1] * 8, abs=0.02)
    assert "no say: (0, 0, 0, 32)" in said
