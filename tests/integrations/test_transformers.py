# SPDX-License-Identifier: MIT
"""Language models under Hugging Face's Trainer: uneven token counts, and LoRA."""

import pydoc_data.topics
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from accelerate import DistributedType, ParallelismConfig
from accelerate.state import PartialState
from peft import LoraConfig, get_peft_model
from regression import flat
from trainers import hugging_face_trainer
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig, LlamaForCausalLM, Trainer
from transformers.distributed import DistributedConfig

import byzccl
from byzccl.integrations._context_parallel import warn_of_split_sequences
from byzccl.integrations.transformers import RobustCallback
from torchrun import N, deepspeed_on_cpu, torchrun

deepspeed_on_cpu()

STEPS = 4
BAD = 1
FAULTS = {"against": "faults"}


def llama():
    torch.manual_seed(0)
    sizes = {"hidden_size": 24, "intermediate_size": 48, "num_attention_heads": 4}
    return LlamaForCausalLM(LlamaConfig(vocab_size=64, num_hidden_layers=1, **sizes))


def texts(counts):
    """Each step gives the ranks these numbers of labels in another order."""
    rows, n = [], len(counts)
    for k in range(2 * n * STEPS):
        ids = torch.randint(8, (64,), generator=torch.Generator().manual_seed(k))
        labels = ids.clone()
        labels[1 + counts[(k + k // (2 * n)) % n] :] = -100
        rows.append({"input_ids": ids, "labels": labels})
    return rows


def values_of(model):
    return flat(p for p in model.parameters() if p.requires_grad)


def spoil(module, inputs, output):
    output.loss.register_hook(lambda gradient: -1000 * gradient)


def train(model, data, guard, *, is_bad=False, accumulation=2, **arguments):
    """Returns the change of the trainable parameters, the logged losses and the Robust."""
    trainer = hugging_face_trainer(
        model,
        data,
        max_steps=2 * STEPS // accumulation,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=accumulation,
        train_sampling_strategy="sequential",
        optim="sgd",
        learning_rate=0.1,
        max_grad_norm=0,
        logging_steps=1,
        save_strategy="no",
        **arguments,
    )
    if is_bad:  # FSDP would not call a hook on a sharded parameter.
        model.register_forward_hook(spoil)
    if guard:
        trainer.add_callback(callback := RobustCallback(trainer, **guard))
    before = values_of(model)
    trainer.train()
    losses = [line["loss"] for line in trainer.state.log_history if "loss" in line]
    return values_of(model) - before, losses, guard and callback.robust


class OwnMean(Trainer):
    """Like many subclasses, it accepts the Trainer's divisor and ignores it."""

    def compute_loss(self, model, inputs, num_items_in_batch=None):
        return model(**inputs).loss


ZERO = {"train_micro_batch_size_per_gpu": 1, "gradient_accumulation_steps": 2}
ZERO |= {"zero_allow_untested_optimizer": True, "zero_optimization": {"stage": 2}}
ZERO |= {"gradient_clipping": 0}
UNEVEN = {
    "one long text": ((63, 5, 5, 5), {}),
    "one short text": ((63, 63, 63, 1), {}),
    "one rank has labels": ((20, 0, 0, 0), {}),
    "two ranks have labels": ((20, 0, 9, 0), {}),
    "each rank's mean": ((20, 0, 30, 0), {"average_tokens_across_devices": False}),
    "a loss of its own": ((60, 20, 20, 20), {"kind": OwnMean}),
    "ZeRO-2": ((63, 5, 0, 5), {"deepspeed": ZERO}),
}


@pytest.mark.parametrize("name", UNEVEN)
def test_uneven_token_counts_give_the_trainers_own_gradient(name):
    counts, arguments = UNEVEN[name]

    def body(rank):
        PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)
        plain, losses, _ = train(llama(), texts(counts), None, **arguments)
        assert plain.norm() > 0.01
        for guard in (FAULTS, {"rule": "guarded_mean(f=1)"}):
            change, logged, robust = train(llama(), texts(counts), guard, **arguments)
            torch.testing.assert_close(change, plain, rtol=1e-3, atol=1e-6)
            assert logged == pytest.approx(losses, rel=1e-4)
            assert robust.altered == (0,) * N and robust.suspects() == ()
            assert robust.unguarded == (STEPS if counts.count(0) > 1 else 0)

    torchrun(body)


def test_a_bad_rank_is_stopped_among_uneven_token_counts_and_the_watch_takes_a_policy():
    def body(rank):
        data = texts((63, 20, 9, 14))
        plain, *_ = train(llama(), data, None)
        for guard in (FAULTS | {"watch": {"policy": "ignore"}}, {"rule": "median"}):
            change, _, robust = train(llama(), data, guard, is_bad=rank == BAD)
            assert (change - plain).norm() < 0.7 * plain.norm()
            if "watch" in guard:
                assert [(each.rank, each.ignored) for each in robust.suspects()] == [(BAD, True)]

    torchrun(body)


def test_the_ranks_of_a_voter_add_their_token_counts():
    def body(rank):
        for counts in ((63, 60, 5, 5, 4, 0), (20, 0, 0, 0, 0, 0)):
            plain, *_ = train(llama(), texts(counts), None)
            change, _, robust = train(llama(), texts(counts), FAULTS | {"ranks_per_voter": 2})
            torch.testing.assert_close(change, plain, rtol=1e-3, atol=1e-6)
            assert robust.altered == (0, 0, 0)

    torchrun(body, n=6)


@pytest.mark.parametrize("kind", [Trainer, OwnMean])
def test_compiling_does_not_change_the_scale_of_a_gradient(kind):
    def body(rank):
        run = partial(train, data=texts((60, 20, 20, 20)), guard={"rule": "median"}, kind=kind)
        eager, compiled = run(llama())[0], run(llama(), torch_compile_backend="aot_eager")[0]
        torch.testing.assert_close(compiled, eager, rtol=1e-3, atol=1e-6)

    torchrun(body)


@pytest.mark.parametrize(
    ("replicas", "parts", "warns"), [(1, 4, True), (3, 2, False), (1, 1, False)]
)
def test_context_parallelism_without_replicas_causes_a_warning(replicas, parts, warns, recwarn):
    config = ParallelismConfig(dp_replicate_size=replicas, dp_shard_size=2, cp_size=parts)
    warn_of_split_sequences(SimpleNamespace(parallelism_config=config))
    assert any("each part of a sequence" in str(each.message) for each in recwarn) == warns


def train_sharded(folder, sizes, counts, guard, *, has_lora=True, **arguments):
    ParallelismConfig._validate_accelerator = lambda *_: None  # It refuses only the CPU here.
    config = DistributedConfig(**sizes)
    model = AutoModelForCausalLM.from_pretrained(folder, distributed_config=config)
    torch.manual_seed(0)
    if has_lora:
        model = get_peft_model(model, LoraConfig(r=3, task_type="CAUSAL_LM"))
    return train(model, texts(counts), guard, **arguments)


SHARDED = {
    "FSDP2": ({"fsdp_size": 4}, (63, 20, 9, 14)),
    "FSDP2, without LoRA": ({"fsdp_size": 4}, (63, 20, 9, 14)),
    "HSDP": ({"dp_replicate_size": 3, "fsdp_size": 2}, (63, 60, 9, 14, 12, 0)),
}


@pytest.mark.parametrize("mode", SHARDED)
def test_lora_on_a_model_that_transformers_has_sharded_is_guarded(mode, tmp_path, caplog):
    sizes, counts = SHARDED[mode]
    llama().save_pretrained(tmp_path)
    run = partial(train_sharded, tmp_path, sizes, counts, has_lora="without" not in mode)

    def body(rank):
        dist.init_process_group("gloo")
        plain, *_ = run(None)
        torch.testing.assert_close(run(FAULTS)[0], plain, rtol=1e-3, atol=1e-7)
        assert "no rule" not in caplog.text
        change, _, robust = run(FAULTS, is_bad=rank == BAD)
        assert (change - plain).norm() < plain.norm()
        bad = BAD * len(robust.excluded) // len(counts)
        assert [record.rank for record in robust.suspects()] == [bad]
        return change.tolist()

    first, *others = torchrun(body, n=len(counts))
    assert all(other == first for other in others)


@pytest.mark.parametrize(
    ("sizes", "uneven"),
    [
        ({"dp_replicate_size": 3, "fsdp_size": 2}, [(63, 60, 5, 5, 4, 0), (20, 0, 0, 0, 0, 0)]),
        ({"fsdp_size": 3, "tp_size": 2}, [(63, 5, 5), (20, 0, 0)]),
    ],
    ids=["HSDP", "tensor parallelism"],
)
def test_uneven_token_counts_of_replicas_give_the_trainers_own_gradient(sizes, uneven, tmp_path):
    llama().save_pretrained(tmp_path)

    def body(rank):
        dist.init_process_group("gloo")
        for counts in uneven:
            run = partial(train_sharded, tmp_path, sizes, counts, has_lora=False)
            (plain, *_), (change, _, robust) = run(None), run(FAULTS)
            assert plain.norm() > 0.01
            torch.testing.assert_close(change, plain, rtol=1e-3, atol=1e-6)
            assert robust.altered == (0, 0, 0) and robust.suspects() == ()
            assert (robust.unguarded > 0) == (counts.count(0) > 1)

    torchrun(body, n=6, limit=400)


def test_tensor_parallelism_alone_or_with_lora_is_refused_with_the_remedy(tmp_path):
    llama().save_pretrained(tmp_path)

    def body(rank):
        dist.init_process_group("gloo")
        with pytest.raises(byzccl.InvalidArgument, match="Give DistributedConfig an fsdp_size"):
            train_sharded(tmp_path, {"tp_size": 4}, (9,), FAULTS, has_lora=False)
        with pytest.raises(byzccl.InvalidArgument, match=r"lora_B.* Set tp_size=1"):
            train_sharded(tmp_path, {"fsdp_size": 2, "tp_size": 2}, (9, 9), FAULTS)

    torchrun(body)


def test_a_pretrained_model_with_texts_of_any_length_is_not_altered():
    name, generator = "distilbert/distilgpt2", torch.Generator().manual_seed(0)
    words = AutoTokenizer.from_pretrained(name)(pydoc_data.topics.topics["types"][:4000]).input_ids
    lengths = (2.8 + torch.randn(2 * N * STEPS, generator=generator)).exp().clamp(2, 128).int()
    starts = torch.randint(len(words) - 128, lengths.shape, generator=generator)
    rows = [torch.tensor(words[k : k + n]) for k, n in zip(starts, lengths, strict=True)]
    base = AutoModelForCausalLM.from_pretrained(name)
    model = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))

    def body(rank):
        data = [{"input_ids": ids, "labels": ids} for ids in rows]
        change, _, robust = train(model, data, FAULTS, accumulation=1)
        return change.any().item(), robust.altered

    assert torchrun(body, limit=400) == [(True, (0,) * N)] * N


def test_a_trainer_that_has_left_out_ddp_is_refused_with_the_cause(tmp_path):
    def body(rank):
        trainer = hugging_face_trainer(llama(), texts((9,) * N), tmp_path, max_steps=1)
        trainer.add_callback(RobustCallback(trainer, **FAULTS))
        trainer.evaluate()
        with pytest.raises(byzccl.InvalidArgument, match="eval_on_start=True"):
            trainer.train()

    torchrun(body, n=3)
