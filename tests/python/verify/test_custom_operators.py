# SPDX-License-Identifier: MIT
"""Verification of declared operators, and of CPU operators with the schemas of flash-attn."""

import random
from itertools import pairwise, product

import pytest
import torch

import byzccl
from verified import verify_once


def optional(names):
    return ", ".join(f"Tensor? {name}" for name in names.split())


QKV = "Tensor q, Tensor k, Tensor v"
SAVED = f"Tensor dout, {QKV}, Tensor out, Tensor softmax_lse"
GRADIENTS = "Tensor(a!)? dq, Tensor(b!)? dk, Tensor(c!)? dv"
WINDOW = "int window_size_left, int window_size_right"
PACKED_2 = "Tensor cu_seqlens_q, Tensor cu_seqlens_k, int max_seqlen_q, int max_seqlen_k"
OPTIONS_2 = f"""float dropout_p, float softmax_scale, bool causal, {WINDOW}, float softcap,
    Tensor? alibi_slopes"""
BACKWARD_2 = f"{OPTIONS_2}, bool deterministic, Tensor? rng_state"
LONGEST_3 = "int? max_seqlen_q, int? max_seqlen_k"
FORWARD_3 = f"""{optional("cu_seqlens_q cu_seqlens_k cu_seqlens_k_new seqused_q seqused_k")},
    {LONGEST_3}, {optional("page_table kv_batch_idx leftpad_k rotary_cos rotary_sin")},
    {optional("seqlens_rotary q_descale k_descale v_descale")}, float? softmax_scale,
    bool is_causal, {WINDOW}, int attention_chunk, float softcap, bool is_rotary_interleaved,
    Tensor? scheduler_metadata, int num_splits, bool? pack_gqa, int sm_margin"""
BACKWARD_3 = f"""float? softmax_scale, bool is_causal, {WINDOW}, float softcap, bool deterministic,
    int sm_margin"""
THREE = "Tensor, Tensor, Tensor"

SCHEMAS = {
    "flash_attn::_flash_attn_forward":
        f"({QKV}, {OPTIONS_2}, bool return_softmax) -> (Tensor, {THREE})",
    "flash_attn::_flash_attn_varlen_forward": f"""({QKV}, {PACKED_2}, {OPTIONS_2},
        bool return_softmax, {optional("block_table leftpad_k seqused_k")}, bool zero_tensors,
        int num_splits) -> (Tensor, {THREE})""",
    "flash_attn::_flash_attn_backward": f"({SAVED}, {GRADIENTS}, {BACKWARD_2}) -> Tensor",
    "flash_attn::_flash_attn_varlen_backward":
        f"({SAVED}, {GRADIENTS}, {PACKED_2}, {BACKWARD_2}, bool zero_tensors) -> Tensor",
    "flash_attn_3::_flash_attn_forward": f"""({QKV}, {optional("k_new v_new qv out_")},
        {FORWARD_3.replace(" is_", " ")}) -> (Tensor, {THREE})""",
    "flash_attn_3::fwd": f"""({QKV}, Tensor(a!)? k_new, Tensor(b!)? v_new, Tensor? q_v,
        Tensor(c!)? out, {FORWARD_3}) -> (Tensor(c!), {THREE})""",
    "flash_attn_3::_flash_attn_backward": f"""({SAVED},
        {optional("cu_seqlens_q cu_seqlens_k sequed_q sequed_k")}, {LONGEST_3}, {GRADIENTS},
        {BACKWARD_3}) -> Tensor""",
    "flash_attn_3::bwd": f"""({SAVED}, {GRADIENTS},
        {optional("cu_seqlens_q cu_seqlens_k seqused_q seqused_k")}, {LONGEST_3}, {BACKWARD_3})
        -> (Tensor, Tensor, {THREE})""",
}  # fmt: skip
HEADS, KEY_HEADS, WIDTH = 16, 8, 8


def attend(q, k, v, dout=None, out=None, lse=None):
    """Returns the output of one sequence, or its gradients. Tensors are [rows, heads, WIDTH]."""
    group = q.size(1) // k.size(1)
    q, k, v = q.float(), *(x.float().repeat_interleave(group, 1) for x in (k, v))
    scores = torch.einsum("ihd,jhd->hij", q, k) / WIDTH
    if dout is None:
        return {"out": torch.einsum("hij,jhd->ihd", scores.softmax(2), v)}
    p, dout = (scores - lse[..., None]).exp(), dout.float()
    ds = p * (torch.einsum("ihd,jhd->hij", dout, v) - (dout * out).sum(2).T[..., None]) / WIDTH
    order = random.sample(range(len(k)), len(k))  # as with atomics
    return {
        "dq": torch.einsum("hij,jhd->ihd", ds[..., order], k[order]),
        "dk": torch.einsum("hij,ihd->jhd", ds, q).unflatten(1, (-1, group)).sum(2),
        "dv": torch.einsum("hij,ihd->jhd", p, dout).unflatten(1, (-1, group)).sum(2),
    }


class Flash:
    """Whatever flash-attn need not write gets other values in each call."""

    def __init__(self, name, library):
        space, base = name.split("::")
        library.define(base + " ".join(SCHEMAS[name].split()))
        library.impl(base, self.kernel, "CPU")
        self.name, self.operator = name, getattr(getattr(torch.ops, space), base).default
        self.arguments = {each.name: str(each.type) for each in self.operator._schema.arguments}
        self.outputs = ["dq", "dk", "dv"] if "dq" in self.arguments else ["out"]
        self.stuck, self.calls = None, 0

    def kernel(self, *values):
        self.calls += 1
        x = dict(zip(self.arguments, values, strict=True))
        if "dq" not in x:
            x["out"] = torch.empty_like(x["q"])
        for name in self.outputs:
            x[name].fill_(1e6 * self.calls)
        is_packed = x["q"].dim() == 3
        sequences = (
            [slice(*ends) for ends in pairwise(x[name].tolist())] if is_packed else range(2)
            for name in ("cu_seqlens_q", "cu_seqlens_k")
        )
        for i, j in zip(*sequences, strict=True):
            saved = ()
            if "dq" in x:
                saved = x["dout"][i], x["out"][i], x["softmax_lse"][(..., i) if is_packed else i]
            for name, result in attend(x["q"][i], x["k"][j], x["v"][j], *saved).items():
                result[-1, 0] += 10 * (name == self.stuck)
                x[name][j if name in ("dk", "dv") else i] = result
        results = [torch.tensor([self.calls]) for _ in self.operator._schema.returns]
        results[0] = results[0] if "dq" in x else x["out"]
        return tuple(results) if len(results) > 1 else results[0]

    def layouts(self):
        kind = self.arguments.get("cu_seqlens_q")
        return ["batch"] * (kind != "Tensor") + ["packed"] * (kind is not None)

    def operands(self, layout, has_gaps=False):
        """With `has_gaps`, the keys and values and their gradients are halves of one tensor."""
        torch.manual_seed(0)
        queries, keys = ((24,), (32,)) if layout == "packed" else ((2, 12), (2, 16))
        x = {name: None if "Optional" in kind else 0 for name, kind in self.arguments.items()}
        for name in ("q", "dout", "out", "dq") if "dq" in x else ("q",):
            x[name] = torch.randn(*queries, HEADS, WIDTH).bfloat16()
        for names in (("k", "v"), ("dk", "dv")):
            halves = torch.randn(*keys, 2, KEY_HEADS, WIDTH).bfloat16().unbind(-3)
            x.update(zip(names, halves if has_gaps else map(torch.clone, halves), strict=True))
        x["softmax_lse"] = 2 + torch.rand(*queries[:-1], HEADS, queries[-1])
        if layout == "packed":  # The last rows belong to no sequence.
            x["cu_seqlens_q"], x["cu_seqlens_k"] = torch.tensor([[0, 7, 20], [0, 22, 29]]).int()
        return {name: x[name] for name in self.arguments}

    def verify(self, operands, *max_bytes):
        return verify_once(lambda: self.operator(**operands), *max_bytes)


@pytest.fixture(params=SCHEMAS)
def flash(request):
    with torch.library._scoped_library(request.param.split("::")[0], "FRAGMENT") as library:
        yield Flash(request.param, library)


def test_flash_attn_causes_no_alarm_and_a_stuck_unit_is_found_in_each_output(flash):
    small = 40_000 if "dq" in flash.outputs else 16_000
    for layout, has_gaps, limit in product(flash.layouts(), (False, True), (1 << 20, small)):
        flash.stuck, flash.calls, operands = None, 0, flash.operands(layout, has_gaps)
        verified = flash.verify(operands, limit)
        assert (verified.verified, verified.evidence) == ({flash.name: 1}, {}), verified
        assert verified.share == 1 or ("dq" in operands and (has_gaps or limit == small))
        if layout == "packed" and "dq" in operands:  # Only the first call has written to it.
            assert operands["dk"][-1].eq(1e6).all()
        for output in flash.outputs:
            flash.stuck = output
            assert flash.verify(operands, limit).failed == {flash.name: 1}, output


def test_flash_attn_runs_once_if_it_writes_more_or_less(flash):
    tensors = "k_new out_ seqused_q seqused_k sequed_q scheduler_metadata"
    irregular = dict.fromkeys(tensors.split(), torch.ones(2))
    for name in irregular.keys() & flash.arguments:
        flash.calls = 0
        verified = flash.verify(flash.operands(flash.layouts()[0]) | {name: irregular[name]})
        assert (verified.unknown[flash.name], flash.calls) == (1, 1)
    if "dropout_p" in flash.arguments:  # Its mask depends on the position, so no rows are rotated.
        flash.calls = 0
        verified = flash.verify(flash.operands(flash.layouts()[0]) | {"dropout_p": 0.1})
        assert (verified.verified, verified.evidence, flash.calls) == ({flash.name: 1}, {}, 2)


@pytest.fixture
def varying():
    """Defines an operator. The set that it yields names the outputs that differ in each call."""
    names, calls = set(), []

    def kernel(x, gradient, *, total):
        calls.append(x)
        y = {name: x + len(calls) * (name in names) for name in (0, 1, "gradient", "total")}
        gradient.copy_(y["gradient"])
        return y[0], y[1], total.add_(y["total"])

    with torch.library._scoped_library("declared", "FRAGMENT") as library:
        library.define(
            "op(Tensor x, Tensor(a!) gradient, *, Tensor(b!) total) -> (Tensor, Tensor, Tensor(b!))"
        )
        library.impl("op", kernel, "CPU")
        yield names


@pytest.mark.parametrize("output", [0, 1, "gradient", "total"])
def test_each_output_of_a_declared_operator_is_compared_unless_it_is_exempt(output, varying):
    def failed(*exempt):
        byzccl.declare_pure("declared::op", exempt=exempt)
        x, gradient, total = torch.ones(3, 8)
        verified = verify_once(lambda: torch.ops.declared.op(x, gradient, total=total))
        assert verified.verified == {"declared::op": 1}
        assert "total" in varying or total.eq(2).all()
        return bool(verified.failed)

    assert not failed()
    varying.add(output)
    assert failed() and failed(*{0, 1, "gradient", "total"} - varying) and not failed(output)


@pytest.mark.usefixtures("varying")
def test_invalid_exemptions_are_refused():
    for exempt in (1, "total", [True], [-1], [2], [3], ["x"], [0, 1, "gradient", "total"]):
        with pytest.raises(byzccl.InvalidArgument, match="exempt must"):
            byzccl.declare_pure("declared::op", exempt=exempt)
