# SPDX-License-Identifier: MIT
"""The process engine matches the simulation, and its runs survive killed nodes."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import own_rules
import pytest
import torch
import torch.distributed as dist

import byzccl
from byzccl.lab.engines import processes, run_experiment
from byzccl.lab.engines.launcher import RankFailed, Team, launch
from byzccl.lab.engines.setup import Setup
from byzccl.lab.experiment import Experiment
from byzccl.lab.outcome import Outcome
from byzccl.lab.store import STORE, Store
from byzccl.lab.systems.requests import Gradient
from lab_flags import quick

SMALL = Experiment(
    data="synthetic", model="logistic", steps=6, batch=8, workers=4, byzantine=1, timeout=20.0,
    attack="sign_flip(scale=3)", rule="mda", momentum=0.5, engine="processes", evaluations=2,
)  # fmt: skip
BYZSGD = replace(SMALL, system="byzsgd", servers=5, byzantine_servers=1, gather_every=2)
SYSTEMS = {
    "parameter_server": SMALL,
    "byzsgd": BYZSGD,
    "filters": replace(BYZSGD, filters=True),
    "learn": replace(SMALL, system="gossip", learn=True, rule="median"),
    "dissensus": replace(SMALL, system="gossip", rule="self_clip", attack="dissensus(scale=1)"),
    "sharded": replace(SMALL, system="sharded"),
    "ring, tamper": replace(SMALL, system="ring", rule="median", attack="tamper"),
    "ring, history": replace(
        SMALL, system="ring", rule="median", history=True, attack="alie(z=1.5)", steps=20,
        momentum=0.0, optimizer_momentum=0.9,
    ),
    "a user's functions": replace(
        SMALL, system="gossip", rule="lab_functions:noisy", attack="lab_functions:noisy",
        optimizer="adamw", graph="ring",
    ),
    "own gradient and model": replace(
        BYZSGD, rule="lab_functions:decayed_mean", attack="lab_functions:flip_own",
        split_among="honest",
    ),
    "a registered rule": replace(SMALL, system="ring", workers=5, rule="nnm+own_rules:multi_krum"),
    "own model in gossip": replace(SMALL, system="gossip", attack="lab_functions:flip_own"),
}  # fmt: skip


def run(e: Experiment) -> Outcome:
    """Forks the nodes from this process, because a new interpreter takes seconds to start."""
    with patch.object(processes, "in_new_interpreter", processes.fork_nodes):
        outcome = run_experiment(e)
    assert outcome is not None
    return outcome


@pytest.mark.parametrize("name", SYSTEMS)
def test_both_engines_give_the_same_bits(name: str) -> None:
    e = SYSTEMS[name]
    real, simulated = run(e), run(replace(e, engine="simulated", exact=True))
    assert real.failed is None and simulated.failed is None
    assert real.spread == simulated.spread
    assert real.node_accuracy == simulated.node_accuracy
    assert real.node_spread == simulated.node_spread
    assert real.heard == simulated.heard
    assert real.excluded == simulated.excluded
    if e.system not in ("sharded", "ring"):  # Their communicators also count headers.
        assert real.bytes_sent == simulated.bytes_sent


def test_sketches_leave_out_the_node_that_exact_distances_leave_out() -> None:
    e = replace(SMALL, system="sketched", attack="sign_flip(scale=30)")
    real, simulated = run(e), run(replace(e, engine="simulated"))
    assert real.failed is None and simulated.failed is None
    assert real.excluded == simulated.excluded == {3: e.steps}
    assert real.bytes_sent == pytest.approx(simulated.bytes_sent, rel=0.1)
    assert any("exact distances" in note for note in simulated.notes)


def test_nodes_that_check_messages_name_who_tampers() -> None:
    e = replace(
        SMALL, system="sharded", rule="krum", workers=5, attack="tamper", integrity="audited"
    )
    outcome = run(e)
    assert outcome.failed is not None and "from rank 4" in outcome.failed
    assert run(replace(e, integrity="none")).failed is None


@pytest.mark.slow
def test_what_an_asynchronous_run_heard_replays() -> None:
    real = run_experiment(replace(BYZSGD, quorum=3, server_quorum=4, steps=12))
    assert real is not None and real.failed is None
    again = run_experiment(
        replace(real.experiment, engine="simulated", exact=True), replay=real.heard
    )
    assert again is not None and again.failed is None
    assert again.heard == real.heard
    assert again.spread == real.spread and again.node_accuracy == real.node_accuracy


@pytest.mark.parametrize("system", ["parameter_server", "byzsgd", "gossip"])
def test_killed_nodes_cost_their_vote(system: str) -> None:
    """Nodes die mid-run without notice, and nodes that wait for all detect it at once."""
    e = replace(
        BYZSGD if system == "byzsgd" else SMALL, system=system, attack="crash(step=3)",
        timeout=60.0, rule="trimmed_mean",
    )  # fmt: skip
    outcome = run(e)
    assert outcome.failed is None and len(outcome.spread) == e.steps
    killed = {"parameter_server": {4}, "byzsgd": {4, 8}, "gossip": {3}}[system]
    first, last = (
        {node for nodes in outcome.heard[step].values() for node in nodes} for step in (0, -1)
    )
    assert killed <= first and not killed & last
    assert outcome.seconds < 30


def test_a_silent_node_costs_one_timeout() -> None:
    e = replace(SMALL, attack="silent", timeout=2.0, rule="trimmed_mean", steps=8)
    outcome = run(e)
    assert outcome.failed is None and len(outcome.spread) == e.steps
    assert 2 <= outcome.seconds < 2 * 4


def test_an_all_reduce_that_loses_a_node_names_it() -> None:
    outcome = run(replace(SMALL, system="sharded", attack="crash(step=3)", timeout=5.0))
    assert outcome.failed is not None and "rank 3" in outcome.failed
    assert len(outcome.spread) == 3


def test_an_attack_that_raises_leaves_no_result() -> None:
    with pytest.raises(RankFailed, match="spike needs a target below d = 650"):
        run(replace(SMALL, attack="spike(target=650)", timeout=1.0))


def test_a_run_whose_node_0_is_killed_is_not_done(
    call: Callable[..., tuple[int, str, str]], out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(processes, "in_new_interpreter", processes.fork_nodes)
    monkeypatch.setattr(processes, "evaluate", lambda *_: os.kill(os.getpid(), signal.SIGKILL))
    code, _, errors = call("run", *quick(engine="processes", workers="3"), "--out", out, "--json")
    assert (code, errors) == (1, "lab run: rank 0 failed: its process died\n")
    with Store(out / STORE) as store:
        assert [row.state for row in store.rows()] == ["failed"]


def with_dropout(side: int, channels: int, classes: int) -> torch.nn.Module:
    linear = torch.nn.Linear(channels * side * side, classes)
    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Dropout(0.9), linear)


def test_dropout_acts_in_training_only_and_alike_in_both_engines() -> None:
    e = replace(SMALL, model=f"{__name__}:with_dropout", system="gossip", rule="metropolis")
    simulated = replace(e, engine="simulated")
    exact, plain = run(replace(simulated, exact=True)), run(replace(simulated, model="logistic"))
    assert exact.spread == run(e).spread
    assert exact.node_accuracy == run(replace(simulated, exact=True, evaluations=6)).node_accuracy
    assert exact.curve[0] == plain.curve[0] == run(simulated).curve[0]
    setup = Setup(replace(e, batch=1))
    learner = setup.learner(0)
    setup.task.accuracy(setup.start, learner.images, learner.labels)
    assert (learner.gradient(Gradient(setup.start, 0)) == 0).float().mean() > 0.5


def failing_rank(request: tuple[int, bool], progress) -> int:
    rank, dies = request
    if dist.get_rank() == rank and dies:
        os._exit(1)
    if dist.get_rank() == rank:
        raise ValueError("no answer today")
    with contextlib.suppress(RuntimeError):
        dist.barrier()  # It ends when the other rank has gone.
    progress(3, 0.5)
    return 7


def test_the_launcher_names_the_rank_that_failed_unless_it_may_fail(capsys) -> None:
    seen = []

    def call(request: tuple[int, bool], needs_all: bool) -> int:
        with launch(2, lambda: failing_rank, 60) as pipes:
            return Team(pipes, needs_all).call(request, lambda *values: seen.append(values))

    with pytest.raises(RankFailed, match="rank 1 failed: ValueError: no answer today"):
        call((1, False), needs_all=True)
    assert "in failing_rank" in capsys.readouterr().err
    with pytest.raises(RankFailed, match="rank 0 failed: its process died"):
        call((0, True), needs_all=False)
    seen.clear()
    assert call((1, True), needs_all=False) == 7 and seen == [(3, 0.5)]


def test_the_history_of_sharded_leaves_out_only_the_attacker():
    e = replace(SYSTEMS["ring, history"], system="sharded", steps=30)
    outcome = run(e)
    assert outcome.failed is None and set(outcome.excluded) == {3}


def test_a_new_interpreter_registers_the_rule_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(Path(own_rules.__file__).parent)
    e = replace(SMALL, system="sharded", workers=5, rule="own_krum")
    found = run_experiment(e)
    assert found is not None and found.failed is None
    assert found.excluded == run(replace(e, rule="krum", engine="simulated", exact=True)).excluded
    byzccl.register_rule("own_unnamed")(lambda distances, f: [1] * len(distances))
    with pytest.raises(ValueError, match="at the top level of a module"):
        run_experiment(replace(e, rule="own_unnamed"))
