# SPDX-License-Identifier: MIT
"""DeepSpeed's engine on its CPU accelerator, in each of the ways in which it sums gradients."""

import os
import re

import pytest
import torch

os.environ["DS_ACCELERATOR"] = "cpu"

import deepspeed

import byzccl
from byzccl.integrations.deepspeed import robustify
from torchrun import N, load, output, torchrun

for name in deepspeed.ops.__compatible_ops__:  # The tests compile none of DeepSpeed's operators.
    deepspeed.ops.__compatible_ops__[name] = False

STEPS = 4
BAD = 1


def zero(stage, **settings):
    return {"zero_optimization": {"stage": stage, "reduce_bucket_size": 1000, **settings}}


MODES = {
    "stage 0": zero(0),
    "stage 1": zero(1),
    "stage 1, bfloat16 with float32 gradients": {
        **zero(1),
        "bf16": {"enabled": True},
        "data_types": {"grad_accum_dtype": "fp32"},
    },
    "stage 2": zero(2),
    "stage 2, accumulation": {**zero(2), "gradient_accumulation_steps": 2},
    "stage 2, no reduce_scatter": zero(2, reduce_scatter=False),
    "stage 2, not contiguous": zero(2, contiguous_gradients=False),
    "stage 2, reduce to owners": zero(2, use_multi_rank_bucket_allreduce=False),
    "stage 3": zero(3),
    "stage 3, small buckets": zero(3, reduce_bucket_size=60),
    "stage 3, no reduce_scatter": zero(3, reduce_scatter=False),
}


def engine_of(config, net=None):
    torch.manual_seed(0)
    # No size is a multiple of N, so ZeRO-3 pads every parameter.
    net = net or torch.nn.Sequential(torch.nn.Linear(7, 9), torch.nn.Tanh(), torch.nn.Linear(9, 1))
    common = {"train_micro_batch_size_per_gpu": 64, "zero_allow_untested_optimizer": True}
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.5)
    return deepspeed.initialize(model=net, optimizer=optimizer, config=common | config)[0]


def train(engine, steps=range(STEPS), *, factor=1.0, data_of=None):
    """Returns all parameters. Rank BAD multiplies its loss by `factor`."""
    rank = engine.global_rank
    for step in steps:
        seed = 100 * step + (rank if data_of is None else data_of)
        x = torch.randn(64, 7, generator=torch.Generator().manual_seed(seed)) + 1
        x = x.to(next(engine.parameters()).dtype)
        loss = (engine(x) - x.sum(1, keepdim=True)).square().mean() / 20
        engine.backward(factor * loss if rank == BAD else loss)
        engine.step()
    with deepspeed.zero.GatheredParameters(list(engine.parameters())):
        return torch.cat([p.detach().flatten() for p in engine.parameters()]).float()


@pytest.mark.parametrize("mode", MODES)
def test_mean_is_the_plain_run_and_a_bad_rank_is_stopped_and_named(mode):
    config = MODES[mode]
    tolerance = {"rtol": 0.02, "atol": 0.01} if "bf16" in config else {"rtol": 1e-5, "atol": 1e-6}

    def body(rank):
        torch.use_deterministic_algorithms(True)  # torch.empty, and so the padding, is NaN
        engine = engine_of(config)
        robustify(engine, "mean")
        torch.testing.assert_close(train(engine), train(engine_of(config)), **tolerance)

        # With the same data on all ranks, the mean of the good ranks is that of a clean run.
        clean = train(engine_of(config), data_of=0)
        for factor in (-1000, torch.nan):
            engine = engine_of(config)
            robust = byzccl.robustify(engine, "guarded_mean(f=1)")
            torch.testing.assert_close(train(engine, factor=factor, data_of=0), clean, **tolerance)
            assert [count > 0 for count in robust.excluded] == [r == BAD for r in range(N)]
            assert [record.rank for record in robust.suspects()] == [BAD]

    torchrun(body)


@pytest.mark.parametrize("stage", [2, 3])
def test_the_watch_measures_the_gradients_under_a_coordinate_wise_rule(stage):
    def body(rank):
        unwatched = engine_of(zero(stage))
        robustify(unwatched, "median")
        engine = engine_of(zero(stage))
        robust = robustify(engine, "median")
        byzccl.watch(robust, measure_every=1)
        assert torch.equal(train(engine, factor=-1000), train(unwatched, factor=-1000))
        return [record.rank for record in robust.suspects()]

    assert torchrun(body) == [[BAD]] * N


@pytest.mark.parametrize("stage", [0, 2, 3])
def test_a_resume_continues_with_the_same_bits(stage, tmp_path):
    def body(rank):
        engine = engine_of(zero(stage))
        robust = robustify(engine)
        train(engine, range(2), factor=-1000)
        engine.save_checkpoint(tmp_path, client_state={"byzccl": robust.state_dict()})
        expected = train(engine, range(2, 4), factor=-1000)

        engine = engine_of(zero(stage))
        resumed = robustify(engine)
        _, state = engine.load_checkpoint(tmp_path)
        resumed.load_state_dict(state["byzccl"])
        assert torch.equal(train(engine, range(2, 4), factor=-1000), expected)
        assert resumed.excluded == robust.excluded == (0, 4, 0, 0)

    torchrun(body)


def test_what_cannot_be_guarded_is_refused(monkeypatch):
    def body(rank):
        def refused(engine, text, *arguments, **options):
            with pytest.raises(byzccl.InvalidArgument, match=text):
                robustify(engine, *arguments, **options)

        refused(engine_of(zero(3, zero_quantized_gradients=True)), r"quantized ZeRO\+\+")
        refused(engine_of(zero(0), torch.nn.Embedding(4, 4, sparse=True)), "sparse gradients")
        engine = engine_of(zero(0))
        refused(engine.module, "must be a DeepSpeedEngine")
        refused(engine, "momentum does not apply", momentum=0.9)
        refused(engine, "needs its previous output", "centered_clipping(tau=1)")
        with monkeypatch.context() as patch:
            patch.setattr(deepspeed, "__version__", "0.19.1")
            refused(engine, "this is DeepSpeed 0.19.1")
        robustify(engine)
        refused(engine, "by a rule already")

        # Like an optimizer that does its own communication.
        engine.enable_backward_allreduce = False
        with pytest.raises(byzccl.Error, match="no rule has reduced the gradients"):
            train(engine)

    torchrun(body)


def test_the_example():
    said, *_ = torchrun(lambda rank: output(load("deepspeed_zero")))
    weights = re.search(r"weights \[\[(.*)\]\]", said)[1].split(",")
    assert [float(weight) for weight in weights] == pytest.approx([1] * 8, abs=0.02)
    assert "no say: (0, 0, 0, 32)" in said
