# SPDX-License-Identifier: MIT
"""What an omitted option of robustify becomes. A default gives way, and refuses nothing."""

import inspect

import pytest
import torch

import byzccl
from byzccl._base.settings import settings_of
from byzccl._training import setting
from byzccl.options import DdpKeywords

GPU = torch.device("cuda")


def resolve(rule=None, ranks=8, device=GPU, **given):
    arguments = setting.arguments_of(rule, DdpKeywords, given)
    rule, options, step = setting.choose(arguments, ranks, device)
    return {"rule": rule} | vars(options) | vars(step) | settings_of(arguments)._asdict()


PROTECTED = {"verify_every": 100, "on_fault": "raise_if_damaged", "enforces": True}
FAULTS = {"against": "faults", "rule": "clipped_mean(f=2,centered=1)"}
SKETCHED = {"algorithm": "sketched", "sketch_seed": 0}
SHARDED = {"algorithm": "sharded", "sketch_seed": None, "planned": False}


@pytest.mark.parametrize(
    ("given", "wanted"),
    [
        ({}, PROTECTED | FAULTS | SKETCHED | {"planned": True, "_checks_result": True}),
        ({"device": None}, FAULTS | {"planned": False}),
        ({"ranks": 2}, PROTECTED | {"rule": "mean"}),
        ({"rule": "krum(f=1)"}, PROTECTED | SHARDED | {"against": None, "trusts_ranks": True}),
        ({"against": "attackers"}, PROTECTED | SHARDED | {"history": True, "trusts_ranks": False}),
        ({"rule": "median", "integrity": "checked"}, {"trusts_ranks": False}),
        ({"integrity": "audited"}, FAULTS | SHARDED),
        ({"integrity": "checked"}, SKETCHED | {"planned": False, "trusts_ranks": True}),
        ({"fused": "require"}, FAULTS | SHARDED),
        ({"algorithm": "sharded"}, FAULTS | SHARDED),
        ({"algorithm": "sharded", "against": "faults"}, {"planned": True}),
        ({"survive": True}, SKETCHED | {"planned": False}),
        ({"history": True}, {"planned": False, "sketch_seed": None}),
        ({"enforce": False}, {"verify_every": 100, "on_fault": "warn", "enforces": False}),
        ({"on_fault": print}, PROTECTED | {"on_faulty_device": print}),
        ({"verify_every": 0}, {"verify_every": 0, "verifies_by_default": False}),
    ],
)
def test_the_omitted_options_follow_the_given_ones(given, wanted):
    found = resolve(**given)
    assert {name: found[name] for name in wanted} == wanted


@pytest.mark.parametrize("given", [{}, {"against": "attackers"}, {"rule": "krum(f=1)"}], ids=str)
def test_passing_the_defaults_of_the_signature_changes_nothing(given):
    shown = inspect.signature(byzccl.robustify).parameters
    defaults = {name: each.default for name, each in shown.items() if name != "model"}
    assert resolve(**(defaults | given)) == resolve(**given)


def test_the_environment_stands_between_an_argument_and_its_default(monkeypatch):
    monkeypatch.setenv("BYZCCL_ALGORITHM", "ring")
    monkeypatch.setenv("BYZCCL_VERIFY_EVERY", "0")
    monkeypatch.setenv("BYZCCL_ON_FAULT", "warn")
    names = "algorithm", "verify_every", "on_fault"
    assert [resolve()[name] for name in names] == ["ring", 0, "warn"]
    given = resolve(against="faults", verify_every=100, on_fault="raise")
    assert [given[name] for name in names] == ["sketched", 100, "raise"]
