# SPDX-License-Identifier: MIT
"""probe_every through the adapters for Lightning, Accelerate and Hugging Face's Trainer."""

from itertools import product

import lightning
import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from adapters import let_accelerate_shard
from lightning.pytorch.loggers import Logger
from probed import BAD, bits, corrupt, logged, mlp, seed_all, slightly
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader
from trainers import hugging_face_trainer, lightning_trainer
from transformers import GPT2Config, GPT2LMHeadModel

import byzccl
from byzccl.integrations import accelerate as robust_accelerate
from byzccl.integrations.lightning import RobustDDPStrategy, RobustModelParallelStrategy
from byzccl.integrations.transformers import RobustCallback
from torchrun import N, torchrun

RULE, STEPS = "clipped_mean(f=1)", 3


class Regression(lightning.LightningModule):
    def __init__(self, is_sharded):
        super().__init__()
        self.net, self.is_sharded = mlp(), is_sharded

    def configure_model(self):
        if self.is_sharded:
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def training_step(self, x, index):
        loss = self.net(x).square().mean()
        self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


class Recorder(Logger):
    name, version = "recorder", 0

    def __init__(self):
        self.calls = []

    def log_metrics(self, metrics, step=None):
        self.calls.append((step, metrics))

    def log_hyperparams(self, params):
        pass


def with_lightning(mode, folder, prepare, **options):
    model = Regression(mode == "FSDP2")
    prepare(model.net[2])
    if mode == "DDP":
        strategy = RobustDDPStrategy(RULE, options)
    else:
        sizes = {"data_parallel_size": N, "tensor_parallel_size": 1}
        strategy = RobustModelParallelStrategy(RULE, options, **sizes)
    trainer = lightning_trainer(
        strategy, logger=Recorder(), log_every_n_steps=1, max_steps=STEPS, accumulate_grad_batches=2
    )
    trainer.fit(model, DataLoader(torch.randn(16 * N * STEPS, 16), 8))
    assert [step for step, keys in trainer.logger.calls if "byzccl/checks" in keys] == [0, 1, 2]
    return (bits(model), trainer.callback_metrics["loss"].item()), strategy.robust


def gpt():
    torch.manual_seed(0)
    return GPT2LMHeadModel(
        GPT2Config(vocab_size=64, n_positions=16, n_embd=32, n_layer=2, n_head=2)
    )


def with_accelerate(mode, folder, prepare, **options):
    """The model gets no labels, so it returns logits and a cache."""
    AcceleratorState._reset_state(reset_partial_state=True)
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    let_accelerate_shard(accelerator, mode)
    net = gpt()
    prepare(net.transformer.h[1].mlp.c_fc)
    model, optimizer = accelerator.prepare(net, torch.optim.AdamW(net.parameters()))
    robust = robust_accelerate.robustify(accelerator, model, RULE, **options)
    seed_all(dist.get_rank())
    for _ in range(2 * STEPS):
        tokens = torch.randint(64, (4, 8 + dist.get_rank()))
        with accelerator.accumulate(model):
            accelerator.backward(model(input_ids=tokens).logits.square().mean())
            optimizer.step()
            optimizer.zero_grad()
    robust.model = model  # A probe after the training needs the wrapper alive.
    return bits(net), robust


def with_trainer(mode, folder, prepare, **options):
    net = gpt()
    prepare(net.transformer.h[1].mlp.c_fc)
    trainer = hugging_face_trainer(
        net,
        [{"input_ids": row, "labels": row} for row in torch.randint(64, (64, 12))],
        folder,
        max_steps=STEPS,
        per_device_train_batch_size=4,
        gradient_checkpointing=True,
        gradient_checkpointing_kwargs={"use_reentrant": True},
        ddp_find_unused_parameters=False,
        optim="adamw_torch",
        save_strategy="no",
        logging_steps=STEPS,
    )
    trainer.is_fsdp_enabled = let_accelerate_shard(trainer.accelerator, mode)
    trainer.add_callback(callback := RobustCallback(trainer, RULE, **options))
    loss = trainer.train().training_loss
    assert callback.robust.metrics().items() <= trainer.state.log_history[0].items()
    return (bits(net), loss), callback.robust


@pytest.mark.parametrize(
    ("train", "mode"), [*product([with_lightning, with_accelerate, with_trainer], ["DDP", "FSDP2"])]
)
def test_probes_keep_the_bits_and_name_a_faulty_device(train, mode, tmp_path):
    def body(rank):
        def run(prepare=lambda layer: None, **options):
            seed_all(0)
            return train(mode, tmp_path, prepare, **options)

        plain, _ = run()
        with logged() as said:
            probed, robust = run(probe_every=1)
        assert probed == plain and said == []
        assert [verdict.outcome for verdict in robust.probe()] == ["healthy"] * N
        _, robust = run(lambda layer: corrupt(layer, slightly), probe_every=2, on_fault="warn")
        return [record.rank for record in robust.watch.ranks() if record.verdict == "device"]

    assert torchrun(body, limit=240) == [[BAD]] * N


def test_the_loggers_of_a_trainer_get_the_fault_that_stops_it(tmp_path):
    def body(rank):
        rows = [{"input_ids": row, "labels": row} for row in torch.randint(64, (64, 12))]
        trainer = hugging_face_trainer(gpt(), rows, tmp_path, max_steps=STEPS, logging_steps=100)
        corrupt(trainer.model.transformer.h[1].mlp.c_fc, slightly)
        trainer.add_callback(RobustCallback(trainer, RULE, probe_every=1, on_fault="raise"))
        with pytest.raises(byzccl.FaultyDeviceError):
            trainer.train()
        return trainer.state.log_history[-1]["byzccl/faulty_devices"]

    assert torchrun(body, limit=240) == [1] * N
