# SPDX-License-Identifier: MIT
"""What the verifier finds in single operators, and what it leaves alone."""

import signal
import threading
from itertools import product

import pytest
import torch
import torch.nn.functional as F
from torch.profiler import profile
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

import byzccl
from byzccl import _C
from byzccl.attack import DefectiveKernels
from ranks import run
from verified import mixed, state_of, take_steps, verify_once

ATTENTION = "_scaled_dot_product_flash_attention_for_cpu"
ROTATED = [
    "mm", "addmm", "convolution", "native_layer_norm", "native_layer_norm_backward", ATTENTION,
    f"{ATTENTION}_backward", "native_group_norm", "_log_softmax", "gelu", "silu_", "silu_backward",
    "sum.dim_IntList", "addcdiv_",
]  # fmt: skip
OTHERS = ["convolution_backward", "native_batch_norm", "native_batch_norm_backward", "_to_copy"]
OPTIMIZERS = {"_foreach_addcdiv_.ScalarList": {"foreach": True}, "_fused_adamw_": {"fused": True}}


def training(**options):
    model = mixed()
    optimizer = torch.optim.AdamW(model.parameters(), **options)
    return model, lambda: take_steps(model, optimizer, 2)


@pytest.mark.parametrize(
    ("operator", "kind"),
    [(name, "bit") for name in (*ROTATED, *OTHERS, *OPTIMIZERS)]
    + [(name, "stuck") for name in ROTATED]
    + [("mm", "scale"), ("addmm", "scale"), ("gelu", "last-bit")],
)
def test_a_defect_is_found_in_its_operator(operator, kind):
    _, train = training(**OPTIMIZERS.get(operator, {}))
    with DefectiveKernels(1, operator, kind=kind):
        verified = verify_once(train)
    name = f"aten::{operator.partition('.')[0]}"
    assert name in verified.failed and verified.evidence[name].startswith(f"{name}(")


def test_a_product_that_varies_within_rounding_has_not_failed():
    with DefectiveKernels(1, "mm", kind="last-bit"):
        verified = verify_once(training()[1])
    assert (verified.failed, list(verified.unrepeatable)) == ({}, ["aten::mm"])


def test_a_product_in_float8_is_expected_to_repeat():
    a, one = torch.randn(16, 16).to(torch.float8_e4m3fn), torch.tensor(1.0)
    with DefectiveKernels(1, "_scaled_mm", kind="last-bit"):
        verified = verify_once(lambda: torch._scaled_mm(a, a.T, one, one, out_dtype=torch.bfloat16))
    assert (verified.failed, list(verified.unrepeatable)) == ({}, ["aten::_scaled_mm"])


@pytest.mark.parametrize("splits", [2, 16])
@pytest.mark.parametrize("values", ["normal", "positive", "cancelling"])
def test_partial_sums_may_be_rounded_and_added_in_any_order(values, splits):
    def split_product(a, b):
        parts = list(zip(a.chunk(splits, 1), b.chunk(splits), strict=True))
        return sum(parts[k][0][None].bmm(parts[k][1][None])[0] for k in torch.randperm(splits))

    torch.manual_seed(0)
    a, b = torch.randn(2, 64, 256, dtype=torch.bfloat16) + (4 if values == "positive" else 0)
    if values == "cancelling":
        a, b = torch.cat([a, -a], 1), torch.cat([b, b], 1)
    with torch.library._scoped_library("aten", "IMPL") as library:
        library.impl("mm", split_product, "CPU")
        verified = verify_once(lambda: [a @ b.T for _ in range(20)])
    assert (verified.verified, verified.failed) == ({"aten::mm": 20}, {})


def fused_sgd(x):
    x.grad, optimizer = x.clone(), torch.optim.SGD([x], momentum=0.9, fused=True)
    for _ in range(5):
        optimizer.step()


IRREGULAR = {
    "several outs": lambda x: torch.max(x, 1, out=(x.new_empty(0), x.new_empty(0).long())),
    "a scalar before the list": lambda x: torch._foreach_pow(2.0, [x, x]),
    "polynomial": lambda x: torch.special.chebyshev_polynomial_t(x.log(), 5),
    "fused SGD": lambda x: fused_sgd(x.bfloat16()),
    "one channel": lambda x: F.group_norm((x + 100).half()[..., None].permute(0, 3, 1, 2), 1),
    "no product": lambda x: torch.baddbmm(*[x.bfloat16()] * 3, beta=0, alpha=0),
    "transposed out": lambda x: torch.ops.aten.gelu.out(x, out=torch.ones_like(x).mT),
}


@pytest.mark.parametrize("name", IRREGULAR)
def test_an_irregular_kernel_of_torch_causes_no_crash_and_no_alarm(name):
    def body(rank):
        x = torch.randn(3, 40, 40)
        return [verify_once(lambda: IRREGULAR[name](x), size).evidence for size in (8192, 1 << 20)]

    assert run(1, body, init=False) == [[{}, {}]]


@pytest.mark.parametrize("max_bytes", [8192, 1 << 20])
@pytest.mark.parametrize("options", [{}, *OPTIMIZERS.values()])
def test_healthy_training_keeps_its_bits(options, max_bytes):
    plain, train = training(**options)
    train()
    expected = state_of(plain)
    model, train = training(**options)
    verified = verify_once(train, max_bytes)
    assert state_of(model) == expected
    assert verified.evidence == {} and verified.in_backward > 40
    assert verified.share > 0.7 and (max_bytes == 8192 or verified.skipped == {})


LARGE = {
    "mm": lambda x: x @ x,
    "gelu": F.gelu,
    "sigmoid_": torch.sigmoid_,
    "_foreach_abs_": lambda x: torch._foreach_abs_([x]),
    "native_layer_norm": lambda x: F.layer_norm(x, [256]),
}


@pytest.mark.parametrize("operator", LARGE)
def test_a_large_operator_is_verified_in_part_within_the_limit(operator):
    def peak(work):
        with profile(profile_memory=True) as profiler:
            work()
        events = sorted(profiler.profiler.kineto_results.events(), key=lambda e: e.start_ns())
        return torch.tensor([0, *(event.nbytes() for event in events)]).cumsum(0).max()

    def work():
        LARGE[operator](x)

    x, limit, measurements = torch.randn(256, 256), 1 << 16, 4096
    assert 0 < peak(lambda: verify_once(work, limit)) - peak(work) <= limit + measurements
    with DefectiveKernels(1, operator):
        verified = verify_once(work, limit)
    assert list(verified.failed) == [f"aten::{operator}"]
    assert (verified.in_part, verified.share) == ((1, 1 / 8) if operator[-1] == "_" else (0, 1))


@pytest.mark.parametrize("operator", ["mm", "gelu", "native_layer_norm"])
def test_one_wrong_result_of_a_large_operator_is_found_wherever_it_is(operator):
    x = torch.randn(256, 256)
    for seed in range(10):
        with DefectiveKernels(1, operator, seed=seed, max_strikes=1):
            assert verify_once(lambda: LARGE[operator](x), 1 << 16).failed


def test_a_large_grouped_product_and_its_gradients_are_compared_in_pieces():
    def work():
        F.grouped_mm(a, b.mT, offs=ends).backward(gradient)

    gradient = torch.randn(256, 256, dtype=torch.bfloat16)
    a, b = (torch.randn(*x, 256, 64).bfloat16().requires_grad_() for x in ((), (3,)))
    ends = torch.tensor([96, 96, 224], dtype=torch.int32)
    verified = verify_once(work, 1 << 17)
    assert (verified.share, verified.evidence, verified.skipped) == (1, {}, {})
    a.grad = b.grad = None
    with DefectiveKernels(1, "_grouped_mm", max_strikes=1):
        assert verify_once(work, 1 << 17).failed == {"aten::_grouped_mm": 1}


def test_a_product_with_one_large_factor_is_compared_along_either_axis():
    a, b = torch.randn(8, 512), torch.randn(512, 64)
    verified = verify_once(lambda: [a @ b for _ in range(50)], 1 << 16)
    assert (verified.share, verified.skipped, verified.evidence) == (1, {}, {})


@pytest.mark.parametrize("operator", OPTIMIZERS)
def test_later_checks_compare_other_parts_of_the_real_update(operator):
    def checks(count):
        for step in range(count):
            core.begin_step(step)
            optimizer.step()
            core.end_step(True)
        return byzccl.Verified(**core.operators())

    parameters = [torch.randn(size) for size in (1001, 30_001, 7, 2000)]
    for each in parameters:
        each.grad = torch.randn_like(each)
    optimizer = torch.optim.AdamW(parameters, **OPTIMIZERS[operator])
    core = _C.Verifier(1, 1 << 16, "")
    verified = checks(30)
    assert verified.evidence == {} and 0.03 < verified.share < 0.5
    name = operator.partition(".")
    op = getattr(getattr(torch.ops.aten, name[0]), name[2] or "default")
    kernel = torch.library.get_kernel(op, "CPU")

    def skips_the_end(keys, tensors, *others, **options):
        last = [each[-1].clone() for each in tensors]
        kernel.call_boxed(keys, tensors, *others, **options)
        if len(tensors) == len(parameters) and len(tensors[1]) == 30_001:
            tensors[1][-1] = last[1]

    with torch.library._scoped_library("aten", "IMPL") as library:
        library.impl(operator, skips_the_end, "CPU", with_keyset=True)
        core = _C.Verifier(1, 1 << 16, "")
        assert list(checks(30).failed) == [f"aten::{name[0]}"]


LAYERS = {
    "mkldnn_rnn_layer": lambda: torch.nn.LSTM(16, 16, 2, bidirectional=True, dropout=0.1),
    "mkldnn_rnn_layer_backward": lambda: torch.nn.LSTM(16, 16, bias=False),
    "tanh_backward": lambda: torch.nn.GRU(16, 16),
    "embedding_dense_backward": lambda: torch.nn.Identity(),
    "bernoulli_.float": lambda: torch.nn.Dropout(0.3),
    "normal_": lambda: lambda x: x + torch.randn_like(x),
    "uniform_": lambda: lambda x: x + torch.rand(x.shape),
    "random_.from": lambda: lambda x: x + torch.empty_like(x).random_(1, 9),
    "native_dropout": lambda: lambda x: torch.native_dropout(x, 0.3, True),
}


@pytest.mark.parametrize("operator", LAYERS)
def test_recurrent_layers_embeddings_and_random_numbers_are_verified_and_keep_their_bits(operator):
    def work():
        torch.manual_seed(0)
        words, layer = torch.nn.Embedding(50, 16), LAYERS[operator]()
        layer(words(torch.randint(50, (9, 8))))[0].square().sum().backward()
        results.append(torch.cat([words.weight.grad.flatten(), torch.rand(4)]))

    results, name = [], f"aten::{operator.partition('.')[0]}"
    work()
    verified = verify_once(work)
    assert torch.equal(*results) and (verified.evidence, verified.skipped) == ({}, {})
    assert name in verified.verified
    for seed in range(4):  # A flipped sign leaves the zeros of a mask as they are.
        with DefectiveKernels(1, operator, seed=seed):
            results.append(name in verify_once(work).failed)
    assert any(results[3::2])


def test_the_initialization_of_a_model_does_not_run_twice():
    verified = verify_once(lambda: (torch.nn.Linear(8, 8), torch.nn.Embedding(8, 8)))
    assert (verified.verified, verified.unknown) == ({}, {})


def test_a_lack_of_memory_lowers_the_limit_for_ten_checks():
    def scarce(y):
        if y.data_ptr() != x.data_ptr() and len(y) > 16:  # It is a copy that the verifier has made.
            refused.append(step)
            raise torch.OutOfMemoryError
        return y * -1

    x, refused, core = torch.ones(256, 64), [], _C.Verifier(1, 1 << 18, "")
    with torch.library._scoped_library("aten", "IMPL") as library:
        library.impl("neg", scarce, "CPU")
        for step in range(15):
            core.begin_step(step)
            x.neg()
            core.end_step(True)
    assert refused == [0, 1, 2, 3, 14]
    assert core.operators()["verified"] == {"aten::neg": 10}


def test_operands_that_overlap_or_stay_unwritten_cause_no_alarm():
    def work():
        x.mul_(x)
        x[:, ::2].add_(x[:, 1::2])
        torch.addmm(x, y, y, out=x)
        torch._foreach_mul_([y, y], 0.5)
        groups, ends = y.bfloat16().expand(3, 16, 16), torch.tensor([4, 4, 8], dtype=torch.int32)
        for _ in range(8):
            torch.randn(16, 16, dtype=torch.bfloat16)  # It leaves other values in free memory.
            F.grouped_mm(x.bfloat16(), groups.contiguous(), offs=ends)
        a, one = x.to(torch.float8_e4m3fn), torch.tensor(1.0)
        torch._scaled_mm(a, a.T, one, one, out_dtype=torch.bfloat16)

    torch.manual_seed(0)
    x, y = torch.randn(2, 16, 16)
    verified = verify_once(work)
    assert (verified.evidence, verified.skipped, verified.in_part) == ({}, {}, 4)
    assert {"aten::_grouped_mm", "aten::_scaled_mm"} <= verified.verified.keys()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32, torch.float64])
def test_elements_that_move_between_vector_and_scalar_code_cause_no_alarm(dtype):
    def work():
        results = [
            f(x) for f in (F.gelu, F.silu, torch.tanh, torch.sigmoid, torch.exp, torch.rsqrt)
        ]
        results += [x.add(y, alpha=-0.999), x.lerp(-y, 0.5), x.addcdiv(y, y, value=-0.1), x / 3]
        results += [x.softmax(0), x.log_softmax(0), x.mean(0), F.layer_norm(x, [37]), x.half()]
        torch.autograd.backward(results, [torch.randn_like(each) for each in results])

    torch.manual_seed(0)
    for scale, shift in product([1e-30, 1e-6, 1e-3, 1, 10, 1e4, 1e30], [0, -6, 6, 100]):
        x = (torch.randn(5, 37) * scale + shift).to(dtype).requires_grad_()
        y = x.detach().clone()
        assert verify_once(work).evidence == {}, (scale, shift)


def test_sums_that_cancel_cause_no_alarm():
    def body(_):
        torch.set_num_threads(3)
        torch.manual_seed(0)
        long = torch.randn(65536, 37) / 10 + (torch.arange(65536) < 32768)[:, None]
        long -= long.mean(0)
        flat = (torch.randn(4, 8, 48, 48) / 100 + 1).contiguous(memory_format=torch.channels_last)
        return verify_once(lambda: (long.sum(0), F.group_norm(flat, 2), F.layer_norm(flat, [48])))

    (verified,) = run(1, body, init=False)
    assert len(verified.verified) == 3 and verified.evidence == {}


def test_only_a_declared_operator_is_run_again_and_its_error_is_counted():
    calls = []

    @torch.library.custom_op("verified::counted", mutates_args=())
    def counted(x: torch.Tensor) -> torch.Tensor:
        calls.append(x)
        if len(calls) == 5:
            raise torch.OutOfMemoryError("no memory")
        return x.clone()

    x, once = torch.ones(3), {"verified::counted": 1}
    bypasses_dispatcher = hasattr(torch.ops.verified.counted.default, "_enable_pyobj_dispatch")
    unknown = {} if bypasses_dispatcher else once
    assert (verify_once(lambda: counted(x)).unknown, len(calls)) == (unknown, 1)
    byzccl.declare_pure("verified::counted")
    assert (verify_once(lambda: counted(x)).verified, len(calls)) == (once, 3)
    verified = verify_once(lambda: counted(x))
    assert verified.skipped == once and "no memory" in str(verified)
    with pytest.raises(byzccl.InvalidArgument, match="registered operator"):
        byzccl.declare_pure("verified::missing")


@pytest.mark.parametrize("kind", [LookupError, SystemExit])
def test_a_signal_in_the_second_run_of_an_operator_reaches_the_program(kind):
    def preempt(number, frame):
        raise kind

    def body(_):
        calls = []

        @torch.library.custom_op("verified::preempted", mutates_args=())
        def preempted(x: torch.Tensor) -> torch.Tensor:
            calls.append(x)
            if len(calls) == 2:
                signal.raise_signal(signal.SIGTERM)
            return x + 1

        signal.signal(signal.SIGTERM, preempt)
        byzccl.declare_pure("verified::preempted")
        with pytest.raises(kind):
            verify_once(lambda: preempted(torch.ones(4)))
        return len(calls)

    assert run(1, body, init=False) == [2]


def test_an_operator_that_raises_is_not_judged():
    def work():
        with pytest.raises(RuntimeError, match="must match"):
            torch._foreach_add_([torch.ones(2)], [torch.ones(3)])
        torch.ones(2).sin()

    verified = verify_once(work)
    assert (verified.verified, verified.skipped) == ({"aten::sin": 1}, {})


def selective():
    return create_selective_checkpoint_contexts([torch.ops.aten.mm.default])


WAYS = {
    "checkpoint": lambda f, x: checkpoint(f, x, use_reentrant=False),
    "reentrant": lambda f, x: checkpoint(f, x, use_reentrant=True),
    "selective": lambda f, x: checkpoint(f, x, use_reentrant=False, context_fn=selective),
    "vmap": lambda f, x: torch.vmap(f)(x[None]),
    "compile": lambda f, x: torch.compile(f, backend="aot_eager", fullgraph=True)(x),
}


@pytest.mark.parametrize("way", WAYS)
def test_operators_are_verified_below_other_layers_of_torch(way):
    def work():
        x = torch.linspace(-1, 1, 256).view(16, 16).requires_grad_()
        WAYS[way](lambda x: (x @ x).tanh() @ x, x).sum().backward()
        gradients.append(x.grad)

    gradients = []
    verified = verify_once(work)
    work()
    assert torch.equal(*gradients) and (verified.evidence, verified.skipped) == ({}, {})
    with DefectiveKernels(1):
        assert verify_once(work).failed


def test_the_profiler_sees_only_the_operators_of_the_training():
    x = torch.ones(8, 8)
    with profile(record_shapes=True) as profiler:
        assert verify_once(lambda: x.mm(x)).verified == {"aten::mm": 1}
    assert [event.name for event in profiler.events()].count("aten::mm") == 1


def test_other_threads_and_forked_children_are_not_verified():
    def strikes(_):
        with DefectiveKernels(1) as kernels:
            x.mm(x)
        return kernels.strikes

    def work():
        (thread := threading.Thread(target=x.sin)).start()
        thread.join()
        assert run(1, strikes, init=False) == [1]

    x = torch.ones(8, 8)
    assert verify_once(work).verified == {}


def test_an_evaluation_is_verified_only_at_its_beginning():
    x = torch.ones(2)
    with torch.inference_mode():
        assert verify_once(lambda: [x.sin() for _ in range(1500)]).verified == {"aten::sin": 1000}


@pytest.mark.parametrize("operator", ["mm", "convolution_backward", "_to_copy", *OPTIMIZERS])
def test_the_doctor_runs_saved_operands_again(operator, tmp_path, cli):
    _, train = training(**OPTIMIZERS.get(operator, {}))
    with DefectiveKernels(1, operator):
        verified = verify_once(train, save=tmp_path / "operands")
        (first,) = tmp_path.glob("operands/*-1.pt")
        assert [path.stat().st_mode & 0o777 for path in (first, first.parent)] == [0o600, 0o700]
        assert any(str(first) in text for text in verified.evidence.values())
        code, out, _ = cli("doctor", "--operands", first, "--runs", 5)
        assert code == 1 and "BROKEN: aten::" in out
    code, out, _ = cli("doctor", "--operands", first, "--runs", 5)
    assert code == 0 and "0 in 5 verified calls" in out


def test_the_doctor_refuses_other_files(tmp_path, cli):
    (tmp_path / "text").write_text("text")
    torch.save((1, "aten::from_file", "", ("text",), (), (), ""), tmp_path / "impure")
    for name, said in {"text": "not a file of", "impure": "not known", "none": "No such"}.items():
        code, _, error = cli("doctor", "--operands", tmp_path / name)
        assert code == 2 and said in error
