# SPDX-License-Identifier: MIT
"""DeepSpeed's experts and pipelines, whose ranks hold different parameters."""

from functools import cache, partial

import pytest
import torch
import torch.distributed as dist
from test_deepspeed import BF16, COMMON, OFFLOAD, deepspeed, gathered, zero
from torch import nn

import byzccl
from byzccl.attack import DefectiveCollectives, inject
from ranks import listen
from torchrun import torchrun

N, BAD, WIDTH, STEPS, EVERY = 6, 3, 16, 12, 3
FLOAT32_SUMS = BF16 | {"data_types": {"grad_accum_dtype": "fp32"}}


class Mixture(nn.Module):
    """Its inputs have a large mean, so the gate sends few tokens or none to some experts."""

    def __init__(self, peers):
        super().__init__()
        self.first = nn.Linear(WIDTH, WIDTH)
        expert = nn.Sequential(nn.Linear(WIDTH, 64), nn.Tanh(), nn.Linear(64, WIDTH))
        self.moe = deepspeed.moe.layer.MoE(
            WIDTH, expert, 4, peers, drop_tokens=False, use_rts=False
        )

    def forward(self, x):
        return (x := self.first(x).tanh()) + self.moe(x + 1)[0]


def engine_of(net, config):
    groups = {"params": list(net.parameters()), "name": "all"}
    groups = deepspeed.moe.utils.split_params_into_different_moe_groups_for_optimizer(groups)
    optimizer = torch.optim.SGD(groups, 0.2, momentum=0.5)
    return deepspeed.initialize(model=net, optimizer=optimizer, config=COMMON | config)[0]


def experts(config, peers=2):
    torch.manual_seed(0)
    return engine_of(nn.Sequential(Mixture(peers), nn.Linear(WIDTH, WIDTH)), config)


def pipeline(config, middle=partial(nn.Linear, WIDTH, WIDTH)):  # noqa: B008
    """It has two stages, whose outer layers are tied."""
    torch.manual_seed(0)
    tied = deepspeed.pipe.TiedLayerSpec("outer", nn.Linear, WIDTH, WIDTH)
    layers = [tied, middle(), nn.Tanh(), middle(), nn.Tanh(), tied]
    net = deepspeed.PipelineModule(layers, 2, loss_fn=nn.MSELoss(), partition_method="uniform")
    return engine_of(net, config | {"gradient_accumulation_steps": 2})


def train(engine, steps=range(STEPS)):
    for step in steps:
        torch.default_generator.manual_seed(100 * step + engine.data_parallel_group.rank())
        xs = torch.randn(2, 64, WIDTH).to(next(engine.parameters()).dtype)
        if engine.pipeline_parallelism:
            engine.train_batch((x, x + 1) for x in xs)
        else:
            engine.backward((engine(xs[0]) - xs[0] - 1).square().mean())
            engine.step()
    return gathered(engine)


def on_all(tensor):
    dist.all_gather_object(every := [None] * dist.get_world_size(), tensor.tolist())
    return every


def launch(body, n=N):
    def started(rank):
        deepspeed.init_distributed("gloo")
        # Each pipeline would add many groups, whose threads keep polling.
        group_of = cache(deepspeed.comm.new_group)
        deepspeed.comm.new_group = lambda ranks: group_of(tuple(ranks))
        body(rank)

    torchrun(started, n=n, limit=400)


def check_healthy(make, config, expected=()):
    """Returns the plain result, which both entry points must match without other warnings."""
    said, plain = listen(), train(make(config))
    robust = byzccl.robustify(engine := make(config), against="faults", verify_every=EVERY)
    assert (train(engine) - plain).abs().max() < (0.02 if "bf16" in config else 1e-5), config
    assert not any(robust.altered)
    robust.watch.close()
    with byzccl.verify(EVERY) as verifier:
        assert torch.equal(train(make(config)), plain)
    for each in robust, verifier:
        assert each.metrics()["byzccl/last_clean_step"] >= EVERY and not each.verdicts(), config
    assert all(any(code in line for code in expected) for line in said), f"{said} with {config}"
    return plain


@pytest.mark.parametrize(
    ("make", "configs"),
    [
        (experts, [zero(0), zero(0) | BF16, zero(1) | FLOAT32_SUMS, zero(2), zero(2) | BF16]),
        (pipeline, [zero(0), zero(1), zero(1) | BF16, zero(1) | FLOAT32_SUMS]),
    ],
    ids=["experts", "pipeline"],
)
def test_a_job_learns_as_without_byzccl_and_survives_a_spike(make, configs):
    def body(rank):
        for config in configs:
            plain, spike = check_healthy(make, config), torch.zeros(1)
            with inject(tamper=lambda x, spike=spike: x[:1].add_(spike)):
                robust = byzccl.robustify(engine := make(config), against="faults")
            early = train(engine, range(2))
            spike += 1e6 * (rank == BAD)
            assert (train(engine, range(2, STEPS)) - plain).norm() < 0.2 * (early - plain).norm()
            is_beside = make is experts or rank >= N // 2
            assert [each.job_rank for each in robust.suspects()] == [BAD] * is_beside
            if make is pipeline:
                copies = on_all(engine.module.tied_modules["outer"].weight)
                assert copies == copies[:1] * N, config
            robust.watch.close()

    launch(body)


def test_experts_with_too_few_replicas_get_deepspeeds_mean():
    def body(rank):
        for peers, stage in (2, 0), (4, 2):
            said = listen()
            check_healthy(partial(experts, peers=peers), zero(stage), ["guarded-share"])
            assert len(said) == (rank == 0)

    launch(body, 4)


def test_a_pipeline_may_have_experts():
    make = partial(pipeline, middle=partial(Mixture, 2))
    launch(lambda rank: check_healthy(make, zero(0), ["guarded-share"]), 8)


def test_healing_never_mixes_different_experts():
    def body(rank):
        for config in zero(0), zero(0) | BF16:
            robust = byzccl.robustify(engine := experts(config), against="faults", verify_every=3)
            for group in engine.optimizer.param_groups:  # the dense parameters, then the experts
                train(engine, range(2))
                group["params"][0].data.view(-1)[0] += 0.1 * (rank == BAD)
                every = on_all(train(engine, range(7)))
                assert every == every[:2] * 3 and every[0] != every[1]
            assert robust.metrics()["byzccl/damaged_replicas"] == 2
            robust.watch.close()

    launch(body)


def test_a_wrong_send_identifies_its_link():
    def body(rank):
        with byzccl.verify(EVERY) as verifier:
            train(engine := pipeline(zero(1)), range(5))
            with DefectiveCollectives(rank == 1, "send", kind="scale", peer=3):
                train(engine, range(5, STEPS))
        (verdict,) = verifier.verdicts()
        assert verdict.outcome == "collective" and "from rank 1 to rank 3" in verdict.reason
        assert verdict.last_clean_step == EVERY

    launch(body, 4)


def test_tied_layers_with_offloading_are_refused():
    def body(rank):
        with pytest.raises(byzccl.InvalidArgument, match=r"tied layers.*byzccl\.verify"):
            byzccl.robustify(pipeline(zero(1, **OFFLOAD) | BF16), "mean")

    launch(body, 2)
