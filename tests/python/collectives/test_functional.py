# SPDX-License-Identifier: MIT
"""byzccl.functional, alone and inside torch.compile, among processes."""

from functools import partial

import pytest
import torch
import torch._inductor.config
import torch.distributed as dist
from torch.fx.experimental.proxy_tensor import make_fx
from torch.testing._internal.two_tensor import TwoTensor
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

import byzccl
from byzccl import functional
from ranks import await_events, mark, on_ranks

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


@on_ranks(2)
def test_the_operands_may_change_before_the_wait(rank):
    rule, name = "centered_clipping(tau=1)", dist.group.WORLD.group_name
    x, previous = vector(rank), torch.ones(12)
    wanted = torch.ops.byzccl.all_reduce(x, rule, name, previous)
    if rank == 1:
        await_events("changed")
    begun = torch.ops.byzccl.all_reduce(x, rule, name, previous, async_op=True)
    x.zero_(), previous.zero_()
    mark("changed")
    assert torch.equal(torch.ops._c10d_functional.wait_tensor(begun), wanted)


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


@pytest.mark.usefixtures("warm_compiler")
@on_ranks(2, limit=120)
def test_reduce_overhead_names_the_operator_for_inductors_partitions(rank):
    torch._inductor.config.force_disable_caches = True  # A cached graph is not traced.
    torch._inductor.config.compile_threads, torch._inductor.config.cpp.vec_isa_ok = 1, False
    step = torch.compile(partial(functional.all_reduce, rule="mean"), mode="reduce-overhead")
    for _ in range(3):
        assert torch.equal(step(vector(rank)), expected(2, "mean"))
    assert torch._inductor.config.custom_should_partition_ops == ["byzccl::all_reduce"]


class MeanLoss(torch.nn.Module):
    """A tracer knows the value of the first operand, and would like to evaluate that call."""

    def forward(self, losses):
        samples = torch.tensor(float(len(losses)))
        reported = functional.all_reduce_with_report(samples, "mean")[0]
        samples = (reported + functional.all_reduce(samples, "mean")) / 2
        return functional.all_reduce(losses.sum(), "mean") / samples


@pytest.mark.usefixtures("warm_compiler")
@on_ranks(2, limit=120)
def test_no_tracer_communicates_even_for_constants(rank):
    compiled = torch.compile(MeanLoss(), backend="aot_eager", dynamic=False, fullgraph=True)
    for step in range(3):
        losses = torch.full((6 if (rank, step) == (1, 1) else 8,), 0.5)  # Rank 1 compiles again.
        assert compiled(losses) == 0.5
    if rank == 0:
        torch.export.export(MeanLoss(), (losses,)).run_decompositions()
        make_fx(MeanLoss(), tracing_mode="fake")(losses)
    assert compiled(losses) == 0.5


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


@on_ranks(5)
def test_a_recipe_chooses_the_rule_and_the_options(rank: int) -> None:
    x = vector(rank, 4096) * (1e6 if rank == 3 else 1)
    report = byzccl.all_reduce(y := x.clone(), against="faults", async_op=True).report()
    assert (report.rule, report.algorithm) == ("clipped_mean(f=1,centered=1)", "sketched")
    assert y.abs().max() < 10 and functional.all_reduce(x, against="faults").abs().max() < 10
    stack = torch.stack([vector(r, 4096) * (1e6 if r == 3 else 1) for r in range(5)])
    wanted = byzccl.aggregate(stack, "arc+nnm+geometric_median(f=1)")
    name = dist.group.WORLD.group_name
    assert torch.equal(torch.ops.byzccl.all_reduce(x, None, name, against="attackers"), wanted)
    named = byzccl.all_reduce(x.clone(), "krum(f=1)", against="faults", async_op=True).report()
    assert (named.rule, named.algorithm) == ("krum(f=1)", "sketched")
    with pytest.raises(byzccl.InvalidArgument, match='against must be "faults" or "attackers"'):
        functional.all_reduce(x, against="everything")
    with pytest.raises(byzccl.InvalidArgument, match="unless `against` is given"):
        torch.ops.byzccl.all_reduce(x, None, name)


@pytest.mark.usefixtures("warm_compiler")
@on_ranks(6, limit=120)
def test_a_graph_gets_the_weight_and_status_of_each_rank(rank: int) -> None:
    def step(x: torch.Tensor, has_data: bool) -> tuple[torch.Tensor, ...]:
        return functional.all_reduce_with_report(x, "guarded_mean(f=2)", participating=has_data)

    x = vector(rank, 64) * {1: 100, 2: torch.nan}.get(rank, 1)
    for call in (step, torch.compile(step, fullgraph=True, backend="aot_eager")):
        result, weights, status = call(x, rank != 5)
        assert status.tolist() == [0, 1, 2, 0, 0, 3] and status.dtype == torch.int32
        torch.testing.assert_close(weights, torch.tensor([1, 0, 0, 1, 1, 0]).double() / 3)
        torch.testing.assert_close(result, sum(vector(r, 64) for r in (0, 3, 4)) / 3)
    x = vector(rank, 64) * (100 if rank == 2 else 1)
    _, weights, status = functional.all_reduce_with_report(
        x, "guarded_mean(f=1)", ranks_per_voter=2
    )
    assert weights.tolist() == [0.25, 0.25, 0, 0, 0.25, 0.25]
    assert status.tolist() == [0, 0, 1, 1, 0, 0]
    assert functional.all_reduce_with_report(x, "median")[1].isnan().all()


@pytest.mark.usefixtures("warm_compiler")
@on_ranks(3, limit=120)
def test_reduce_scatter_gives_each_rank_its_rows(rank: int) -> None:
    def step(x: torch.Tensor) -> torch.Tensor:
        return functional.reduce_scatter(x.view(2, 6).t(), RULE)

    wanted = expected(3, RULE).view(2, 6).t().chunk(3)[rank]
    for call in (step, torch.compile(step, fullgraph=True, backend="aot_eager", dynamic=True)):
        assert torch.equal(call(x := vector(rank)), wanted) and torch.equal(x, vector(rank))
    assert torch.equal(torch.vmap(step)(vector(rank).expand(2, 12)), wanted.expand(2, 2, 2))
    assert torch.vmap(step)(torch.empty(0, 12)).shape == (0, 2, 2)
    with pytest.raises(ValueError, match="must be a multiple of the 3 ranks, got 11"):
        functional.reduce_scatter(vector(rank, 11 if rank == 1 else 12), "median")
    # A refusal waits for nobody, so this call also keeps rank 1 until the others have heard it.
    assert torch.equal(step(vector(rank)), wanted)


@torch.library.custom_op("byzccl_test::signal", mutates_args=())
def signal(x: torch.Tensor) -> torch.Tensor:
    mark(f"rank {dist.get_rank()} has computed")
    return x.clone()


signal.register_fake(torch.empty_like)


@pytest.mark.usefixtures("warm_compiler")
@on_ranks(2, limit=120)
def test_a_compiled_graph_computes_during_the_reduction(rank: int) -> None:
    """Rank 1 joins the reduction only after rank 0 has run the operator that follows it."""
    torch._inductor.config.compile_threads = 1
    torch._inductor.config.cpp.vec_isa_ok = False

    def step(x: torch.Tensor) -> torch.Tensor:
        reduced = functional.all_reduce(x, "mean")
        return torch.mm(signal(x), reduced)

    x = vector(rank, 9).view(3, 3)
    mean = functional.all_reduce(x, "mean")  # The ranks connect.
    if rank == 1:
        await_events("rank 0 has computed")
    run = torch.compile(step, fullgraph=True) if rank == 0 else step
    torch.testing.assert_close(run(x), x @ mean)
