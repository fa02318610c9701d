# SPDX-License-Identifier: MIT
"""Verification leaves public architectures alone, and names a fault in a pretrained one."""

import pydoc_data.topics

import pytest
import timm
import torch
import transformers
from compiled import Job, defect, launches, use_inductor

import byzccl
from byzccl.attack import DefectiveKernels
from ranks import listen, run
from verified import outcomes, state_of

SIZES = {"hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4, "vocab_size": 99}
DENSE = SIZES | {"intermediate_size": 96, "pad_token_id": 0}
LLAMA = DENSE | {"num_key_value_heads": 2, "head_dim": 16}
LANGUAGE_MODELS = {
    **dict.fromkeys(["gpt2", "bloom", "falcon"], SIZES),
    **dict.fromkeys(["bert", "roberta"], DENSE | {"is_decoder": True}),
    **dict.fromkeys(["gpt_neox", "phi"], DENSE),
    **dict.fromkeys(["llama", "qwen3", "gemma2", "mixtral"], LLAMA),
    "mamba": {"hidden_size": 32, "num_hidden_layers": 1, "vocab_size": 99},
    "t5": {
        "d_model": 64,
        "d_ff": 96,
        "num_layers": 1,
        "vocab_size": 99,
        "decoder_start_token_id": 0,
    },
}
IMAGE_MODELS = {
    **{
        f"test_{name}": {} for name in ("resnet", "efficientnet_gn", "convnext", "nfnet", "byobnet")
    },
    "test_vit": {"img_size": 64},
    "mobilenetv3_small_050": {},
    "mobilevit_xxs": {},
    "swin_tiny_patch4_window7_224": {"img_size": 64, "embed_dim": 24, "depths": (2, 1, 1, 1)},
}
NAMES = [*LANGUAGE_MODELS, *IMAGE_MODELS]
OPTIMIZERS = [
    lambda parameters: torch.optim.AdamW(parameters, fused=True),
    lambda parameters: torch.optim.AdamW(parameters, foreach=True),
    lambda parameters: torch.optim.SGD(parameters, 0.01, momentum=0.9),
    torch.optim.Adafactor,
]


def build(name, **sizes):
    torch.manual_seed(0)
    if name in IMAGE_MODELS:
        return timm.create_model(name, num_classes=10, **IMAGE_MODELS[name] | sizes)
    kind = transformers.AutoModelForSeq2SeqLM if name == "t5" else transformers.AutoModelForCausalLM
    config = transformers.AutoConfig.for_model(name, **LANGUAGE_MODELS[name] | sizes)
    return kind.from_config(config)


def loss_of(name, model, dtype=torch.float32):
    if name in IMAGE_MODELS:
        logits = model(torch.randn(3, 3, 64, 64, dtype=dtype))
        return torch.nn.functional.cross_entropy(logits, torch.arange(3))
    tokens = torch.randint(99, (3, 21))
    mask = torch.arange(21) < torch.tensor([[21], [17], [9]])
    return model(tokens, attention_mask=mask, labels=tokens).loss


def train(name):
    """Takes a step in float32, one under autocast, and one wholly in bfloat16."""
    model = build(name).train()
    for dtype, autocast in (torch.float32, False), (torch.float32, True), (torch.bfloat16, False):
        optimizer = OPTIMIZERS[NAMES.index(name) % len(OPTIMIZERS)](model.to(dtype).parameters())
        with torch.autocast("cpu", torch.bfloat16, autocast):
            loss = loss_of(name, model, dtype)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1)
        optimizer.step()
        optimizer.zero_grad()
    return state_of(model)


@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize("name", NAMES)
def test_an_architecture_keeps_its_bits_and_causes_no_alarm(name, threads):
    def body(_):
        torch.set_num_threads(threads)
        expected, said = train(name), listen()
        with byzccl.verify(every=1) as verifier:
            assert train(name) == expected
        return verifier.verified(), said

    build(name)  # The children share the slow imports.
    ((verified, said),) = run(1, body, init=False, limit=600)
    print(verified)
    assert (verified.evidence, verified.skipped, said) == ({}, {}, [])
    assert verified.share > 0.7


COMPILED = {
    **{
        name: {"num_hidden_layers": 1}
        for name in ("llama", "gpt2", "bert", "gpt_neox", "qwen3", "gemma2", "bloom")
    },
    "test_vit": {"depth": 1},
    "test_resnet": {},
    "test_convnext": {"depths": (1, 1, 1, 1)},
}


@pytest.mark.nightly
@pytest.mark.parametrize("name", COMPILED)
def test_a_compiled_architecture_keeps_its_bits_and_a_fault_is_named(name):
    """The models take turns in their dtype, their number of threads and the use of SIMD."""
    turn = list(COMPILED).index(name)

    def body(_):
        use_inductor(threads=1 if turn % 3 == 1 else 3, vectorizes=turn in (0, 1, 8))
        model, said = build(name, **COMPILED[name]).train(), listen()
        for part in model.modules():
            if isinstance(part, torch.nn.Embedding) and torch.get_num_threads() > 1:
                part.requires_grad_(False)  # Atomics would vary the bits of plain runs too.
        job = Job(model, autocast=turn % 2 == 0, loss=lambda call: loss_of(name, call))
        verified = job.check_healthy()
        print(len(launches(verified.verified)), "kernels;", verified)
        assert said == [] and verified.share > 0.7
        with defect(0), byzccl.verify(every=1) as verifier:
            job.train(3)
        return outcomes(verifier)

    build(name)
    assert run(1, body, init=False, limit=3000) == [{0: "device"}]


def test_distilgpt2_keeps_its_bits_in_bfloat16_and_a_fault_is_named():
    name = "distilbert/distilgpt2"

    def fine_tune(tokens, rate=0):
        model = transformers.AutoModelForCausalLM.from_pretrained(name).bfloat16().train()
        optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
        torch.manual_seed(0)
        with DefectiveKernels(rate):
            for batch in tokens:
                model(batch, labels=batch).loss.backward()
                optimizer.step()
                optimizer.zero_grad()
        return state_of(model)

    def body(_):
        text = pydoc_data.topics.topics["types"][:1000]
        words = transformers.AutoTokenizer.from_pretrained(name)(text).input_ids
        tokens = torch.tensor(words[:96]).view(3, 2, 16)
        expected = fine_tune(tokens)
        with byzccl.verify(every=1) as verifier:
            assert fine_tune(tokens) == expected and verifier.verified().evidence == {}
            print(verifier.verified())
            fine_tune(tokens, rate=0.03)
        return outcomes(verifier)

    assert run(1, body, init=False, limit=1200) == [{0: "device"}]
