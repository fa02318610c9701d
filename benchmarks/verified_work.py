# SPDX-License-Identifier: MIT
"""Counts the share of a step's arithmetic whose results a check compares, at real sizes.

A step runs on fake tensors in bfloat16. Each distinct product, convolution, attention and recurrent
layer is then called once under the verifier, on the CPU, with a kernel that returns zeros. So the
verifier's own decisions give the shares, and no model has to fit into memory. It needs the
package transformers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from math import prod
from typing import Any, NamedTuple

import torch
import transformers as hf
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map, tree_map_only
from torch.utils.flop_counter import flop_registry

import byzccl
from byzccl import _C

MAX_BYTES = 512 << 20


class Layout(NamedTuple):
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: torch.dtype


def flops_of(op: Any, inputs: Any, options: Any, result: Any) -> int:
    """Torch's counter lacks the CPU's attention, grouped products and recurrent layers."""
    name, factor = op.__name__, 2 if "backward" in op.__name__ else 1
    if "attention_for_cpu" in name:
        return 4 * factor * int(inputs[1].numel() * inputs[1].shape[-2])
    if name.startswith("_grouped_mm"):
        return 2 * int(inputs[0].numel() * inputs[1].shape[-1])
    if name.startswith("mkldnn_rnn_layer"):
        return 2 * factor * int(prod(inputs[0].shape[:2]) * (inputs[1].numel() + inputs[2].numel()))
    count = flop_registry.get(op.overloadpacket)
    return int(count(*inputs, **options, out_val=result)) if count else 0


class Calls(TorchDispatchMode):
    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.flops = Counter[str]()
        self.examples: dict[str, Any] = {}

    def __torch_dispatch__(self, op: Any, _: Any, inputs: Any = (), options: Any = None) -> Any:
        result = op(*inputs, **(options := options or {}))
        if flops := flops_of(op, inputs, options, result):
            layouts = tree_map_only(
                torch.Tensor,
                lambda x: Layout(tuple(x.shape), x.stride(), x.dtype),
                (inputs, options, result),
            )
            self.flops[key := f"{op}{layouts}"] += flops
            self.examples[key] = op, *layouts
        return result


def zeros(layouts: Any) -> Any:
    def make(x: Any) -> Any:
        if not isinstance(x, Layout):
            return x
        tensor = torch.empty_strided(x.shape, x.strides, dtype=x.dtype)
        tensor.untyped_storage().fill_(0)
        return tensor

    return tree_map(make, layouts, is_leaf=lambda x: isinstance(x, Layout))


def share_of(op: Any, inputs: Any, options: Any, result: Any) -> float:
    def kernel(*given: Any, **named: Any) -> Any:
        if "rnn" in op.__name__:  # These are never divided, and have opaque results.
            return zeros(result)
        meta = tree_map_only(torch.Tensor, lambda x: x.to("meta"), (given, named))
        shapes = op(*meta[0], **meta[1])
        return tree_map_only(torch.Tensor, lambda x: torch.zeros_like(x, device="cpu"), shapes)

    verifier, (given, named) = _C.Verifier(1, MAX_BYTES, ""), zeros((inputs, options))
    with torch.library._scoped_library("aten", "IMPL") as library:
        library.impl(op, kernel, "CPU")
        verifier.begin_step(0)
        op(*given, **named)
        verifier.end_step(True)
    return byzccl.Verified(**verifier.operators()).share


def text_model(kind: Any, config: Any, batch: int, tokens: int) -> Callable[[], Any]:
    def loss() -> Any:
        words = torch.zeros(batch, tokens, dtype=torch.long)
        return kind(config).train()(words, labels=words).loss

    return loss


def resnet() -> Any:
    model = hf.ResNetModel(hf.ResNetConfig())
    return model(torch.zeros(256, 3, 224, 224)).pooler_output.sum()


def lstm() -> Any:
    torch.set_default_dtype(torch.float32)  # The CPU has no fused layer for bfloat16.
    model, head = torch.nn.LSTM(1024, 1024, 4), torch.nn.Linear(1024, 32_000)
    return head(model(torch.zeros(128, 64, 1024))[0]).sum()


LLAMA = hf.LlamaConfig(vocab_size=128_256, intermediate_size=14_336, num_key_value_heads=8)
MIXTRAL = hf.MixtralConfig(experts_implementation="grouped_mm")
MODELS = {
    "ResNet-50, 256 images": resnet,
    "GPT-2, 8 x 1,024 tokens": text_model(hf.GPT2LMHeadModel, hf.GPT2Config(), 8, 1024),
    "BERT base, 32 x 512 tokens": text_model(hf.BertForMaskedLM, hf.BertConfig(), 32, 512),
    "Llama 3 8B, 8,192 tokens": text_model(hf.LlamaForCausalLM, LLAMA, 1, 8192),
    "Mixtral 8x7B, 4,096 tokens": text_model(hf.MixtralForCausalLM, MIXTRAL, 1, 4096),
    "LSTM, 4 x 1,024 units, 64 x 128 tokens, float32": lstm,
}


def main() -> None:
    print("| step | TFLOP | compared |\n|---|---:|---:|")
    for name, loss in MODELS.items():
        torch.set_default_dtype(torch.bfloat16)
        with FakeTensorMode(), Calls() as calls:
            loss().backward()
        compared = sum(share_of(*calls.examples[key]) * n for key, n in calls.flops.items())
        total = calls.flops.total()
        print(f"| {name} | {total / 1e12:.1f} | {100 * compared / total:.1f} % |", flush=True)


if __name__ == "__main__":
    main()
