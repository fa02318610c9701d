# SPDX-License-Identifier: MIT
"""DeepSpeed's engine on its CPU accelerator, in each of the ways in which it sums gradients."""

from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from own_rules import protect_after_a_missing_rule
from regression import flat, loss_of, network
from torch.utils.checkpoint import checkpoint

import byzccl
from torchrun import N, check_example, deepspeed_on_cpu, output, torchrun

deepspeed = deepspeed_on_cpu()

from byzccl.integrations.deepspeed import robustify  # noqa: E402

STEPS = 6
BAD = 1


def zero(stage, **settings):
    return {"zero_optimization": {"stage": stage, "reduce_bucket_size": 1000, **settings}}


COMMON = {
    "train_micro_batch_size_per_gpu": 64,
    "zero_allow_untested_optimizer": True,
    "zero_force_ds_cpu_optimizer": False,
    "gradient_clipping": 0,  # Clipping would hide a wrong scale.
}
BF16 = {"bf16": {"enabled": True}}
OFFLOAD = {"offload_optimizer": {"device": "cpu"}}
MODES = {
    "stage 0": zero(0),
    "stage 0, accumulation": {**zero(0), "gradient_accumulation_steps": 2},
    "stage 1": zero(1),
    "stage 1, accumulation": {**zero(1, overlap_comm=True), "gradient_accumulation_steps": 2},
    "stage 1, bfloat16 with float32 gradients": {
        **zero(1),
        "bf16": {"enabled": True},
        "data_types": {"grad_accum_dtype": "fp32"},
    },
    "stage 1, offload": zero(1, **OFFLOAD) | BF16,
    "stage 2": zero(2),
    "stage 2, offload": zero(2, **OFFLOAD) | BF16,
    "stage 2, offload, reduce to owners": zero(2, use_multi_rank_bucket_allreduce=False, **OFFLOAD)
    | BF16
    | {"gradient_accumulation_steps": 2, "communication_data_type": "fp32"},
    "stage 2, sum": {**zero(2), "gradient_allreduce_op": "sum"},
    "stage 2, accumulation": {**zero(2), "gradient_accumulation_steps": 2},
    "stage 2, no reduce_scatter": zero(2, reduce_scatter=False),
    "stage 2, not contiguous": zero(2, contiguous_gradients=False),
    "stage 2, reduce to owners": zero(2, use_multi_rank_bucket_allreduce=False),
    "stage 3": zero(3),
    "stage 3, offload": zero(3, **OFFLOAD) | BF16,
    "stage 3, small buckets": zero(3, reduce_bucket_size=60),
    "stage 3, no reduce_scatter": zero(3, reduce_scatter=False),
}


def engine_of(config, net=None, outside=(), momentum=0.5, **options):
    net = net or network(outputs=1)
    optimizer = torch.optim.SGD([*net.parameters(), *outside], lr=0.1, momentum=momentum)
    config = COMMON | config
    return deepspeed.initialize(model=net, optimizer=optimizer, config=config, **options)[0]


def gathered(model):
    with deepspeed.zero.GatheredParameters(list(model.parameters())):
        return flat(model.parameters())


def train(engine, steps=range(STEPS), *, factor=1.0, data_of=None):
    """Returns all parameters. Rank BAD multiplies its loss by `factor`."""
    rank = engine.global_rank
    for step in steps:
        loss = loss_of(engine, 100 * step + (rank if data_of is None else data_of))
        engine.backward(factor * loss if rank == BAD else loss)
        engine.step()
    return gathered(engine)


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


def test_the_watch_needs_no_call_of_the_engines_step():
    def body(rank):
        robust = robustify(engine := engine_of(zero(2)))
        engine.step = engine.optimizer.step
        train(engine, factor=-1000)
        return [record.rank for record in robust.suspects()]

    assert torchrun(body) == [[BAD]] * N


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
        protect_after_a_missing_rule(partial(robustify, engine))
        refused(engine, "by a rule already")

        # Like an optimizer that does its own communication.
        engine.enable_backward_allreduce = False
        with pytest.raises(byzccl.Error, match="no rule has reduced the gradients"):
            train(engine)

    torchrun(body)


@pytest.mark.parametrize("stage", [2, 3])
def test_a_step_is_refused_if_one_bucket_of_one_batch_bypasses_the_rule(stage):
    name = "allreduce_bucket" if stage == 2 else "_DeepSpeedZeroOptimizer_Stage3__avg_scatter_grads"

    def body(rank):
        engine = engine_of({**zero(stage, reduce_bucket_size=10), "gradient_accumulation_steps": 2})
        robustify(engine)
        guarded = getattr(engine.optimizer, name)

        def plain_once(*arguments, **keywords):
            setattr(engine.optimizer, name, guarded)
            return guarded.__wrapped__(*arguments, **keywords)

        setattr(engine.optimizer, name, plain_once)
        with pytest.raises(byzccl.Error, match="no rule has reduced 10 elements"):
            train(engine, range(2))

    torchrun(body)


class Reused(torch.nn.Module):
    """It has an unused layer, and one that runs twice under activation checkpointing."""

    def __init__(self):
        super().__init__()
        self.first, self.twice, self.unused = (torch.nn.Linear(7, 7) for _ in range(3))

    def forward(self, x):
        return checkpoint(lambda y: self.twice(self.twice(y)), self.first(x), use_reentrant=True)


def test_unused_and_reused_parameters_pass_the_check_of_a_step():
    def body(rank):
        for stage in range(4):
            engine = engine_of({**zero(stage), "gradient_accumulation_steps": 2}, Reused())
            robust = robustify(engine)
            assert train(engine).isfinite().all() and robust.report().n == N

    torchrun(body)


def test_parameters_that_deepspeed_does_not_reduce_are_named_once(caplog):
    def body(rank):
        for dtype in (torch.float32, torch.bfloat16):
            caplog.clear()
            head = torch.nn.Parameter(torch.ones(5, dtype=dtype))
            config = {**zero(0), "bf16": {"enabled": dtype == torch.bfloat16}}
            robustify(engine := engine_of(config, outside=[head]))
            train(engine)
            assert caplog.text.count('param_groups[0]["params"][4] of shape [5]') == 1
        net = torch.nn.Linear(7, 1)
        net.bias.requires_grad_(False)
        robustify(engine := engine_of(zero(2), net))
        net.bias.requires_grad_(True)
        train(engine)
        assert caplog.text.count("no rule guards the gradients of bias. ") == 1
        assert "What to do: DeepSpeed reduces only the parameters" in caplog.text

    torchrun(body)


def test_the_backend_clears_the_padding_of_stage_3():
    def body(rank):
        torch.use_deterministic_algorithms(True)
        clean = train(engine_of(zero(3)), data_of=0)
        group = dist.new_group(backend="byzccl", pg_options=byzccl.Options("guarded_mean(f=1)"))
        alone, _ = dist.new_subgroups(1)
        mpu = SimpleNamespace(
            get_data_parallel_group=lambda: group,
            get_data_parallel_world_size=group.size,
            get_data_parallel_rank=group.rank,
            get_model_parallel_group=lambda: alone,
            get_model_parallel_world_size=alone.size,
            get_model_parallel_rank=alone.rank,
        )
        engine = engine_of(zero(3), mpu=mpu)
        torch.testing.assert_close(train(engine, factor=-1000, data_of=0), clean)

        module = deepspeed.runtime.comm.coalesced_collectives
        other_version = {"__name__": module.__name__}
        exec("def reduce_scatter_coalesced(call): call()", other_version)
        with pytest.raises(byzccl.InvalidArgument, match="this version of DeepSpeed"):
            other_version["reduce_scatter_coalesced"](
                lambda: dist.reduce_scatter_tensor(torch.ones(2), torch.ones(2 * N), group=group)
            )

    torchrun(body)


def test_the_example():
    check_example(torchrun(lambda rank: output("deepspeed_zero")))


@pytest.mark.parametrize("precision", [{}, BF16])
def test_a_damaged_replica_is_healed_with_its_master_weights(precision):
    def body(rank):
        engine = engine_of(zero(0) | precision)
        robust = robustify(engine, against="faults", verify_every=3)
        train(engine, range(2))
        engine.optimizer.param_groups[0]["params"][0].data.view(-1)[0] += 0.1 * (rank == BAD)
        return train(engine).tolist(), robust.metrics()["byzccl/damaged_replicas"]

    first, *others = torchrun(body)
    assert first[1] == 1 and others == [first] * (N - 1)
