# SPDX-License-Identifier: MIT
"""byzccl.functional, alone and inside torch.compile, among processes."""

from functools import partial

import pytest
import torch
import torch._inductor.config
import torch.distributed as dist
from torch.testing._internal.two_tensor import TwoTensor
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

import byzccl
from byzccl import functional
from ranks import on_ranks

RULE = byzccl.Nnm() + byzccl.Krum(f=0)


def vector(rank: int, d: int = 12) -> torch.Tensor:
    return torch.randn(d, generator=torch.Generator().manual_seed(rank))


def expected(n: int, rule, change=lambda x: x) -> torch.Tensor:
    return byzccl.aggregate(torch.stack([change(vector(r)) for r in range(n)]), rule)


def exchanges() -> int:
    """Returns this rank's number of exchanges so far, by making one more."""
    return byzccl.all_reduce(torch.ones(1), "mean", async_op=True).report().step


@pytest.mark.quick
@on_ranks(3)
def test_the_result_is_new(rank):
    x = vector(rank)
    before = x.clone()
    out = functional.all_reduce(x, "median")
    assert torch.equal(x, before) and torch.equal(out, expected(3, "median"))
    apart = x.view(3, 4).t()
    out = functional.all_reduce(apart, RULE)
    assert out.shape == (4, 3) and out.is_contiguous()
    assert torch.equal(out, expected(3, RULE).view(3, 4).t())
    with pytest.raises(byzccl.InvalidArgument, match="did you mean krum"):
        functional.all_reduce(x, "kurm(f=1)")
    with pytest.raises(byzccl.InvalidArgument, match="dtype"):
        functional.all_reduce(x.int(), "median")


@on_ranks(3)
def test_the_previous_output_goes_in(rank):
    rule = byzccl.CenteredClipping(tau=0.5, f=1)
    stack = torch.stack([vector(r) for r in range(3)])
    out = wanted = None
    for _ in range(3):
        out = functional.all_reduce(vector(rank), rule, previous=out)
        wanted = byzccl.aggregate(stack, rule, previous=wanted)
        assert torch.equal(out, wanted)
    assert not torch.equal(out, functional.all_reduce(vector(rank), rule))


@on_ranks(4)
def test_groups_by_object_and_by_name(rank):
    low, high = dist.new_group([0, 1]), dist.new_group([2, 3])
    mine, members = (low, (0, 1)) if rank < 2 else (high, (2, 3))
    mean = torch.stack([vector(r) for r in members]).mean(0)
    for group in (mine, mine.group_name):
        torch.testing.assert_close(functional.all_reduce(vector(rank), "mean", group), mean)
    with pytest.raises(byzccl.InvalidArgument, match="no_such_group"):
        functional.all_reduce(vector(rank), "mean", "no_such_group")


@on_ranks(2)
def test_backward_raises(rank):
    x = vector(rank).requires_grad_()
    out = functional.all_reduce(x, "median")
    with pytest.raises(RuntimeError, match="byzccl::all_reduce"):
        out.sum().backward()


@pytest.mark.usefixtures("warm_compiler")
@on_ranks(2, limit=60)
def test_opcheck(rank):
    name = dist.group.WORLD.group_name
    operator = torch.ops.byzccl.all_reduce.default
    torch.library.opcheck(operator, (vector(rank), "median", name))
    clipping = "centered_clipping(tau=1)"
    torch.library.opcheck(
        operator, (vector(rank).view(3, 4).t(), clipping, name, vector(7).view(4, 3))
    )


@pytest.mark.usefixtures("warm_compiler")
@on_ranks(3, limit=120)
def test_compiled_in_one_graph(rank):
    """Identical calls are not merged, unused calls are kept, and rules may be dataclasses."""

    def step(x):
        first = functional.all_reduce(x * 2, "median")
        functional.all_reduce(x + 1, "mean")
        again = functional.all_reduce(x * 2, "median")
        inside = functional.all_reduce(x, byzccl.Nnm() + byzccl.TrimmedMean(f=1))
        return first + again, inside, functional.all_reduce(x, RULE)

    compiled = torch.compile(step, fullgraph=True, backend="aot_eager")
    for turn in range(2):
        before = exchanges()
        results = compiled(vector(rank))
        assert exchanges() - before == 6, turn
        wanted = (
            2 * expected(3, "median", lambda x: x * 2),
            expected(3, "nnm+trimmed_mean(f=1)"),
            expected(3, RULE),
        )
        for result, value in zip(results, wanted, strict=True):
            torch.testing.assert_close(result, value)

    def local(x):
        return byzccl.aggregate(x * 2, RULE) + byzccl.aggregate(x, byzccl.Median())

    stack = torch.stack([vector(r) for r in range(5)])
    result = torch.compile(local, fullgraph=True, backend="aot_eager")(stack)
    assert torch.equal(result, local(stack))


@pytest.mark.usefixtures("warm_compiler")
@on_ranks(2, limit=120)
def test_compiled_by_inductor(rank):
    """The graph has no arithmetic, because Inductor's own kernels are slow to compile."""
    torch._inductor.config.compile_threads = 1  # no process pool in a forked rank
    torch._inductor.config.cpp.vec_isa_ok = False  # This skips slow trial compilations.

    def step(x, stack):
        first = functional.all_reduce(x, "median")
        functional.all_reduce(x, "mean")
        again = functional.all_reduce(x, "median")
        return first, again, byzccl.aggregate(stack, byzccl.Krum(f=1))

    before = exchanges()
    x, stack = vector(rank), torch.stack([vector(r) for r in range(5)])
    first, again, local = torch.compile(step, fullgraph=True)(x, stack)
    assert exchanges() - before == 4
    assert torch.equal(first, expected(2, "median")) and torch.equal(again, first)
    assert torch.equal(x, vector(rank))
    assert torch.equal(local, byzccl.aggregate(stack, "krum(f=1)"))


@pytest.mark.parametrize("is_selective", [False, True])
@pytest.mark.usefixtures("warm_compiler")
@on_ranks(2, limit=120)
def test_a_compiled_checkpoint_makes_each_exchange_once(rank, is_selective):
    def block(weight):
        functional.all_reduce(weight.detach(), "median")
        return (weight * functional.all_reduce(weight.detach() * 2, "mean")).sin()

    def loss(weight):
        recompute_all = partial(create_selective_checkpoint_contexts, [])
        options = {"context_fn": recompute_all} if is_selective else {}
        return checkpoint(block, weight, use_reentrant=False, **options).sum()

    weight = vector(rank).requires_grad_()
    wanted = torch.autograd.grad(loss(weight), weight)
    before = exchanges()
    compiled = torch.compile(loss, fullgraph=True, backend="aot_eager")
    torch.testing.assert_close(torch.autograd.grad(compiled(weight), weight), wanted)
    assert exchanges() - before == 3


@on_ranks(3)
def test_vmap_decides_for_each_element_of_the_batch(rank):
    def batch(rank):
        return torch.stack([vector(rank), vector(2 - rank)], 1)

    for rule, previous in ("krum(f=0)", None), ("centered_clipping(tau=0.5)", batch(0) / 2):
        stacks = torch.stack([batch(r) for r in range(3)]).unbind(2)
        before = [None] * 2 if previous is None else previous.unbind(1)
        wanted = [byzccl.aggregate(stacks[k], rule, previous=before[k]) for k in range(2)]
        reduce = torch.vmap(
            lambda x, p, rule=rule: functional.all_reduce(x, rule, previous=p),
            (1, None if previous is None else 1),
        )
        assert torch.equal(reduce(batch(rank), previous), torch.stack(wanted))


@on_ranks(2)
def test_what_the_operator_cannot_do_is_refused_on_all_ranks(rank):
    x = vector(rank)
    with pytest.raises(ValueError, match="neither enforce=False"):
        byzccl.all_reduce(x if rank else TwoTensor(x, x), "mean", enforce=rank == 1)
    with pytest.raises(ValueError, match="previous must be on the tensor's device"):
        functional.all_reduce(x, "centered_clipping(tau=1)", previous=x.to("meta"))
    with pytest.raises(byzccl.Error, match="has no report"):
        byzccl.all_reduce(TwoTensor(x, -x), "mean", async_op=True).report()


@pytest.mark.usefixtures("warm_compiler")
@on_ranks(2, limit=60)
def test_compiled_mistake_is_a_value_error(rank):
    compiled = torch.compile(
        lambda x: functional.all_reduce(x, "krum"), fullgraph=True, backend="aot_eager"
    )
    with pytest.raises(Exception, match="krum needs f"):
        compiled(vector(rank))


@pytest.mark.usefixtures("warm_compiler")
@on_ranks(2, limit=120)
def test_the_call_in_place_compiles_with_keywords(rank: int) -> None:
    def step(x: torch.Tensor, count: int) -> torch.Tensor:
        byzccl.all_reduce(x[::2], "mean", weights=count, timeout=20, enforce=True)
        byzccl.all_reduce(y := x * 2, byzccl.Median(), dist.group.WORLD)
        return y

    compiled = torch.compile(step, fullgraph=True, backend="aot_eager")
    for count in (2, 3, 4):
        x, wanted = vector(rank), vector(rank)
        assert torch.equal(compiled(x, count + rank), step(wanted, count + rank))
        assert torch.equal(x, wanted) and not torch.equal(x, vector(rank))
