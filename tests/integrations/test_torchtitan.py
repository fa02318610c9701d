# SPDX-License-Identifier: MIT
"""A model that torchtitan has built and parallelized. Its Trainer itself needs a GPU."""

from dataclasses import replace
from functools import partial

import pytest
import torch
import torch.distributed.checkpoint as dcp
import torchtitan.distributed.parallel_dims
from torch.distributed.fsdp import FSDPModule
from torchtitan.config import JobConfig
from torchtitan.distributed import ParallelDims
from torchtitan.models import deepseek_v3
from torchtitan.models.llama3 import Transformer, TransformerModelArgs, parallelize_llama
from torchtitan.models.moe import utils as moe_utils
from torchtitan.train import Trainer

import byzccl
from byzccl.attack import inject
from ranks import listen, run
from torchrun import N, load

LLAMA = TransformerModelArgs(dim=32, n_layers=2, n_heads=2, vocab_size=64, max_seq_len=16)
_DEBUG = deepseek_v3.deepseekv3_args["debugmodel"]
DEEPSEEK = replace(
    _DEBUG, vocab_size=64, dim=48, inter_dim=48, moe_inter_dim=24, n_layers=3, n_heads=2,
    kv_lora_rank=16, qk_nope_head_dim=8, qk_rope_head_dim=8, v_head_dim=8, max_seq_len=16,
    moe_args=replace(_DEBUG.moe_args, use_grouped_mm=False),
)  # fmt: skip
"""The debug model of DeepSeek-V3, with fewer and narrower layers."""
DEEPSEEK.moe_impl = "standard"  # The Trainer takes it from its configuration.


def model_part(replicas=N, shards=1, tp=1, ep=1, args=LLAMA, dtype="float32") -> torch.nn.Module:
    """Builds the model as Trainer.__init__ does, but on the CPU."""
    torchtitan.distributed.parallel_dims.device_type = "cpu"
    config = JobConfig()
    config.activation_checkpoint.mode = "none"
    config.parallelism.disable_loss_parallel = True
    others = {"cp": 1, "pp": 1, "etp": 1, "world_size": replicas * shards * tp}
    dims = ParallelDims(dp_replicate=replicas, dp_shard=shards, tp=tp, ep=ep, **others)
    config.training.mixed_precision_param = dtype
    with torch.device("meta"):
        model = (Transformer if args is LLAMA else deepseek_v3.DeepSeekV3Model)(args)
    parallelize = parallelize_llama if args is LLAMA else deepseek_v3.parallelize_deepseekv3
    model = parallelize(model, dims, config)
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
        next(trainer.model_parts[0].parameters()).data.mul_(torch.nan)
        with pytest.raises(byzccl.DamagedModelError):  # torchtitan caches the model's state dict.
            trainer.state_dict()
        return trainer.robust[0].rule, trainer.robust[0].report().step

    assert run(N, body, limit=120) == [("clipped_mean(f=1,centered=1)", 2)] * N


@pytest.fixture
def experts_on_cpu(monkeypatch):
    """The router counts with a kernel that only CUDA has, and permutes with one of Triton."""
    monkeypatch.setattr(torch, "histc", lambda x, bins, **_: x.bincount(minlength=bins))
    permute = partial(moe_utils.generate_permute_indices, use_cpu=True)
    monkeypatch.setattr(moe_utils, "generate_permute_indices", permute)


def losses_of(model, seed, steps, lr=0.02):
    """A few tokens make up most of the text, so the routing is uneven."""
    optimizer, losses = torch.optim.SGD(model.parameters(), lr, foreach=False), []
    for step in steps:
        torch.default_generator.manual_seed(100 * step + seed)
        x = (63 * torch.rand(4, 16) ** 4).long()
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(model(x).flatten(0, 1).float(), x.flatten() + 1)
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return losses


@pytest.mark.usefixtures("experts_on_cpu")
@pytest.mark.parametrize(
    ("sizes", "dtype"),
    [((1, 6, 1, 2), "float32"), ((1, 6, 1, 2), "bfloat16"), ((3, 2, 1, 2), "float32")],
    ids=["FSDP2", "bfloat16", "HSDP"],
)
def test_deepseek_learns_as_without_byzccl_and_survives_a_spike(sizes, dtype):
    def body(rank):
        plain, model = (model_part(*sizes, DEEPSEEK, dtype) for _ in range(2))
        expected, said, spike = losses_of(plain, rank, range(12)), listen(), torch.zeros(1)
        assert expected[-1] < expected[0] - 1, expected
        with inject(tamper=lambda x: x[:1].add_(spike)):
            robust = byzccl.robustify(model, against="faults", verify_every=4)
        close = 1e-4 if dtype == "float32" else 0.02
        assert losses_of(model, rank, range(8)) == pytest.approx(expected[:8], rel=close)
        assert robust.metrics()["byzccl/last_clean_step"] == 4
        assert said == [] and not any(robust.altered)
        assert robust.reports()["experts 1" if sizes[0] > 1 else "layers.1.moe.experts"].n == 3
        spike += 1e6 * (rank == 3)
        assert losses_of(model, rank, range(8, 12)) == pytest.approx(expected[8:], rel=0.1)
        assert [each.rank for each in robust.suspects()] == [1 if sizes[0] > 1 else 3]

    run(6, body, limit=400)
