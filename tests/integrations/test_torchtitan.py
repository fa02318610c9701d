# SPDX-License-Identifier: MIT
"""A model that torchtitan has built and parallelized. Its Trainer itself needs a GPU."""

from unittest.mock import Mock

import pytest
import torch
import torch.distributed.checkpoint as dcp
import torchtitan.distributed.parallel_dims
from torch.distributed.fsdp import FSDPModule
from torchtitan.config import JobConfig
from torchtitan.distributed import ParallelDims
from torchtitan.models.llama3 import Transformer, TransformerModelArgs, parallelize_llama
from torchtitan.train import Trainer

import byzccl
from ranks import run
from torchrun import N, load


def model_part(replicas: int = N, shards: int = 1, tp: int = 1) -> torch.nn.Module:
    """Builds the model as Trainer.__init__ does, but on the CPU."""
    torchtitan.distributed.parallel_dims.device_type = "cpu"
    config = JobConfig()
    config.activation_checkpoint.mode = "none"
    config.parallelism.disable_loss_parallel = True
    args = TransformerModelArgs(dim=32, n_layers=2, n_heads=2, vocab_size=64, max_seq_len=16)
    others = {"cp": 1, "pp": 1, "ep": 1, "etp": 1, "world_size": replicas * shards * tp}
    dims = ParallelDims(dp_replicate=replicas, dp_shard=shards, tp=tp, **others)
    config.training.mixed_precision_param = "float32"
    with torch.device("meta"):
        model = Transformer(args)
    model = parallelize_llama(model, dims, config)
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.set_force_sum_reduction_for_comms(True)  # Gloo has no PREMUL_SUM
    model.to_empty(device="cpu")
    torch.manual_seed(0)
    with torch.no_grad():
        model.init_weights()
    return model


def test_the_trainer_of_the_example(monkeypatch, tmp_path):
    def build(trainer: Trainer, job_config: JobConfig) -> None:
        trainer.model_parts, trainer.step, trainer.ntokens_seen = [model_part()], 0, 0

    monkeypatch.setattr(Trainer, "__init__", build)

    def body(rank):
        trainer = load("torchtitan_train").RobustTrainer(JobConfig())
        for _ in range(3):
            trainer.model_parts[0](torch.randint(64, (2, 16))).sum().backward()
        resumed = type(trainer)(JobConfig())
        for passes, state in ((0, Trainer.state_dict(trainer)), (3, trainer)):
            dcp.save({"train_state": state}, checkpoint_id=tmp_path / str(passes))
            dcp.load({"train_state": resumed}, checkpoint_id=tmp_path / str(passes))
            assert resumed.robust[0].state_dict()["passes"] == passes
        trainer.model_parts[0].register_state_dict_pre_hook(Mock(side_effect=byzccl.Error("NaN")))
        with pytest.raises(byzccl.Error, match="NaN"):  # On a GPU, robustify adds such a hook.
            trainer.state_dict()
        return trainer.robust[0].rule, trainer.robust[0].report().step

    assert run(N, body, limit=120) == [("clipped_mean(f=1,centered=1)", 2)] * N
