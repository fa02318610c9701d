# SPDX-License-Identifier: MIT
"""The verifier on CUDA tensors."""

from functools import partial

import pytest
import torch
from torch.nn.functional import scaled_dot_product_attention
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl._cli.doctor.operands import examine
from byzccl.attack import DefectiveKernels
from gpu import EMULATED, NEEDS_NCCL, by_itself, held_stream, on_gpus, sized
from verified import BAD, mixed, outcomes, state_of, take_steps, verify_once

pytestmark = NEEDS_NCCL


def layers():
    torch.manual_seed(0)
    nn = torch.nn
    return nn.Sequential(nn.Linear(16, 32), nn.LayerNorm(32), nn.GELU(), nn.Linear(32, 8)).cuda()


def train(model, optimizer, steps=1):
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.randn(16, 16, device="cuda")).square().mean().backward()
        optimizer.step()


@pytest.mark.parametrize("fused", [False, True])
def test_healthy_models_keep_their_bits_and_cause_no_alarm(fused):
    def body():
        plain = layers()
        train(plain, torch.optim.AdamW(plain.parameters(), fused=fused or None))
        model = layers()
        optimizer = torch.optim.AdamW(model.parameters(), fused=fused or None)
        verified = verify_once(lambda: train(model, optimizer))
        assert state_of(model) == state_of(plain)
        assert (verified.evidence, verified.skipped) == ({}, {}) and verified.in_backward > 5
        assert ("aten::_fused_adamw_" if fused else "aten::_foreach_addcdiv_") in verified.verified
        if not EMULATED:  # The emulator has neither cuDNN nor fused attention.
            check_libraries()

    def check_libraries():
        model, has_bfloat16 = mixed("cuda"), torch.cuda.is_bf16_supported(False)
        optimizer = torch.optim.AdamW(model.parameters())
        assert verify_once(lambda: take_steps(model, optimizer, 50, has_bfloat16)).evidence == {}
        torch.set_float32_matmul_precision("high")
        for dtype in (torch.float32, torch.float16, *[torch.bfloat16] * has_bfloat16):
            wide = torch.nn.TransformerEncoderLayer(1024, 16, dropout=0).to("cuda", dtype)
            x = torch.randn(1024, 4, 1024, device="cuda", dtype=dtype)
            assert verify_once(lambda f=wide, x=x: f(x).backward(x)).evidence == {}

    by_itself(body)


@pytest.mark.skipif(EMULATED, reason="The emulator has neither cuDNN nor fused attention.")
@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
def test_layers_with_dropout_are_verified_and_keep_their_random_numbers(dtype):
    def work(results):
        torch.manual_seed(0)
        words = torch.nn.Embedding(1000, 64).to("cuda", dtype)
        lstm = torch.nn.LSTM(64, 64, 2, dropout=0.3).to("cuda", dtype)
        for _ in range(2):
            x = lstm(words(torch.randint(1000, (64, 32), device="cuda")))[0]
            heads = (x + torch.randn_like(x)).view(2, 4, 256, 64)
            results.append(scaled_dot_product_attention(heads, heads, heads, dropout_p=0.1))
            results[-1].sum().backward()

    def body():
        work(plain := [])
        verified = verify_once(partial(work, checked := []))
        assert all(map(torch.equal, plain, checked))
        assert (verified.evidence, verified.skipped) == ({}, {})
        names = "_cudnn_rnn", "_cudnn_rnn_backward", "normal_", "attention", "attention_backward"
        assert all(any(x.endswith(name) for x in verified.verified) for name in names)

    by_itself(body)


def test_the_kernels_measure_what_the_host_measures():
    def evidence(device, operator, kind, dtype):
        torch.manual_seed(0)
        # Sums of small integers are exact on any device. The result takes several blocks.
        x = torch.randint(-5, 12, (sized(1031, 131), 4)).to(device, dtype)
        y = x @ x.T
        with DefectiveKernels(1, operator, kind=kind, device=device):
            verified = verify_once(lambda: x @ x.T if operator == "mm" else -y)
        assert verified.failed, (operator, kind, dtype, verified)
        return verified.evidence[f"aten::{operator}"].partition(f" on {device}")[2].split("(")[0]

    def body():
        for case in [
            ("mm", "bit", torch.bfloat16),
            ("mm", "stuck", torch.float16),
            ("mm", "scale", torch.float32),
            ("neg", "last-bit", torch.float64),
        ]:
            assert evidence("cuda:0", *case) == evidence("cpu", *case)

    by_itself(body)


def test_no_step_waits_for_its_stream_and_a_capture_is_left_alone():
    def body():
        x = torch.randn(16, 16, device="cuda")
        torch.cuda.synchronize()
        with torch.cuda.stream(torch.cuda.Stream()):
            verify_once(lambda: (x @ x).tanh_())  # It loads the kernels, and fills the caches.
            verifier = byzccl.verify(2, manual_steps=True)
            with held_stream():
                (x @ x).tanh_()
                verifier.step()
                assert verifier.verified().steps == 0
        torch.cuda.synchronize()
        verifier.step()
        with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
            y = x.sin()
        graph.replay()
        verifier.close()
        assert verifier.verified().verified == {"aten::mm": 1, "aten::tanh_": 1}
        assert torch.equal(y, x.sin())

    by_itself(body)


def test_optimizer_state_on_its_way_to_the_host_is_not_read_too_early():
    def to_host(tensor):
        """torch's cache of pinned memory may hold anything."""
        buffer = torch.full(tensor.shape, torch.nan, pin_memory=True)
        tensor.record_stream(torch.cuda.current_stream())
        return buffer.copy_(tensor, non_blocking=True)

    def move(optimizer, where):
        for state in optimizer.state.values():
            state.update({key: where(each) for key, each in state.items() if each.dim()})

    def body(_):
        model = DistributedDataParallel(layers())
        robust = byzccl.robustify(model, verify_every=2)
        optimizer = torch.optim.AdamW(model.parameters())
        main, aside = torch.cuda.current_stream(), torch.cuda.Stream()

        def fetch(*_):
            main.wait_stream(aside)
            move(optimizer, lambda each: each.cuda(non_blocking=True))

        optimizer.register_step_pre_hook(fetch)
        for _ in range(5):
            train(model, optimizer)
            aside.wait_stream(main)
            with torch.cuda.stream(aside):
                torch.cuda._sleep(1_000_000_000)
                move(optimizer, to_host)
        assert robust.check_model() and not robust.verdicts()

    on_gpus(3, body)


def test_a_gpu_is_named_and_its_operands_are_saved(tmp_path):
    def body(rank):
        model = DistributedDataParallel(layers())
        robust = byzccl.robustify(model, against="faults", verify_every=100, save_operands=tmp_path)
        optimizer = torch.optim.SGD(model.parameters())
        torch.manual_seed(rank)
        with DefectiveKernels(rank == BAD, "gelu", device="cuda"):
            for _ in range(12):
                train(model, optimizer)
                torch.cuda.synchronize()
        assert outcomes(robust) == {BAD: "device"}
        if rank == BAD:
            uuid = torch.cuda.get_device_properties().uuid
            assert robust.verdicts()[0].gpu == f"GPU-{uuid}"
            _, device, result = examine(min(tmp_path.iterdir()), 2)
            assert device.value.startswith("cuda:") and not result.broken

    on_gpus(3, body)
