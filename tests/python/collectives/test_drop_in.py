# SPDX-License-Identifier: MIT
"""Runs the same programs with torch's all-reduce and with each of byzccl's calls.

A program gets an in-place `reduce` and this rank's `x`, and returns the reduction of `x`, which it
computes in some context. To cover another context, add a program and its row in CONTEXTS.
"""

import contextlib
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import NamedTuple

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as funcol
from torch._subclasses import FakeTensorMode
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard
from torch.fx.experimental.proxy_tensor import make_fx
from torch.testing._internal.two_tensor import TwoTensor
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

import byzccl
from ranks import on_ranks

N = 2


def values_of(rank):
    """Their sum and mean are exact in every dtype."""
    return torch.arange(24.0).view(2, 3, 2, 2) + 4 * rank


def step_of(reduce):
    def step(x):
        reduce(doubled := x * 2)
        return doubled / 2

    return step


def plain(reduce, x):
    reduce(x)
    return x


def converted(convert):
    return lambda reduce, x: plain(reduce, convert(x)).detach().float()


def within(make_context):
    def program(reduce, x):
        with make_context():
            return step_of(reduce)(x)

    return program


def transformed(transform):
    """The transform records the step on other values, if it records anything."""
    return lambda reduce, x: transform(step_of(reduce), torch.ones_like(x))(x)


def compiled(**options):
    return transformed(lambda step, _: torch.compile(step, backend="aot_eager", **options))


def exported(step, example, strict):
    class Module(torch.nn.Module):
        def forward(self, x):
            return step(x)

    return torch.export.export(Module(), (example,), strict=strict).run_decompositions().module()


def strided(reduce, x):
    pairs = torch.stack([x, x], -1)
    reduce(pairs[..., 0])
    assert torch.equal(pairs[..., 1], x)
    return pairs[..., 0]


def as_complex(prepare):
    def program(reduce, x):
        numbers = plain(reduce, prepare(torch.complex(x, 2 * x)))
        assert torch.equal(numbers.imag.abs(), 2 * numbers.real)
        return numbers.real.float()

    return program


def loss_of(reduce):
    """The gradient of a weight of 1 is the reduction of the second argument."""

    def loss(weight, x):
        reduce(statistic := weight.detach() * x)
        return (weight * statistic).sum()

    return loss


def gradient_by(wrap):
    def program(reduce, x):
        weight = torch.ones_like(x, requires_grad=True)
        return torch.autograd.grad(wrap(loss_of(reduce))(weight, x), weight)[0]

    return program


def checkpointed(loss):
    return lambda *arguments: checkpoint(loss, *arguments, use_reentrant=False)


def func_grad(reduce, x):
    return torch.func.grad(loss_of(reduce))(torch.ones_like(x), x)


def func_jvp(reduce, x):
    return torch.func.jvp(step_of(reduce), (x,), (x,))[0]


def traced_with_gradient(reduce, x):
    example = torch.ones_like(x, requires_grad=True)
    return make_fx(step_of(reduce))(example)(x)


def of_functional_collective(reduce, x):
    gathered = funcol.all_gather_tensor(x, 0, dist.group.WORLD)
    return plain(reduce, gathered.chunk(N)[dist.get_rank()]) + 0


def two_tensors(reduce, x):
    both = plain(reduce, TwoTensor(x, -x))
    assert torch.equal(both.a, -both.b)
    return both.a


class Tagged(torch.Tensor):
    pass


def dtensor(reduce, x):
    return plain(reduce, DTensor.from_local(x, init_device_mesh("cpu", (N,)), [Shard(0)]))


def local_part_of_dtensor(reduce, x):
    whole = DTensor.from_local(x, init_device_mesh("cpu", (N,)), [Shard(0)])
    reduce(whole.to_local())
    return whole.to_local()


def without_values(make_context):
    """Only one rank rehearses, so the rehearsal must not communicate."""

    def program(reduce, x):
        if dist.get_rank() == 0:
            with make_context():
                assert step_of(reduce)(torch.empty(5, 3)).shape == (5, 3)
        return plain(reduce, x)

    return program


class Context(NamedTuple):
    program: Callable
    refusal: dict[str, str] = {}  # noqa: RUF012
    """What the error says, by the name of each call that must refuse."""
    skipped: tuple[str, ...] = ()
    """The calls to which the program does not apply."""


METHODS = ("Communicator.all_reduce", "Communicator.reduce_scatter", "Exchange.add")
NOT_TRACED = dict.fromkeys(METHODS, "cannot be traced, exported, or transformed")
NOT_IN_GRAPH = {"async_op": r"Use byzccl\.functional\.all_reduce"}
NOT_CONTIGUOUS = {"Exchange.add": "contiguous"}
RACY = ("torch",)
"""torch's call runs, but nothing waits for its result."""
FUNCTIONS = ("all_reduce", "async_op", "functional")


def jit_traced(step, x):
    return torch.jit.trace(step, x)


NEEDS_JIT = pytest.mark.skipif(
    not hasattr(torch.jit, "trace"), reason="this torch has no torch.jit.trace"
)
CONTEXTS = {
    "eager": Context(plain),
    "bfloat16": Context(converted(torch.Tensor.bfloat16)),
    "parameter": Context(converted(torch.nn.Parameter), skipped=("functional",)),
    "subclass": Context(converted(lambda x: x.as_subclass(Tagged))),
    "transposed": Context(converted(lambda x: x.mT.contiguous().mT), NOT_CONTIGUOUS),
    "channels_last": Context(
        converted(lambda x: x.to(memory_format=torch.channels_last)), NOT_CONTIGUOUS
    ),
    "strided": Context(strided, NOT_CONTIGUOUS, skipped=("torch",)),  # Gloo ignores the gaps.
    "complex": Context(as_complex(lambda z: z)),
    "complex128, transposed": Context(
        as_complex(lambda z: z.cdouble().mT.contiguous().mT), NOT_CONTIGUOUS
    ),
    "conjugate": Context(as_complex(torch.conj), {"Exchange.add": "resolve_conj"}),
    "inference_mode": Context(within(torch.inference_mode)),
    "autocast": Context(within(partial(torch.autocast, "cpu"))),
    "dispatch mode": Context(within(partial(FlopCounterMode, display=False))),
    "checkpoint": Context(gradient_by(checkpointed)),
    "jit.trace": Context(transformed(jit_traced), NOT_TRACED),
    "make_fx": Context(transformed(lambda step, x: make_fx(step)(x)), NOT_TRACED, RACY),
    "make_fx, symbolic": Context(
        transformed(lambda step, x: make_fx(step, tracing_mode="symbolic")(x)), NOT_TRACED, RACY
    ),
    "make_fx, pre_dispatch": Context(
        transformed(lambda step, x: make_fx(step, pre_dispatch=True)(x)), NOT_TRACED, RACY
    ),
    "make_fx, requires_grad": Context(traced_with_gradient, NOT_TRACED, RACY),
    "export": Context(transformed(partial(exported, strict=False)), NOT_TRACED),
    "export, strict": Context(
        transformed(partial(exported, strict=True)), NOT_IN_GRAPH, skipped=METHODS
    ),
    "compile": Context(compiled()),
    "compile, fullgraph": Context(compiled(fullgraph=True), NOT_IN_GRAPH, skipped=METHODS),
    "compile, checkpoint": Context(
        gradient_by(
            lambda loss: torch.compile(checkpointed(loss), backend="aot_eager", fullgraph=True)
        ),
        skipped=("async_op", *METHODS),
    ),
    "func.grad": Context(func_grad, NOT_TRACED),
    "func.jvp": Context(func_jvp, NOT_TRACED, skipped=("functional",)),  # It has no derivative.
    "func.functionalize": Context(
        transformed(lambda step, _: torch.func.functionalize(step)), NOT_TRACED
    ),
    "vmap": Context(transformed(lambda step, _: torch.vmap(step, 1, 1)), NOT_TRACED),
    "vmap, nested": Context(transformed(lambda step, _: torch.vmap(torch.vmap(step))), NOT_TRACED),
    "functional collective": Context(of_functional_collective),
    "wrapper subclass": Context(two_tensors, dict.fromkeys(METHODS, "wrapper subclass"), RACY),
    "DTensor": Context(dtensor, dict.fromkeys(FUNCTIONS + METHODS, r"to_local\(\)")),
    "DTensor.to_local": Context(local_part_of_dtensor),
    "fake tensors": Context(without_values(FakeTensorMode), skipped=METHODS),
    "meta device": Context(without_values(partial(torch.device, "meta")), skipped=METHODS),
}


def calls_of(communicator):
    def async_op(x):
        byzccl.all_reduce(x, "mean", async_op=True).wait(timedelta(seconds=20))

    def reduce_scatter(x):
        communicator.reduce_scatter(x, torch.cat([x] * N), "mean").wait()

    def exchange(x):
        buckets = communicator.begin("mean")
        buckets.add(x)
        buckets.finish().wait()

    return {
        "all_reduce": lambda x: byzccl.all_reduce(x, "mean"),
        "async_op": async_op,
        "functional": lambda x: x.copy_(byzccl.functional.all_reduce(x, "mean")),
        "Communicator.all_reduce": lambda x: communicator.all_reduce(x, "mean").wait(),
        "Communicator.reduce_scatter": reduce_scatter,
        "Exchange.add": exchange,
    }


@pytest.mark.quick("make_fx")
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning")  # torch's own
@pytest.mark.usefixtures("warm_compiler")
@pytest.mark.parametrize(
    "context", [pytest.param(x, marks=NEEDS_JIT if x == "jit.trace" else ()) for x in CONTEXTS]
)
@on_ranks(N, limit=120)
def test_a_program_gets_what_it_gets_from_torch(rank, context):
    program, refusal, skipped = CONTEXTS[context]
    total = sum(map(values_of, range(N)))
    for name, reduce in calls_of(byzccl.Communicator()).items():
        torch.compiler.reset()
        if name in refusal:
            with pytest.raises((byzccl.InvalidArgument, RuntimeError), match=refusal[name]):
                program(reduce, values_of(rank))
        elif name not in skipped:
            assert torch.equal(program(reduce, values_of(rank)), total / N), name
    # What torch can do differs between its versions. It must never do more than byzccl.all_reduce.
    theirs = None
    if "torch" not in skipped:
        with contextlib.suppress(RuntimeError, AssertionError, AttributeError):
            theirs = program(dist.all_reduce, values_of(rank))
    assert theirs is None or ("all_reduce" not in refusal and torch.equal(theirs, total))
