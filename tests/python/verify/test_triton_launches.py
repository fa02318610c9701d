# SPDX-License-Identifier: MIT
"""Verification of Triton kernels, which Triton's interpreter runs on the CPU."""

import importlib
import itertools
import os
from unittest.mock import patch

import pytest
import torch
from compiled import Job, Net, launches, use_inductor

import byzccl
from byzccl._torch.kernel_source import definition_of, generated_kernel_repeats
from ranks import listen, run
from verified import outcomes


def interpreting(body):
    def in_rank(_):
        os.environ["TRITON_INTERPRET"] = "1"
        body(importlib.import_module("triton_kernels"))

    pytest.importorskip("triton", reason="this build of torch comes without Triton")
    run(1, in_rank, init=False, limit=600)


def defective_products():
    from triton.runtime.interpreter import InterpreterBuilder

    multiply, errors = InterpreterBuilder.create_fmul, itertools.count(1)

    def defective(*args):
        result = multiply(*args)
        result.data.flat[0] += next(errors)
        return result

    return patch.object(InterpreterBuilder, "create_fmul", defective)


def checked(work, steps=1):
    model = torch.nn.Linear(1, 1)
    with byzccl.verify(1, manual_steps=True, model=model) as verifier:
        for _ in range(steps):
            torch.ones(64, requires_grad=True).sin().sum().backward()
            work()
            verifier.step()
    return verifier


def test_hand_written_kernels_are_verified_once_they_are_declared():
    def body(kernels):
        def work():  # The arguments overlap, and the kernel writes beyond the second.
            kernels.double[(1,)](x, target=x[:2], count=8)

        said, x = listen(), torch.ones(8)
        assert launches(checked(work, 2).verified().unknown) == {"double": 2}
        (warning,) = said
        assert "of triton_kernels" in warning and "declare_pure_kernels" in warning

        byzccl.declare_pure_kernels("triton_kernels")
        assert launches(checked(work, 2).verified().verified) == {"double": 2}
        assert x.eq(16).all() and len(said) == 1
        tuned = checked(lambda: kernels.tuned[(1,)](x, x))
        assert launches(tuned.verified().verified) == {"double": 1}
        with pytest.raises(TypeError, match="count"):
            checked(lambda: kernels.double[(1,)](x, x))
        with defective_products():
            assert outcomes(checked(work, 3)) == {0: "device"}

    interpreting(body)


def test_declared_kernels_that_may_not_repeat_run_once():
    def body(kernels):
        def work():
            kernels.store_at[(1,)](x, torch.tensor([0]))
            kernels.add_in_helper[(1,)](x)
            kernels.add_through_table[(1,)](torch.tensor([x.data_ptr()]))
            kernels.add_in_tuple[(1,)]((x, x))

        x = torch.zeros(1)
        byzccl.declare_pure_kernels("triton_kernels")
        assert len(launches(checked(work).verified().unknown)) == 4 and x.item() == 4

    interpreting(body)


def test_verification_goes_on_without_a_private_name():
    def body(kernels):
        del type(kernels.tuned)._bench
        said, x = listen(), torch.ones(8)
        found = checked(lambda: kernels.double[(1,)](x, x, 8), 2).verified()
        (warning,) = said
        assert "Autotuner._bench" in warning and found.verified["aten::sin"] == 2 and x.eq(4).all()

    interpreting(body)


def test_the_triton_kernels_of_inductor(warm_compiler):
    def body(_):
        use_inductor()
        torch._inductor.config.cpu_backend = "triton"
        importlib.import_module("torch._inductor.scheduler").has_triton = lambda: True
        torch.utils._triton.triton_hash_with_backend = lambda: "interpreter"
        compiled = Job(Net(lambda m, x: m.b(m.a(x).sin() * x)))
        assert not launches(compiled.check_healthy().unknown)
        with defective_products(), byzccl.verify(1) as verifier:
            compiled.train(3)
        (verdict,) = verifier.verdicts()
        assert verdict.outcome == "device" and "::triton_" in verdict.operator

        add = torch.compile(lambda x, rows: x.index_add_(0, rows, rows.float()))
        found = checked(lambda: add(torch.zeros(4), torch.arange(8) % 4)).verified()
        assert launches(found.unknown) and not launches(found.verified)

    interpreting(body)


@pytest.mark.parametrize(
    ("line", "repeats"),
    [
        ("tl.store(y + i, tl.load(x + tl.load(x)), mask=tl.load(x) > 0)", True),
        ("tl.store(y + i, fetch(x))  # not atomic", True),
        ("tl.store(y + tl.broadcast_to(tmp4, [8]), 1)", False),
        ("y += fetch(x); tl.store(pointer=y, value=1)", False),
        ("for j in range(tl.load(x)): y.store([j], 1)", False),
        ("tl.store(ws_ptr + tl.program_id(0) * r0_numel + r0_index, accum0, r0_mask)", True),
        ("tl.store(ws_ptr + i, 1); tl.store(y + i, tl.load(ws_ptr))", False),
        ("tl.store(y + tl.load(ws_ptr), 1)", False),
        ("descriptor = ws_ptr + 128 * i", False),
        ("add(y)", False),
        ("missing(y)", False),
        ("triton_helpers.exclusive_scan_decoupled_lookback(y)", False),
    ],
)
def test_the_source_tells_whether_a_template_repeats(line, repeats, tmp_path):
    file = tmp_path / "kernel.py"
    file.write_text("def fetch(x): return tl.load(x)\ndef add(x): tl.atomic_add(x, 1)")
    kernel = definition_of(f"def kernel(x, y, i):\n    {line}")
    assert generated_kernel_repeats(kernel, str(file)) == repeats


def test_invalid_declarations_are_refused(monkeypatch):
    for package in "", ".json", "no_such_package", "json.missing", "mylib::op", torch:
        with pytest.raises(byzccl.InvalidArgument, match="package"):
            byzccl.declare_pure_kernels(package)
    monkeypatch.setenv("BYZCCL_TRUST_CUDA_LAUNCHES", "yes")
    with pytest.raises(byzccl.InvalidArgument, match="0 or 1"):
        byzccl.verify()
