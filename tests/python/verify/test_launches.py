# SPDX-License-Identifier: MIT
"""Verification of the C++ kernels that Inductor generates."""

import sys
import threading

import pytest
import torch
from compiled import JOBS, Job, Net, defect, job, launches, plain, use_inductor
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl
from ranks import listen, run
from verified import BAD, outcomes

pytestmark = pytest.mark.usefixtures("warm_compiler")


def compiling(body, threads=1):
    run(1, lambda _: (use_inductor(threads), body()), init=False, limit=900)


def hookable():
    modules = sys.modules["torch._inductor.codecache"].PyCodeCache.modules
    graph = sys.modules["torch._inductor.output_code"].CompiledFxGraph
    return [dict(vars(each)) for each in (*modules, graph, torch.cuda.CUDAGraph)]


MARKS = {"plain": (), "optimizer": (), "overlapping": ()}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=MARKS.get(name, pytest.mark.nightly)) for name in JOBS]
)
def test_a_job_keeps_its_bits_and_a_faulty_kernel_is_named_in_three_checks(name):
    def body():
        said, compiled = listen(), job(name)
        assert not launches(compiled.check_healthy().unknown) and said == []
        for bit in 0, 22:
            with defect(bit), byzccl.verify(1) as verifier:
                compiled.train(3)
            (verdict,) = verifier.verdicts()
            assert verdict.outcome == "device" and "::cpp_fused" in verdict.operator

        originals = hookable()
        with byzccl.verify(100):
            assert hookable() != originals
            compiled.train(2)
            assert hookable() == originals

    compiling(body)


@pytest.mark.parametrize("kind", ["DDP", "FSDP2"])
def test_the_rank_with_the_faulty_kernel_is_named(kind):
    def body(rank):
        use_inductor()
        torch.manual_seed(0)
        model = nn.Sequential(torch.compile(Net(plain)))
        if kind == "DDP":
            model = DistributedDataParallel(model)
        else:
            fully_shard(model, mesh=init_device_mesh("cpu", (3,)))
        compiled = Job(model, compiles="nothing")
        compiled.train(2)  # DDP then has its final buckets.
        compiled.check_healthy(seed=rank)
        robust = byzccl.robustify(model, verify_every=1, on_fault="warn")
        with defect(0, 2 if rank == BAD else 10**9):
            compiled.train(6, seed=rank)
        return outcomes(robust)

    assert run(3, body, limit=900) == [{BAD: "device"}] * 3


def test_racing_additions_and_stores_are_not_verified():
    def body():
        add = torch.compile(lambda table, rows, x: table.index_add_(0, rows, x))
        store = torch.compile(lambda table, rows, x: table.index_put_((rows,), x))
        with byzccl.verify(1, manual_steps=True) as verifier:
            for kernel in add, store:
                kernel(torch.zeros(8, 64), torch.randint(8, (4096,)), torch.randn(4096, 64))
        found = verifier.verified()
        assert len(launches(found.unknown)) == 2 and not launches(found.verified)

    compiling(body, threads=2)


def test_what_cannot_be_launched_again_is_counted_and_does_no_harm():
    def body():
        from torch._inductor.codecache import PyCodeCache

        def verified(work, **options):
            with byzccl.verify(1, manual_steps=True, **options) as verifier:
                work()
            return verifier.verified()

        def in_another_thread():
            thread = threading.Thread(target=count, args=(x,))
            thread.start()
            thread.join()

        count, x = torch.compile(lambda x: x.add_(1)), torch.zeros(4096)
        found = verified(lambda: count(x), max_bytes=4096)
        assert launches(found.skipped) and "limit on memory" in found.skip_reason
        assert verified(in_another_thread).verified == {}
        PyCodeCache.cache_clear()
        assert launches(verified(lambda: count(x)).verified)
        del PyCodeCache.modules
        found = verified(lambda: count(x).sin())
        assert found.verified == {"aten::sin": 1} and "PyCodeCache.modules" in str(found)
        assert x.eq(4).all()

    compiling(body)


@pytest.mark.nightly
def test_the_kernels_of_a_cpp_wrapper_are_reported_as_unseen():
    def body():
        said, model = listen(), nn.Linear(4, 4)
        with byzccl.verify(1, manual_steps=True, model=model) as verifier:
            y = torch.compile(lambda x: x + 1, options={"cpp_wrapper": True})(torch.ones(4))
            model(y).sum().backward()
            verifier.step()
        (warning,) = said
        assert "generated kernels" in warning and "cpp_wrapper" in warning

    compiling(body)
