# SPDX-License-Identifier: MIT
"""With either recipe, a healthy job learns what it learns with plain PyTorch, without warnings."""

import math
import re
import warnings
from functools import cache, partial
from itertools import product
from typing import NamedTuple

import pytest
import torch
from torch.distributed.tensor import DTensor

import byzccl
from ranks import listen, on_ranks, run
from ways_to_train import WAYS, Language

pytestmark = pytest.mark.usefixtures("reused_ranks")

RANKS = 4
WARM_UP = 100
RECIPES = ("faults", "attackers")
SAMPLE = {("momentum", "ddp"), ("rare class", "ddp"), ("batch norm", "ddp"), ("bfloat16", "fsdp2")}


class Outcome(NamedTuple):
    first_error: float
    error: float
    altered: list[int]
    warnings: list[str]


@torch.no_grad()
def error_of(way, model):
    torch.manual_seed(2**40)
    return way.error(model.eval()).item()


def train(name, wrapper, recipe, rank):
    way, lines, altered = WAYS[name], listen(), []
    warnings.simplefilter("always")
    warnings.showwarning = lambda message, *where: lines.append(str(message))
    torch.manual_seed(0)
    network = way.network()
    first_error = error_of(way, network)
    model = way.wrap(network.train(), wrapper)
    probe_every = way.steps // 2 if recipe == "faults" and way.is_probed else 0
    robust = byzccl.robustify(model, against=recipe, probe_every=probe_every) if recipe else None
    optimizer = way.optimizer(model.parameters())
    # The scale grows often enough to overflow several times, as it does in a long job.
    scaler = torch.amp.GradScaler("cpu", growth_interval=5, enabled=way.dtype == torch.float16)
    for step in range(way.steps):
        before = robust and robust.altered
        optimizer.zero_grad()
        way.backward(model, step, robust, scaler)
        if way.max_norm:
            scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(model.parameters(), way.max_norm)
        scaler.step(optimizer)
        scaler.update()
        # A gradient that has overflowed is rightly left out.
        if robust and robust.altered != before and not robust.report().broken:
            altered.append(step)
    error = error_of(way, model)
    if robust:
        robust.watch.close()
    return Outcome(first_error, error, altered, lines)


@cache
def outcomes(name, wrapper, recipe=None):
    return run(RANKS, partial(train, name, wrapper, recipe), limit=300)


def expected_warnings(way, wrapper, recipe, rank):
    """Returns the patterns of the warnings that must appear once, and of those that may."""
    required, allowed = [], []
    if (recipe, wrapper, rank) == ("attackers", "fsdp2", 0):
        required.append("any rank can rewrite its shard")
    if (recipe, wrapper) == ("faults", "ddp") and way.has_statistics:
        required.append(r"DDP broadcasts rank 0's buffers .*running_mean")
    if way.is_skewed and rank == 0:
        allowed.append("it is faulty, or its data differ")
    return required, allowed


def rows():
    for name, wrapper, recipe in product(WAYS, ("ddp", "fsdp2"), RECIPES):
        marks = () if (name, wrapper) in SAMPLE else pytest.mark.nightly
        yield pytest.param(name, wrapper, recipe, marks=marks)


@pytest.mark.parametrize(("name", "wrapper", "recipe"), list(rows()))
def test_a_recipe_learns_what_plain_pytorch_learns(name, wrapper, recipe):
    way = WAYS[name]
    # On skewed data the attackers' rule decides every step, and may cost twice as much.
    selects = way.is_skewed and recipe == "attackers"
    tolerance = way.tolerance * (2 if selects else 1)
    # Plain FSDP is slower, and learns the same as DDP unless it casts or has buffers to update.
    baseline = wrapper if way.dtype or way.has_statistics else "ddp"
    pairs = zip(outcomes(name, baseline), outcomes(name, wrapper, recipe), strict=True)
    for rank, (plain, guarded) in enumerate(pairs):
        assert plain.error < way.goal < plain.first_error - 10 * tolerance, "the task is unfit"
        assert guarded.error <= plain.error + tolerance

        if way.has_outliers:
            late = [step for step in guarded.altered if step >= WARM_UP]
            assert len(late) <= math.ceil((way.steps - WARM_UP) / 100)
        elif (name, wrapper, recipe) == ("text, layer drop", "fsdp2", "attackers"):
            # One rank alone uses a layer in these steps, and nothing bounds its gradient yet.
            assert guarded.altered == [0, 1]
        elif not selects:
            assert guarded.altered == []

        unexpected = [line for line in guarded.warnings if line not in plain.warnings]
        required, allowed = expected_warnings(way, wrapper, recipe, rank)
        for pattern in required + allowed:
            if found := [line for line in unexpected if re.search(pattern, line)]:
                unexpected.remove(found[0])
            assert found or pattern in allowed
        assert unexpected == []


def local_gradients(model):
    gradients = (parameter.grad for parameter in model.parameters())
    return [each.to_local() if isinstance(each, DTensor) else each for each in gradients]


@pytest.mark.parametrize(
    ("wrapper", "options"),
    [
        ("ddp", {"against": "faults"}),
        ("fsdp2", {}),
        pytest.param("ddp", {}, marks=pytest.mark.slow),
        pytest.param("fsdp2", {"against": "faults"}, marks=pytest.mark.slow),
    ],
    ids=str,
)
@on_ranks(RANKS, limit=120)
def test_ranks_that_differ_in_a_part_of_the_model_get_the_plain_mean(wrapper, options):
    """A metric would miss a wrong gradient in a part that contributes little to it."""
    for name, way in WAYS.items():
        if not isinstance(way, Language) or way.trait.endswith("tokens"):
            continue
        plain, guarded = (way.wrap(way.network(), wrapper) for _ in range(2))
        robust, lines = byzccl.robustify(guarded, **options), listen()
        for step in range(4):
            for model in (plain, guarded):
                model.zero_grad()
                way.backward(model, step, None, None)
            torch.testing.assert_close(local_gradients(guarded), local_gradients(plain))
        assert (robust.suspects(), robust.altered, lines) == ((), (0,) * RANKS, []), name
