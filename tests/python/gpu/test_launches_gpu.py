# SPDX-License-Identifier: MIT
"""Verification of kernel launches and beside CUDA graphs."""

import importlib
import itertools
import os

import pytest
import torch
import torch.nn.functional as F
from compiled import JOBS, Job, Net, job, launches, plain
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.attention.flex_attention import flex_attention
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl.attack import DefectiveKernels
from gpu import DDP_WARM_UP, EMULATED, NEEDS_NCCL, by_itself, on_gpus
from ranks import listen, run
from verified import BAD, outcomes, state_of

pytestmark = NEEDS_NCCL
NEEDS_TRITON = pytest.mark.skipif(EMULATED, reason="the emulator cannot run Triton's machine code")


class Graphed:
    """A graph holds both passes, and the optimizer is eager, as in torchtitan."""

    def __init__(self, wrap=lambda model: model, warm_up=1):
        torch.cuda.set_stream(torch.cuda.Stream())
        torch.manual_seed(0)
        self.model, self.x = wrap(Net(plain).cuda()), torch.randn(8, 16).cuda()
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1, foreach=False)
        for _ in range(warm_up):
            self.passes()
        self.graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(self.graph, stream=torch.cuda.current_stream()):
            self.passes()

    def passes(self):
        self.optimizer.zero_grad(set_to_none=False)
        self.model(self.x).square().mean().backward()

    def train(self, steps, is_eager=lambda: False):
        for _ in range(steps):
            (self.passes if is_eager() else self.graph.replay)()
            self.optimizer.step()
            torch.cuda.synchronize()
        return state_of(self.model)


class Block(nn.Module):
    """A transformer block with both kinds of norm."""

    def __init__(self, width):
        super().__init__()
        self.qkv = nn.Sequential(nn.RMSNorm(width), nn.Linear(width, 3 * width))
        self.out = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x):
        q, k, v = self.qkv(x).unflatten(-1, (3, 8, -1)).permute(2, 0, 3, 1, 4).unbind()
        with sdpa_kernel(SDPBackend.MATH):  # The fused backward passes do not repeat their bits.
            y = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(y.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


def full_size_job(mode=None):
    """From 5 Mi elements on, Inductor may give the backward kernel of a norm a workspace."""
    shape = (48, 128, 1024)

    def loss(call):
        return call(torch.randn(shape, device="cuda", requires_grad=True)).square().mean()

    torch.manual_seed(0)
    model = torch.compile(Block(shape[-1]).cuda(), mode=mode)
    return Job(model, autocast=torch.cuda.is_bf16_supported(False), compiles="nothing", loss=loss)


def test_replays_are_reported_and_eager_steps_between_them_are_verified():
    def body():
        said, expected, graphed = listen(), Graphed().train(24), Graphed()
        with byzccl.verify(10) as verifier:
            assert graphed.train(24, lambda: verifier.verifies_next_step) == expected
        assert said == [] and verifier.state_dict()["last_clean_step"] == 20

        graphed = Graphed()
        with byzccl.verify(10) as verifier:
            assert graphed.train(24) == expected
        (warning,) = said
        assert "CUDA graph replays" in warning and "verifies_next_step" in warning
        assert verifier.verified().unseen["CUDA graph replays"] >= 3
        assert verifier.state_dict()["last_clean_step"] is None

    by_itself(body)


def test_an_eager_loss_does_not_make_a_replayed_backward_pass_clean():
    def body():
        graphed, x = Graphed(), torch.ones(4, device="cuda", requires_grad=True)
        x.register_hook(lambda _: graphed.graph.replay())
        model = torch.nn.Linear(1, 1)
        with byzccl.verify(1, manual_steps=True, model=model) as verifier:
            for _ in range(2):
                x.sin().sum().backward()
                torch.cuda.synchronize()
                verifier.step()
        assert verifier.verified().unseen == {"CUDA graph replays in the backward pass": 2}
        assert verifier.state_dict()["last_clean_step"] is None

    by_itself(body)


def test_eager_steps_name_a_device_beside_a_captured_robust_reduction():
    def robustified(model):
        model = DistributedDataParallel(model)
        byzccl.robustify(model, "guarded_mean(f=1)", planned=True)
        return model

    def body(rank):
        graphed = Graphed(robustified, DDP_WARM_UP)
        with byzccl.verify(5) as verifier:
            graphed.train(18, lambda: verifier.verifies_next_step)
            assert verifier.state_dict()["last_clean_step"] == 15
            with DefectiveKernels(rank == BAD, "mm", device="cuda"):
                graphed.train(12, lambda: verifier.verifies_next_step)
        graphed.graph.reset()
        assert outcomes(verifier) == {BAD: "device"}

    on_gpus(3, body)


@pytest.mark.parametrize(("trust", "outcome"), [("0", "inconclusive"), ("1", "device")])
def test_a_failed_launch_names_a_gpu_only_on_request(trust, outcome):
    def body():
        os.environ.update(BYZCCL_TRUST_CUDA_LAUNCHES=trust, TRITON_INTERPRET=str(int(EMULATED)))
        double = importlib.import_module("triton_kernels").double
        byzccl.declare_pure_kernels("triton_kernels")
        x, errors = torch.ones(8, device="cuda"), itertools.count(1)
        model = torch.nn.Linear(1, 1)
        with byzccl.verify(1, manual_steps=True, model=model) as verifier:
            for step in range(7):
                if step == 2:
                    assert x.eq(4).all()
                    double.add_pre_run_hook(lambda source, *_, **__: source.add_(next(errors)))
                torch.ones(8, requires_grad=True).sin().sum().backward()
                double[(1,)](x, x, 8)
                torch.cuda.synchronize()
                verifier.step()
        assert outcomes(verifier) == {0: outcome}
        assert verifier.state_dict()["last_clean_step"] == 1

    by_itself(body)


@NEEDS_TRITON
@pytest.mark.parametrize("name", [*JOBS, "flex-attention", "full-size"])
def test_a_healthy_compiled_model_keeps_its_bits_and_causes_no_alarm(name):
    def flex(m, x):
        q = m.a(x).view(1, 1, -1, 16)
        return m.b(flex_attention(q, q.sin(), q.cos()))

    def body(_):
        torch._inductor.config.compile_threads = 1
        others = {"flex-attention": lambda: Job(Net(flex).cuda()), "full-size": full_size_job}
        compiled = job(name, "cuda") if name in JOBS else others[name]()
        compiled.autocast &= torch.cuda.is_bf16_supported(False)
        found = compiled.check_healthy(steps=20)
        verified, unknown = len(launches(found.verified)), sorted(launches(found.unknown))
        print(f"launches, {name}: {verified} kernels are verified; unverified: {unknown}")
        assert name != "full-size" or not any("norm" in kernel for kernel in unknown)

    run(1, body, init=False, limit=600)


@NEEDS_TRITON
def test_reduce_overhead_keeps_its_bits_and_its_replays_are_reported():
    def body(_):
        torch._inductor.config.compile_threads = 1
        compiled = full_size_job("reduce-overhead")
        with byzccl.verify(1) as verifier:  # It sees the warm-up in the graphs' memory pool too.
            first = compiled.train(10)
        assert compiled.train(10) == first
        found = verifier.verified()
        assert (found.evidence, outcomes(verifier)) == ({}, {}), found
        assert "CUDA graph replays in the backward pass" in found.unseen, found

    run(1, body, init=False, limit=600)
