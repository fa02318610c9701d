# SPDX-License-Identifier: MIT
"""The launches and the reads of the device must not grow with the number of tensors or groups."""

import pytest
import torch

import byzccl
from bad_link import FAULTS, wrapped
from bucket_cost import traced
from byzccl import _C
from gpu import NEEDS_EMULATOR, by_itself, on_gpus
from shards import batch
from verified import verify_once

pytestmark = NEEDS_EMULATOR

DTYPES = torch.float16, torch.bfloat16, torch.float32, torch.float64


def launches(calls):
    kinds = "aten::", "kernel ", "cudaMemcpy", "cudaMemset"
    return sum(count for name, count in calls.items() if name.startswith(kinds))


def test_a_step_of_fsdp_reads_the_device_once():
    def body(rank):
        model, x = wrapped("fsdp", "cuda"), batch(rank, 0).cuda()
        robust = byzccl.robustify(model, **FAULTS)
        for step in range(5):
            with traced(only_if=step == 4) as calls:
                (model(x).square().mean() * (1e6 if rank == 1 and step > 0 else 1)).backward()
        assert calls["cudaStreamSynchronize"] == 1
        assert robust.altered == (0, 4 * len(robust.reports()), 0) and len(robust.reports()) == 3

    on_gpus(3, body, nccl=True)


def test_replicas_are_measured_in_few_launches_and_as_on_the_cpu():
    def body():
        torch.manual_seed(0)
        # Sums of small integers are exact in any order.
        sizes = 1, 33, 1021, 1022, 140_000
        here = [torch.randint(-9, 9, (d + 1,)).to(dtype) for d in sizes for dtype in DTYPES]
        here += torch.randn(170, 4).unbind()
        there = [each.cuda()[1:] for each in here]
        here = [each[1:] for each in here]
        with traced() as calls:
            assert torch.equal(_C.digests(there), _C.digests(here))
            assert _C.sketches(there) == _C.sketches(here)
        assert launches(calls) <= 21, calls

    by_itself(body)


def test_the_tensors_of_a_list_share_the_launches_of_their_check():
    def body():
        torch.manual_seed(0)
        tensors = [torch.randn(d).cuda() for d in (*range(1, 61), 20_000, 3, 30_000, 0)]
        with traced() as calls:
            verified = verify_once(lambda: torch._foreach_mul_(tensors, 3.0))
        assert (verified.verified, verified.evidence) == ({"aten::_foreach_mul_": 1}, {})
        assert launches(calls) <= 7, calls
        negate = torch.library.get_kernel("aten::_foreach_neg_", "CUDA")
        for wrong in (tensors[k] for k in (31, 32, 60, 61, 62)):

            def faulty_negate(keys, operands, wrong=wrong):
                negate.call_boxed(keys, operands)
                wrong.data[-1:].add_(1)

            with torch.library._scoped_library("aten", "IMPL") as kernels:
                kernels.impl("_foreach_neg_", faulty_negate, "CUDA", with_keyset=True)
                evidence = verify_once(lambda: torch._foreach_neg_(tensors)).evidence
            assert f"in 1 of {len(wrong)} elements" in evidence["aten::_foreach_neg_"]

    by_itself(body)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_a_product_is_rotated_and_negated_in_one_launch(dtype):
    def body():
        torch.manual_seed(0)
        x, y, tall = (
            torch.randint(-3, 4, s).to("cuda", dtype) for s in ((7, 5), (8, 8), (9001, 5))
        )
        pairs = (x, x.T), (x.T, x), (x[1:], x.T), (y, y), (y.T, y), (tall, x[:2].T)
        with traced() as calls:
            verified = verify_once(lambda: [a @ b for a, b in pairs])
        assert (verified.verified, verified.evidence) == ({"aten::mm": len(pairs)}, {})
        assert calls["kernel copy_operands_kernel"] == len(pairs) and not calls["aten::copy_"]
        with_gaps = verify_once(lambda: (y[:, ::2] @ y[:4], torch.where(x > 0, x, x[0])))
        assert (with_gaps.verified["aten::mm"], with_gaps.evidence, with_gaps.skipped) == (
            1,
            {},
            {},
        )

    by_itself(body)
