# SPDX-License-Identifier: MIT
"""Pickles name modules. tests/released has whole ones of each release."""

import pickle

import pytest

import byzccl


@pytest.mark.parametrize(
    "name",
    [
        "_health.verdict.Verdict",
        "_probe.verdict.Verdict",
        "_verify.verified.Verified",
        "_watch.replay.Verdict",
        "_watch.suspicion.RankRecord",
        "before.Nnm",
        "catalog.RuleInfo",
        "node.Collected",
        "rule.Steps",
        "suspicion.RankRecord",
    ],
)
def test_a_pickle_may_name_a_moved_module(name):
    module, _, kind = name.rpartition(".")
    assert pickle.loads(f"cbyzccl.{module}\n{kind}\n.".encode()) is getattr(byzccl, kind)


def test_a_new_pickle_names_only_the_package():
    assert pickle.dumps(byzccl.Krum, protocol=0).startswith(b"cbyzccl\nKrum\n")


def test_an_option_that_a_pickle_marks_as_omitted_loads_as_none():
    assert pickle.loads(b"\x80\x02cbyzccl._inputs.defaults\nDefaultFalse\nK\x00\x85\x81.") is None
