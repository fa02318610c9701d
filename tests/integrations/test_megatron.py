# SPDX-License-Identifier: MIT
"""Megatron-Core's DDP, schedule and finalize_model_grads on the CPU, over Gloo."""

import multiprocessing
from functools import partial
from itertools import product

import megatron.core
import pytest
import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.distributed import (
    DistributedDataParallel,
    DistributedDataParallelConfig,
    finalize_model_grads,
)
from megatron.core.enums import ModelType
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.transformer import TransformerConfig
from own_rules import protect_after_a_missing_rule
from regression import flat, loss_of, network

import byzccl
from byzccl.integrations.megatron import robustify
from torchrun import N, check_example, output, torchrun

BAD = 1
OVERLAP = {"overlap_grad_reduce": True, "bucket_size": 20}
SHARDED = {"use_distributed_optimizer": True}
UNEVEN = ((900, 64, 50, 70), (0, 64, 0, 0))
MODES = {
    "one bucket": {},
    "overlap": OVERLAP,
    "average in the collective": {"average_in_collective": True},
    "distributed optimizer": SHARDED,
    "distributed optimizer, overlap": SHARDED | OVERLAP,
    "forced all-reduce": SHARDED | OVERLAP | {"force_all_reduce": True},
    "loss per token": {"calculate_per_token_loss": True},
    "bfloat16, float32 gradients": {"dtype": torch.bfloat16, "grad_reduce_in_fp32": True},
    "bfloat16, float32 accumulation": SHARDED
    | OVERLAP
    | {"dtype": torch.bfloat16, "reduce_scatter_with_fp32_accumulation": True},
}


def on_ranks(body, n=N, init=True):
    """Megatron allocates on the current CUDA device, and its schedule counts tokens on "cuda"."""
    zeros = torch.zeros

    def zeros_on_cpu(*size, device=None, **options):
        return zeros(*size, device="cpu" if device == "cuda" else device, **options)

    def started(rank):
        torch.zeros = zeros_on_cpu
        torch.cuda.current_device, torch.cuda.set_device = lambda: "cpu", lambda index: None
        if init:
            dist.init_process_group("gloo")
            parallel_state.initialize_model_parallel()
        return body(rank)

    return torchrun(started, n=n)


class Network(torch.nn.Sequential):
    model_type = ModelType.encoder_or_decoder

    def set_input_tensor(self, tensor):
        pass


def model_of(
    dtype=torch.float32, calculate_per_token_loss=False, force_all_reduce=False, net=None, **ddp
):
    net = (net or network(Network)).to(dtype)
    net.config = config = TransformerConfig(
        num_layers=1, num_attention_heads=1, calculate_per_token_loss=calculate_per_token_loss
    )
    model = DistributedDataParallel(config, DistributedDataParallelConfig(**ddp), net)
    model.force_all_reduce = force_all_reduce
    config.no_sync_func, config.finalize_model_grads_func = model.no_sync, finalize_model_grads
    return model


def descend(values, gradient):
    """Megatron's optimizers give a torch optimizer plain tensors, such as master weights."""
    master = values.to(gradient.dtype)
    master.grad = gradient
    torch.optim.SGD([master], 0.1).step()
    values.copy_(master)


def update(model):
    """Takes a step of SGD. Like the distributed optimizer, a rank may update only its shards."""
    if model.ddp_config.use_distributed_optimizer and not model.force_all_reduce:
        for bucket in (bucket for buffer in model.buffers for bucket in buffer.buckets):
            shard = bucket.param_data.view(dist.get_world_size(), -1)[dist.get_rank()]
            descend(shard, bucket.grad_data.view(dist.get_world_size(), -1)[dist.get_rank()])
        model.start_param_sync(force_sync=True)
    else:
        for parameter in model.parameters():
            descend(parameter.data, parameter.main_grad)


def take_step(model, batch_loss, tokens=64):
    """Runs Megatron's schedule on two batches. `batch_loss` is the mean loss of batch 0 or 1."""

    def forward(batches, model):
        return batch_loss(next(batches)), lambda x: (tokens * x, torch.tensor(tokens).int(), {})

    model.zero_grad_buffer()
    get_forward_backward_func()(
        forward_step_func=forward,
        data_iterator=iter(range(2)),
        model=model,
        num_microbatches=2,
        seq_length=1,
        micro_batch_size=64,
        force_all_reduce=model.force_all_reduce,
    )
    update(model)


def train(model, steps=range(4), *, factor=1.0, tokens=64, take=take_step):
    """Returns all parameters. Rank BAD multiplies its loss by `factor`."""
    rank = dist.get_rank()

    def loss(step, batch):
        return (factor if rank == BAD else 1) * loss_of(model, 100 * step + 10 * batch + rank)

    for step in steps:
        take(model, partial(loss, step), tokens)
    return flat(model.parameters())


def test_models_that_share_a_config_wrap_its_function_once():
    def body(rank):
        first, second = (model_of(calculate_per_token_loss=True) for _ in range(2))
        second.config = first.config
        for model in (first, second):
            robustify(model, against="faults")
        train(first, range(1))
        wrapped = first.config.finalize_model_grads_func
        train(second, range(1))
        assert first.config.finalize_model_grads_func is wrapped

    on_ranks(body)


def test_each_bucket_has_a_report_and_the_watch_needs_no_zero_grad_buffer():
    def body(rank):
        robust = robustify(model := model_of(**OVERLAP), "guarded_mean(f=1)")
        model.zero_grad_buffer = partial(type(model).zero_grad_buffer, model)
        train(model, factor=-1000)
        assert sorted(robust.reports()) == ["bucket 0", "bucket 1"]
        assert robust.excluded == (0, 8, 0, 0)
        assert [record.rank for record in robust.suspects()] == [BAD]

    on_ranks(body)


def take_own_step(model, batch_loss, tokens):
    """Like take_step(), but without Megatron's schedule."""
    model.zero_grad_buffer()
    with model.no_sync():
        (tokens * batch_loss(0)).backward()
    (tokens * batch_loss(1)).backward()
    model.config.finalize_model_grads_func([model], torch.tensor(2 * tokens))
    update(model)


@pytest.mark.parametrize("take", [take_step, take_own_step])
def test_uneven_token_counts_give_megatrons_own_gradient(take, caplog):
    def body(rank):
        for mode, counts in product((SHARDED, OVERLAP, SHARDED | OVERLAP), UNEVEN):
            plain, model = (model_of(calculate_per_token_loss=True, **mode) for _ in range(2))
            robust = robustify(model, against="faults")
            for step in range(4):
                options = {"steps": [step], "tokens": counts[(rank + step) % N], "take": take}
                torch.testing.assert_close(train(model, **options), train(plain, **options))
            assert robust.altered == (0,) * N and not caplog.text
            assert (robust.unguarded > 0) == (0 in counts)

        robust = robustify(
            model := model_of(calculate_per_token_loss=True, **OVERLAP), against="faults"
        )
        train(model, factor=-1000, tokens=UNEVEN[0][rank], take=take)
        assert robust.altered == (0, 8, 0, 0)

    on_ranks(body)


def test_token_counts_do_not_delay_the_overlapped_reductions():
    def body(rank):
        robustify(model := model_of(calculate_per_token_loss=True, **OVERLAP), against="faults")
        started = []

        def finalize(*arguments, **keywords):
            started.append([group.grad_reduce_handle.has_started for group in model.bucket_groups])
            finalize_model_grads(*arguments, **keywords)

        train(model, range(1))  # Megatron overlaps from its second step on.
        model.config.finalize_model_grads_func = finalize
        train(model, range(1), tokens=UNEVEN[0][rank])
        assert started == [[True, True]]

    on_ranks(body)


def test_a_pass_under_no_sync_after_the_reductions_have_begun_causes_one_warning(caplog):
    def body(rank):
        robustify(model := model_of(**OVERLAP), "mean")
        train(model, range(2))
        model.zero_grad_buffer()
        model(torch.ones(7)).sum().backward()
        assert not caplog.text
        with model.no_sync():
            for _ in range(2):
                model(torch.ones(7))
        model.finish_grad_sync()
        assert caplog.text.count("has followed the last reduction") == 1

    on_ranks(body)


def test_the_watch_measures_a_bucket_that_is_reduced_in_place():
    def body(rank):
        unwatched, model = model_of(**SHARDED, **OVERLAP), model_of(**SHARDED, **OVERLAP)
        robustify(unwatched, "median")
        robust = robustify(model, "median")
        byzccl.watch(robust, measure_every=1)
        assert torch.equal(train(model, factor=-1000), train(unwatched, factor=-1000))
        return [record.rank for record in robust.suspects()]

    assert on_ranks(body) == [[BAD]] * N


def test_with_overlap_the_backward_pass_does_not_wait_and_a_failed_step_leaves_nothing_behind():
    has_returned = multiprocessing.get_context("fork").Event()

    def body(rank):
        plain, model = model_of(**OVERLAP), model_of(**OVERLAP)
        robust = robustify(model, "mean")
        train(model, range(1))  # Megatron overlaps from its second step on.
        robust.rule = "median" if rank else "mean"
        model.zero_grad_buffer()
        assert rank == 0 or has_returned.wait(60)
        model(torch.ones(7)).sum().backward()
        has_returned.set()
        assert all(group.grad_reduce_handle for group in model.bucket_groups)
        with pytest.raises(byzccl.MismatchError):
            model.finish_grad_sync()
        robust.rule = "mean"
        torch.testing.assert_close(train(model, range(1, 3)), train(plain, range(3)))

    on_ranks(body)


def test_what_cannot_be_guarded_is_refused(monkeypatch):
    def refused(model, text, *arguments, **options):
        with pytest.raises(byzccl.InvalidArgument, match=text):
            robustify(model, *arguments, **options)

    def body(rank):
        refused(model_of(check_for_nan_in_grad=True), "check_for_nan_in_grad")
        refused(model_of(check_for_large_grads=True), "check_for_large_grads")
        model = model_of()
        refused(model.module, "must be Megatron-Core's DistributedDataParallel")
        refused(model, "momentum does not apply", momentum=0.9)
        with monkeypatch.context() as patch:
            patch.setattr(megatron.core, "__version__", "0.17.0")
            refused(model, "this is Megatron-Core 0.17.0")
        with monkeypatch.context() as patch:
            patch.setattr(model.config, "cuda_graph_impl", "local")
            refused(model, "CUDA graphs")
        protect_after_a_missing_rule(partial(robustify, model))
        refused(model, "by a rule already")
        del model.bucket_groups[0].start_grad_sync
        with pytest.raises(byzccl.Error, match="no rule reduces its gradients"):
            train(model)

        monkeypatch.setattr(torch.cuda, "Stream", lambda device: None)
        instances = "num_distributed_optimizer_instances"
        for size, text in {
            "tensor_model_parallel_size": "tensor parallelism",
            "pipeline_model_parallel_size": "pipeline parallelism",
            "context_parallel_size": "context parallelism",
            "expert_model_parallel_size": "expert parallelism",
            instances: instances,
        }.items():
            parallel_state.destroy_model_parallel()
            parallel_state.initialize_model_parallel(**{size: 2})
            refused(model_of(**SHARDED, **({size: 2} if size == instances else {})), text)

    on_ranks(body)


def test_parameters_that_megatron_does_not_reduce_are_named_once(caplog):
    def body(rank):
        robustify(model := model_of())
        train(model, range(1))
        torch.optim.SGD(model.parameters()).step()
        assert "no rule guards" not in caplog.text
        optimizer = torch.optim.SGD([*model.parameters(), torch.nn.Parameter(torch.ones(5))])
        model.module.later = torch.nn.Parameter(torch.ones(2))
        for _ in range(2):
            model.finish_grad_sync()
            optimizer.step()
        assert caplog.text.count("no rule guards the gradients of later. ") == 1
        assert "What to do: Megatron" in caplog.text
        assert caplog.text.count('param_groups[0]["params"][4] of shape [5]') == 1

    on_ranks(body)


def test_an_optimizer_of_master_weights_without_finish_grad_sync_causes_a_warning(caplog):
    def body(rank):
        robustify(model := model_of())
        for parameter in model.parameters():
            parameter.main_param = parameter.detach().clone()
        optimizer = torch.optim.SGD([parameter.main_param for parameter in model.parameters()])
        for synchronizes in (True, True, False):
            assert "no rule" not in caplog.text
            model.zero_grad_buffer()
            model(torch.randn(7) + rank).sum().backward()
            if synchronizes:
                model.finish_grad_sync()
            for parameter in model.parameters():
                parameter.main_param.grad = parameter.main_grad.clone()
            optimizer.step()
        assert "although no rule has run" in caplog.text

    on_ranks(body)


def test_a_damaged_replica_is_healed_with_its_master_weights():
    def body(rank):
        robust = robustify(model := model_of(torch.bfloat16), against="faults", verify_every=3)
        for parameter in model.parameters():
            parameter.main_param = parameter.detach().float()
        optimizer = torch.optim.Adam([parameter.main_param for parameter in model.parameters()])
        for step in range(9):
            model.zero_grad_buffer()
            loss_of(model, 100 * step + rank).backward()
            model.finish_grad_sync()
            for parameter in model.parameters():
                parameter.main_param.grad = parameter.main_grad.float()
            optimizer.step()
            for parameter in model.parameters():
                parameter.data.copy_(parameter.main_param)
            if (rank, step) == (BAD, 2):
                optimizer.state[parameter.main_param]["exp_avg"] += 100
        return flat(model.parameters()).tolist(), robust.metrics()["byzccl/damaged_replicas"]

    first, *others = on_ranks(body)
    assert first[1] == 1 and others == [first] * (N - 1)


def test_the_example():
    check_example(on_ranks(lambda rank: output("megatron_ddp"), init=False))
