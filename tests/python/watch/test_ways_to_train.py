# SPDX-License-Identifier: MIT
"""Under each recipe and verify(), a healthy job learns as in plain PyTorch, and counts as clean."""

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
from ways_to_train import WAYS, EvaluatedAverage, Language

RANKS = 4
WARM_UP = 100
RECIPES = ("faults", "attackers", "verify")
CHECKS = 4
SAMPLE = {("momentum", "ddp"), ("rare class", "ddp"), ("batch norm", "ddp"), ("bfloat16", "fsdp2")}
VERIFIED_SAMPLE = {("sharded momentum", "ddp"), ("bfloat16", "fsdp2")}


class Outcome(NamedTuple):
    first_error: float
    error: float
    altered: list[int]
    warnings: list[str]
    verdicts: tuple[byzccl.Verdict, ...]
    clean_steps: list[float]
    """The last clean step after each step."""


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
    every, robust, verifier, clean_steps = way.steps // CHECKS, None, None, []
    if recipe == "verify":
        verifier = byzccl.verify(every)
    elif recipe == "faults":
        verifier = robust = byzccl.robustify(model, against=recipe, verify_every=every)
    elif recipe:
        robust = byzccl.robustify(model, against=recipe)
    optimizer = way.optimizer(model.parameters())
    # The scale grows often enough to overflow several times, as it does in a long job.
    scaler = torch.amp.GradScaler("cpu", growth_interval=5, enabled=way.dtype == torch.float16)
    for step in range(way.steps):
        before = robust and robust.altered
        optimizer.zero_grad()
        way.backward(model, step, robust, scaler)
        way.update(model, optimizer, step, scaler)
        if verifier:
            clean_steps.append(verifier.metrics()["byzccl/last_clean_step"])
        # A gradient that has overflowed is rightly left out.
        if robust and robust.altered != before and not robust.report().broken:
            altered.append(step)
    error = error_of(way, model)
    if robust:
        metrics = robust.metrics()
        assert (metrics["byzccl/wrong_sums"], metrics["byzccl/discarded_sums"]) == (0, 0)
        robust.watch.close()
    elif verifier:
        verifier.close()
    verdicts = verifier.verdicts() if verifier else ()
    return Outcome(first_error, error, altered, lines, verdicts, clean_steps)


@cache
def outcomes(name, wrapper, recipe=None):
    return run(WAYS[name].ranks, partial(train, name, wrapper, recipe), limit=300)


def expected_warnings(way, wrapper, recipe, rank):
    """Returns the patterns of the warnings that must appear once, and of those that may."""
    required, allowed = [], []
    if (recipe, wrapper, rank % (way.ranks // way.stages)) == ("attackers", "fsdp2", 0):
        required.append("any rank can rewrite its shard")
    if isinstance(way, EvaluatedAverage) and rank == 0 and recipe != "attackers":
        required.append("The difference is within rounding")
    if way.is_skewed and rank == 0 and recipe != "verify":
        allowed.append("it is faulty, or its data differ")
    return required, allowed


def rows():
    for name, way in WAYS.items():
        for wrapper, recipe in product(way.wrappers, RECIPES):
            sample = VERIFIED_SAMPLE if recipe == "verify" else SAMPLE
            marks = () if (name, wrapper) in sample else pytest.mark.nightly
            yield pytest.param(name, wrapper, recipe, marks=marks)


def check_clean_steps(way, recipe, clean_steps):
    """Every check is clean in its turn. Only robustify counts each reduction as a step."""
    reductions = way.passes if recipe == "faults" and not way.no_sync else 1
    every = way.steps // CHECKS
    assert clean_steps == sorted(clean_steps)
    assert all(clean < (step + 1) * reductions for step, clean in enumerate(clean_steps))
    assert set(clean_steps) >= set(range(every, (way.steps - 4) * reductions, every))


@pytest.mark.parametrize(("name", "wrapper", "recipe"), list(rows()))
def test_a_recipe_learns_what_plain_pytorch_learns(name, wrapper, recipe):
    way = WAYS[name]
    # On skewed data the attackers' rule decides every step, and may cost twice as much.
    selects = way.is_skewed and recipe == "attackers"
    tolerance = way.tolerance * (2 if selects else 1)
    # Plain FSDP is slower, and learns the same as DDP unless it casts or has buffers to update.
    baseline = wrapper if way.dtype or way.has_statistics else way.wrappers[0]
    pairs = zip(outcomes(name, baseline), outcomes(name, wrapper, recipe), strict=True)
    for rank, (plain, guarded) in enumerate(pairs):
        assert plain.error < way.goal < plain.first_error - 10 * tolerance, "the task is unfit"
        assert guarded.error <= plain.error + tolerance
        if recipe == "verify" and wrapper == baseline:
            assert guarded.error == plain.error
        if recipe != "attackers":
            assert guarded.verdicts == ()
            check_clean_steps(way, recipe, guarded.clean_steps)

        if way.has_outliers:
            late = [step for step in guarded.altered if step >= WARM_UP]
            # A rank that is ahead of the others in its outliers must wait for them.
            assert len(late) <= math.ceil((way.steps - WARM_UP) / 25)
        elif (name, wrapper, recipe) == ("text, layer drop", "fsdp2", "attackers"):
            # One rank alone uses a layer in these steps, and nothing bounds its gradient yet.
            assert guarded.altered == [0, 1]
        elif name.startswith("experts") and recipe == "attackers":
            # This recipe has no budget, so it judges the rare expert by its own few tokens.
            assert len(guarded.altered) <= way.steps // 10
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
        ("ddp", {}),
        ("fsdp2", {"against": "faults"}),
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
