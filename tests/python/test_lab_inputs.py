# SPDX-License-Identifier: MIT
"""The lab's text and files, as users type and save them."""

import json

import pytest

from byzccl.lab import fields
from lab_flags import QUICK


@pytest.mark.parametrize(
    ("field", "typed", "value"),
    [
        ("attack", "none ", "none"),
        ("attack", "None()", "none"),
        ("attack", "ALIE( z = 1.50 )", "alie(z=1.5)"),
        ("attack", "Label-Flip()", "label_flip"),
        ("attack", "uniform(seed=9007199254740993)", "uniform(seed=9007199254740993)"),
        ("server_attack", " crash(step=10,)", "crash(step=10)"),
        ("rule", "NNM + Multi-Krum", "nnm+multi_krum"),
        ("rule", "Krum(neighbors=3, F=2)", "krum(f=2,neighbors=3)"),
        ("rule", "clip(tau=1e+3)+TrimmedMean", "clip(tau=1000)+trimmed_mean"),
        ("rule", "Self-Clip (tau=.5)", "self_clip(tau=0.5)"),
        ("rule", "krum(f=1, f=2)", "krum(f=1, f=2)"),
        ("partition", "Dirichlet(alpha = 1.0)", "dirichlet(alpha=1)"),
        ("graph", "random(seed=0, degree=4)", "random(degree=4,seed=0)"),
        ("graph", "File:My Edges.txt", "file:My Edges.txt"),
        ("system", "Parameter-Server", "parameter_server"),
        ("data", "FashionMNIST", "fashion-mnist"),
        ("data", "CIFAR-10:/Data", "cifar10:/Data"),
        ("data", "fashion_mnist:load", "fashion_mnist:load"),
        ("model", "Nets:ResNet", "Nets:ResNet"),
        ("exact", "True", True),
        ("quorum", "all", None),
        ("steps", "1e3", 1000),
        ("seed", "9007199254740993", 9007199254740993),
    ],
)
def test_a_value_has_one_spelling(field, typed, value):
    assert fields.value_of(field, typed) == value


def test_spellings_of_one_attack_are_one_run(call, out):
    attacks = ["none", "none ", "None()", "alie(z=1.5)", "alie(z = 1.5)"]
    _, text, _ = call("plan", *QUICK, "--attack", *attacks, "--out", out, "--json")
    assert [run["settings"]["attack"] for run in json.loads(text)["runs"]] == [
        "none", "alie(z=1.5)"
    ]  # fmt: skip


def test_the_later_value_wins_however_the_keys_are_spelled():
    config = {"local-steps": 3, "gather-every": 7, "runs": [{"gather_every": [1, 2]}]}
    assert fields.tables(config, {"local_steps": "5"}) == [
        {"local_steps": "5", "gather_every": [1, 2]}
    ]
    with pytest.raises(ValueError, match="local_steps is given twice"):
        fields.tables({"local-steps": 3, "local_steps": 4}, {})
