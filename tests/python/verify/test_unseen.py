# SPDX-License-Identifier: MIT
"""Each check says what it has not seen, and is not clean without a pass."""

import re

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl
from byzccl.attack import DefectiveKernels
from ranks import listen, on_ranks, run
from verified import BAD, mixed, take_steps


def passes():
    torch.ones(8, requires_grad=True).sin().sum().backward()


def test_no_step_is_clean_while_one_rank_hides_its_passes(tmp_path, cli):
    def body(rank):
        said, clean, model = listen(), [], torch.nn.Linear(1, 1)
        with byzccl.verify(4, manual_steps=True, model=model, log=tmp_path / "log") as verifier:
            for step in range(20):
                if rank != BAD or not 5 <= step < 16:
                    passes()
                dist.all_reduce(torch.ones(8).cos())
                verifier.step()
                clean.append(verifier.state_dict()["last_clean_step"])
        assert set(clean) == {None, 0, 4, 16}
        assert verifier.verified().unseen == ({"the backward pass": 2} if rank == BAD else {})
        return said

    (warning,), others = run(2, body)
    assert "step 8: verification covers little of rank 1" in warning and others == []
    assert "does not make a step clean" in warning and "verifies_next_step" in warning
    assert "not covered the backward pass" in " ".join(
        cli("top", tmp_path / "log", "--once")[1].split()
    )


def test_an_optimizer_without_operators_fails_no_check_of_an_accumulating_job():
    def body(_):
        model = DistributedDataParallel(torch.nn.Linear(4, 4))
        robust = byzccl.robustify(model, against="faults", verify_every=4)
        optimizer = torch.optim.SGD(model.parameters())
        for _ in range(6):
            for _ in range(2):
                model(torch.ones(4)).sum().backward()
            optimizer.zero_grad()
            optimizer.step()
        return robust.metrics()["byzccl/last_clean_step"]

    assert run(3, body) == [8] * 3


def test_the_warning_the_summary_and_the_advice_name_transformer_engine(tmp_path, cli):
    def body(_):
        kind = type("Linear", (torch.nn.Identity,), {"__module__": "transformer_engine.pytorch"})
        said, model = listen(), mixed()
        optimizer = torch.optim.SGD(model.parameters())
        with byzccl.verify(1):  # Its import alone hides nothing.
            take_steps(model, optimizer, 1)
        model.head.append(type("Derived", (kind,), {})())
        with byzccl.verify(1, log=tmp_path / "log") as verifier:
            take_steps(model, optimizer, 3)
            assert len(said) == 1 and verifier.state_dict()["last_clean_step"] == 2
            with DefectiveKernels(1):
                take_steps(model, optimizer, 4)
        assert "Restart without it" in said[-1]
        return said[0], said[-1], str(verifier.verified())

    (texts,) = run(1, body, init=False)
    report = " ".join(cli("top", tmp_path / "log", "--once")[1].split()).partition("To do")[2]
    words = "not (seen |covered .*)Transformer Engine's modules"
    assert all(re.search(words, text) for text in (*texts, report[:400]))


@pytest.mark.parametrize("uses_rule", [False, True])
@on_ranks(3)
def test_the_property_announces_each_verified_step(rank, uses_rule):
    model, announced = DistributedDataParallel(mixed()), []
    optimizer = torch.optim.SGD(model.parameters())
    if uses_rule:
        owner = byzccl.robustify(model, against="faults", verify_every=3)
    else:
        owner = byzccl.verify(3)
    torch.manual_seed(rank)
    for step in range(8):
        announced += [step] * owner.verifies_next_step
        take_steps(model, optimizer, 1)
    assert announced == [0, 3, 6] and owner.verified().steps == 3
    take_steps(model, optimizer, 1)
    (owner.watch if uses_rule else owner).close()
    assert not owner.verifies_next_step


@on_ranks(3)
def test_an_evaluation_before_the_update_does_not_hide_the_backward_pass(rank):
    torch.manual_seed(rank)
    said, model = listen(), DistributedDataParallel(torch.nn.Linear(8, 8))
    optimizer = torch.optim.SGD(model.parameters())
    robust = byzccl.robustify(model, against="faults", verify_every=3)
    for _ in range(9):
        optimizer.zero_grad()
        model(x := torch.randn(8, 8)).square().mean().backward()
        with torch.no_grad():
            model(x)
        optimizer.step()
    assert (said, robust.metrics()["byzccl/last_clean_step"]) == ([], 6)
