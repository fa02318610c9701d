# SPDX-License-Identifier: MIT
"""The arguments and results of byzccl.pre_aggregate. pre_aggregate_test.cpp checks its values."""

import pytest
import torch

import byzccl
from byzccl import Arc, Bucketing, Clip, Nnm
from ranks import on_ranks


@pytest.mark.parametrize(
    ("dtype", "tolerance"), [(torch.float64, 1e-12), (torch.float32, 1e-5), (torch.bfloat16, 1e-2)]
)
def test_rows_have_the_shape_and_the_dtype_of_the_vectors(dtype, tolerance):
    x = torch.randn(8, 3, 10, generator=torch.Generator().manual_seed(2)).to(dtype)
    rows = byzccl.pre_aggregate(x, "clip(tau=3)")
    assert rows.dtype == dtype and rows.is_contiguous()
    wanted = x.double() * (3 / x.double().norm(dim=(1, 2), keepdim=True)).clamp(max=1)
    torch.testing.assert_close(rows.double(), wanted, rtol=tolerance, atol=tolerance)


def test_the_buckets_of_a_step_are_those_that_a_rule_gets():
    x = torch.randn(8, 40, generator=torch.Generator().manual_seed(3))
    rows = byzccl.pre_aggregate(x, "bucketing(s=3)", step=2)
    behind = byzccl.aggregate(x, "bucketing(s=3)+median", step=2)
    assert torch.equal(byzccl.aggregate(rows, "median"), behind)
    assert not torch.equal(byzccl.pre_aggregate(x, "bucketing(s=3)", step=3), rows)


def test_steps_may_be_objects():
    x = torch.randn(9, 5)
    for steps in (Nnm(f=2), Arc() + Nnm(f=2), Bucketing(s=2, seed=3) + Clip(tau=1.0) + Nnm()):
        assert torch.equal(byzccl.pre_aggregate(x, steps), byzccl.pre_aggregate(x, str(steps)))
    assert str(Arc() + Nnm(f=2)) == "arc+nnm(f=2)"


def test_each_form_of_the_vectors():
    x = torch.randn(7, 2, 3)
    rows = byzccl.pre_aggregate(x, "bucketing(s=2)+nnm")
    assert rows.shape == (4, 2, 3)
    for given in (list(x), x.numpy(), list(x.numpy()), x.transpose(1, 2).contiguous().mT):
        assert torch.equal(byzccl.pre_aggregate(given, "bucketing(s=2)+nnm"), rows)
    dicts = [{"a": row[0], "b": row[1].half()} for row in x]
    stacks = {"a": x[:, 0], "b": x[:, 1].half()}
    made = byzccl.pre_aggregate(dicts, "bucketing(s=2)+nnm")
    assert {key: (part.shape, part.dtype) for key, part in made.items()} == {
        "a": ((4, 3), torch.float32),
        "b": ((4, 3), torch.float16),
    }
    for key, part in byzccl.pre_aggregate(stacks, "bucketing(s=2)+nnm").items():
        assert torch.equal(part, made[key])
    torch.testing.assert_close(made["a"], rows[:, 0], rtol=1e-3, atol=1e-3)
    assert byzccl.aggregate(made, "median").keys() == {"a", "b"}
    assert byzccl.pre_aggregate(torch.tensor([3.0, 5.0]), "bucketing(s=2)").tolist() == [4.0]
    assert byzccl.pre_aggregate(torch.empty(5, 0), "nnm").shape == (5, 0)


def test_an_empty_entry_stays_empty():
    states = [{"w": torch.full((2,), float(k)), "empty": torch.empty(0)} for k in range(3)]
    rows = byzccl.pre_aggregate(states, "nnm(f=1)")
    assert rows["w"].shape == (3, 2) and rows["empty"].shape == (3, 0)


def test_what_is_absent_or_failed_is_nan():
    x = torch.randn(5, 4)
    x[1, 2] = torch.inf
    rows = byzccl.pre_aggregate(x, "clip(tau=1)")
    assert rows[1].isnan().all() and not rows[[0, 2, 3, 4]].isnan().any()
    x[2:4] = torch.nan
    assert byzccl.pre_aggregate(x, "nnm(f=2)").isnan().all()


@pytest.mark.parametrize(
    ("steps", "message"),
    [
        ("nnm+krum(f=1)", "krum is a rule, and pre_aggregate takes none"),
        ("krum(f=1)", "krum is a rule"),
        ("nnm+clip(tau=1)", "pre-aggregations come in the order"),
        ("nmm", "unknown pre-aggregation"),
        ("", "expected a pre-aggregation, but it ends"),
        ("nnm(f=3)", r"nnm needs n >= 2 f \+ 1, got n = 5, f = 3"),
        ("bucketing(s=6)", "got s = 6, n = 5"),
        ("nnm é", "printable ASCII"),
        (byzccl.Krum(f=1), r"byzccl.*Krum: give it to aggregate\(\)"),
        (Nnm() + byzccl.Krum(f=1), r"give it to aggregate\(\)"),
        (None, "steps must be text, a byzccl.Step or byzccl.Steps, got None"),
        (Nnm, "steps must be text"),
        (Nnm() + Clip(tau=1.0), "pre-aggregations come in the order"),
    ],
)
def test_mistakes(steps, message):
    for device in ("cpu", "meta"):
        with pytest.raises(byzccl.InvalidArgument, match=message):
            byzccl.pre_aggregate(torch.ones(5, 3, device=device), steps)


def test_mistakes_in_the_stack():
    for stack, message in (
        (torch.ones(()), "without dimensions"),
        (torch.ones(0, 3), "n = 0"),
        (torch.ones(257, 3), "n = 257"),
        (torch.ones(5, 3, dtype=torch.int32), "dtype must be"),
        (torch.eye(5).to_sparse(), "must be dense"),
        (7, "stack must be a tensor or an array"),
    ):
        with pytest.raises(byzccl.InvalidArgument, match=message):
            byzccl.pre_aggregate(stack, "nnm")
    with pytest.raises(byzccl.InvalidArgument, match="step must not be negative, got -1"):
        byzccl.pre_aggregate(torch.ones(5, 3), "nnm", step=-1)
    with pytest.raises(byzccl.InvalidArgument, match="step must be an integer"):
        byzccl.pre_aggregate(torch.ones(5, 3), "nnm", step=1.5)


@pytest.mark.quick
@pytest.mark.usefixtures("warm_compiler")
@on_ranks(1, init=False, limit=60)  # After a backward pass a process cannot fork ranks.
def test_compiled_checked_and_without_a_gradient():
    x = torch.randn(7, 5)
    operator = torch.ops.byzccl.pre_aggregate.default
    torch.library.opcheck(operator, (x, "arc+nnm(f=2)"))
    torch.library.opcheck(operator, (x.t(), "bucketing(s=2)", 3))

    def f(x):
        return byzccl.pre_aggregate(x * 2, "bucketing(s=2)+nnm") + 1

    for dynamic in (False, True):
        compiled = torch.compile(f, fullgraph=True, backend="aot_eager", dynamic=dynamic)
        assert torch.equal(compiled(x), f(x))
        assert torch.equal(compiled(x[:5]), f(x[:5]))
    made = byzccl.pre_aggregate(x.requires_grad_(), "nnm")
    with pytest.raises(RuntimeError, match="byzccl::pre_aggregate"):
        made.sum().backward()


def test_meta():
    x = torch.empty(7, 3, 2, dtype=torch.bfloat16, device="meta")
    rows = byzccl.pre_aggregate(x, "bucketing(s=2)")
    assert rows.device.type == "meta" and rows.shape == (4, 3, 2) and rows.dtype == torch.bfloat16
