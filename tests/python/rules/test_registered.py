# SPDX-License-Identifier: MIT
"""register_rule() in one process."""

import contextlib
import pickle
import signal

import pytest
import torch
from own_rules import MISTAKES, everybody, vectors

import byzccl

STEPS = ("", "nnm+", "bucketing(s=2)+", "clip(tau=9)+", "bucketing(s=2)+arc+nnm+")


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
@pytest.mark.parametrize("steps", STEPS)
def test_krum_has_the_bits_of_the_librarys(steps, dtype):
    x = vectors(14, 100, dtype)
    for bad in (0.5, 6e4, torch.inf, torch.nan):
        x[0, 3] = x[8, 4] = bad
        for rule in ("krum(f=2)", "multi_krum(f=2)"):
            own = byzccl.aggregate(x, f"{steps}own_{rule}")
            assert torch.equal(own, byzccl.aggregate(x, steps + rule)), (bad, rule)


def test_it_takes_many_clients_and_their_weights():
    x, weights = vectors(300, 8), list(range(1, 301))
    x[7] = torch.nan
    own = byzccl.aggregate(x, "own_multi_krum(f=9)", weights=weights)
    assert torch.equal(own, byzccl.aggregate(x, "multi_krum(f=9)", weights=weights))


def test_the_function_gets_the_unbroken_vectors_and_gives_a_weighted_mean():
    seen = []

    @byzccl.register_rule("own_weights2")
    def weights(distances, f):
        seen.append((distances, f))
        return torch.tensor([1.0, 0, 3, 4]).numpy()

    x = torch.tensor([[0.0], [torch.nan], [1], [2], [4]])
    assert byzccl.aggregate(x, "own_weights2(f=2)").item() == 2.75
    [(distances, f)] = seen
    assert f == 1 and distances.dtype == torch.float64
    assert distances.tolist() == [[0, 1, 4, 16], [1, 0, 1, 9], [4, 1, 0, 4], [16, 9, 4, 0]]
    report = byzccl.explain(x, "own_weights2(f=2)")
    assert list(report.weights) == [1 / 8, 0, 0, 3 / 8, 4 / 8] and list(report.broken) == [1]


@pytest.mark.parametrize("steps", STEPS)
def test_vectors_that_are_not_finite_never_reach_the_result(steps):
    x = vectors(10, 20)
    x[0, 0], x[5, 1] = torch.nan, -torch.inf
    assert byzccl.aggregate(x, f"{steps}own_everybody(f=2)").isfinite().all()
    x[:6] = torch.nan
    assert byzccl.explain(x, f"{steps}own_everybody(f=2)").failed


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_function_that_fails_is_reported(mistake):
    function, pattern = MISTAKES[mistake]
    byzccl.register_rule("own_mistaken")(function)  # It replaces that of the previous test.
    with pytest.raises(byzccl.InvalidArgument, match=f"the rule own_mistaken failed: .*{pattern}"):
        byzccl.aggregate(vectors(), "own_mistaken(f=1)")


@pytest.mark.parametrize("mode", [contextlib.nullcontext, torch.no_grad, torch.inference_mode])
def test_the_function_may_use_autograd(mode):
    @byzccl.register_rule("own_learnt")
    def learnt(distances, f):
        weights = torch.ones(len(distances), dtype=torch.float64, requires_grad=True)
        (weights @ distances).sum().backward()
        return weights.grad == weights.grad.min()

    x = vectors()
    central = torch.cdist(x, x).square().sum(1).argmin()
    with mode():
        assert torch.equal(byzccl.aggregate(x, "own_learnt(f=1)"), x[central])


def test_ctrl_c_in_the_function_interrupts_the_program(request):
    # A shell's background job inherits an ignored SIGINT.
    inherited = signal.signal(signal.SIGINT, signal.default_int_handler)
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, inherited))

    @byzccl.register_rule("own_interrupted")
    def interrupted(distances, f):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), contextlib.suppress(ValueError):
        byzccl.aggregate(vectors(), "own_interrupted(f=1)")


def test_its_text_is_that_of_any_rule():
    rule = byzccl.Nnm() + byzccl.Rule.parse("OwnKrum( f = 1 )")
    assert str(rule) == "nnm+own_krum(f=1)" and (rule.name, rule.f) == ("own_krum", 1)
    assert pickle.loads(pickle.dumps(rule)) == rule == byzccl.Rule.parse(str(rule))
    assert rule != byzccl.Rule.parse("nnm+own_everybody(f=1)")
    for text, error in [
        ("own_krum", "own_krum needs f"),
        ("own_krum(f=3)", r"own_krum needs n >= 2 f \+ 1, got n = 5, f = 3"),
        ("own_krun(f=1)", "did you mean own_krum"),
        ("own_krum(f=1)+mean", "own_krum is a rule"),
    ]:
        with pytest.raises(byzccl.InvalidArgument, match=error):
            byzccl.aggregate(vectors(), text)


@pytest.mark.parametrize(
    "name", ["Multi-Krum", "brute", "nnm", "", "2nd", "a b", "a+b", "a" * 65, 3, everybody]
)
def test_a_name_must_be_free_and_readable(name):
    with pytest.raises(byzccl.InvalidArgument, match="name"):
        byzccl.register_rule(name)(everybody)
