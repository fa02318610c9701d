# SPDX-License-Identifier: MIT
"""Compares the bytes on real connections with the documented formulas, and tests the command."""

import pytest
import torch

import byzccl
import ranks
from benchmarks.__main__ import main
from benchmarks.cases import integrity
from benchmarks.cases.wire_bytes import promised
from benchmarks.harness.results import read


def test_the_formulas_are_what_the_library_counts():
    n, d = 3, 3 * 1024

    def body(rank):
        for algorithm in ("sharded", "ring"):
            for level in integrity.LEVELS:
                end = byzccl.Communicator(algorithm=algorithm, integrity=level)
                tries = 6 if (algorithm, level) == ("sharded", "audited") else 1
                for rule in ("mean", "median", "mda(f=1)"):
                    calls = (end.all_reduce(torch.randn(d), rule) for _ in range(tries))
                    sent = min(call.report().bytes_sent for call in calls)  # without an audit
                    assert sent == promised(n, d, rule, algorithm, level), (rule, algorithm, level)

    ranks.run(n, body)


@pytest.mark.parametrize(("factor", "status"), [(1.0, 0), (1.02, 1), (0.98, 1)])
def test_the_command_fails_if_the_wire_differs_from_the_formula(
    factor, status, monkeypatch, tmp_path, capfd
):
    monkeypatch.setattr(integrity, "FROM_MEGABYTES", 4)
    monkeypatch.setattr(integrity, "promised", lambda *case: factor * promised(*case))
    arguments = f"integrity --ranks 2 --megabytes 4 --rule mean --turns 1 --out {tmp_path}"
    assert main(arguments.split()) == status
    rows = read(tmp_path / "integrity.json").rows
    assert [row["variant"] for row in rows] == list(integrity.LEVELS)
    said = capfd.readouterr()
    assert "wire_bytes" in said.out and "ratio" in said.out
    assert said.err.count("times the bytes of the formula") == 3 * status
