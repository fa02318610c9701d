# SPDX-License-Identifier: MIT
"""Tests the simulated engine's schedules, faults and bounds, and the replay of recorded runs."""

from __future__ import annotations

import math
import os
import re
from dataclasses import replace
from typing import Any

import pytest
import torch

from byzccl.lab.checks import checked
from byzccl.lab.engines import run_experiment
from byzccl.lab.experiment import Experiment
from byzccl.lab.outcome import Outcome
from byzccl.lab.systems import system_of
from byzccl.lab.systems.requests import Collect, Heard, Publish

SMALL = Experiment(
    data="synthetic", model="logistic", steps=5, batch=8, workers=7, byzantine=2,
    attack="sign_flip(scale=3)", rule="mda", momentum=0.5, seed=1, evaluations=1,
)  # fmt: skip
BYZSGD = replace(
    SMALL, system="byzsgd", servers=5, byzantine_servers=1, quorum=5, server_quorum=4,
    gather_every=3, delays=0.1,
)  # fmt: skip
ASYNCHRONOUS = {
    "parameter_server": replace(SMALL, quorum=5, delays=0.1),
    "byzsgd": BYZSGD,
    "gossip": replace(
        SMALL, system="gossip", rule="monna", byzantine=1, quorum=4, delays=0.1, workers=8
    ),
    "learn": replace(
        SMALL, system="gossip", learn=True, rule="median", byzantine=1, quorum=4, delays=0.1
    ),
}


def run(e: Experiment, **more: Any) -> Outcome:
    outcome = run_experiment(e, **more)
    assert outcome is not None
    return outcome


def test_together_is_one_by_one_up_to_rounding() -> None:
    for system in ("parameter_server", "sharded", "gossip"):
        e = replace(SMALL, system=system, rule="mda" if system != "gossip" else "monna")
        one, all_ = run(replace(e, exact=True)), run(e)
        assert one.heard == all_.heard and one.excluded == all_.excluded
        assert one.spread == pytest.approx(all_.spread, rel=1e-4, abs=1e-5)
        assert one.curve[-1][2] == pytest.approx(all_.curve[-1][2], abs=0.01)


@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_a_record_replays_to_the_bit(name: str) -> None:
    """The replay may have other delays, because only the set of received messages matters."""
    e = replace(ASYNCHRONOUS[name], exact=True)
    first = run(e)
    assert first.failed is None
    again = run(replace(e, delays=0.0), replay=first.heard)
    assert again.failed is None
    assert again.spread == first.spread and again.node_accuracy == first.node_accuracy
    assert again.heard == first.heard
    assert run(e).heard == first.heard
    assert run(replace(e, seed=2)).heard != first.heard


def test_a_simulated_run_takes_as_long_as_its_training() -> None:
    """The time excludes timers that are still pending when training ends."""
    outcome = run(BYZSGD)
    assert 0 < outcome.seconds == outcome.curve[-1][1]


SCHEDULES = int(os.environ.get("BYZCCL_SCHEDULES", "120"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds",
    [range(5), pytest.param(range(5, SCHEDULES // len(ASYNCHRONOUS)), marks=pytest.mark.nightly)],
    ids=str,
)
@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_quorums_hold_under_any_schedule(name: str, seeds: range) -> None:
    """Every quorum consists of exactly the requested number of distinct nodes."""
    e = replace(ASYNCHRONOUS[name], steps=4, batch=1)
    for seed in seeds:
        outcome = run(replace(e, seed=seed))
        assert outcome.failed is None, seed
        for heard in outcome.heard:
            for key, nodes in heard.items():
                assert len(set(nodes)) == len(nodes)
                if "seen" in key:
                    continue
                kind = key.split("/")[1]
                q = {"model": e.server_quorum or 1, "gradient": e.quorum, "contraction": 4}[kind] \
                    if e.system != "gossip" else 1 + (e.quorum or 0)  # fmt: skip
                assert len(nodes) == q, (seed, key, nodes)


@pytest.mark.parametrize("fault", ["silent", "crash(step=2)", "slow(seconds=1)"])
@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_a_faulty_node_stops_nobody(name: str, fault: str) -> None:
    e = replace(ASYNCHRONOUS[name], attack=fault, server_attack=fault)
    outcome = run(e)
    assert outcome.failed is None and len(outcome.spread) == e.steps


@pytest.mark.parametrize("fault", ["silent", "crash(step=2)", "slow(seconds=1)"])
@pytest.mark.parametrize("system", ["parameter_server", "byzsgd", "gossip"])
def test_who_waits_for_all_goes_on_without_the_faulty(system: str, fault: str) -> None:
    """Up to f nodes may be silent. A node that waits for all continues after the timeout."""
    e = replace(
        BYZSGD, system=system, quorum=None, server_quorum=None, attack=fault, server_attack=fault,
        timeout=5.0, servers=5 if system == "byzsgd" else 1, rule="trimmed_mean",
        byzantine_servers=1 if system == "byzsgd" else 0,
    )  # fmt: skip
    outcome = run(e)
    assert outcome.failed is None and len(outcome.spread) == e.steps


@pytest.mark.parametrize(
    "attack", ["equivocate", "stale(age=2)", "gaussian(sigma=1)", "silent", "sign_flip"]
)
def test_servers_and_workers_lie_in_every_way(attack: str) -> None:
    outcome = run(replace(BYZSGD, attack=attack, server_attack=attack))
    assert outcome.failed is None and len(outcome.spread) == BYZSGD.steps
    for kind, liar in (("/model", 4), ("/gradient", 11)):
        heard = [nodes for step in outcome.heard for key, nodes in step.items() if kind in key]
        assert any(liar in nodes for nodes in heard) == (attack != "silent")


def test_too_many_silent_nodes_end_the_run_with_an_account() -> None:
    outcome = run(replace(SMALL, attack="silent", byzantine=3, f=2))
    assert outcome.failed is not None
    for part in ("node 0", "gradient", "5 nodes are needed", "5, 6, 7"):
        assert part in outcome.failed


def test_an_all_reduce_without_a_node_says_whom_it_waits_for() -> None:
    outcome = run(replace(SMALL, system="ring", attack="crash(step=3)"))
    assert outcome.failed is not None and "step 3" in outcome.failed and "5, 6" in outcome.failed


@pytest.mark.slow
def test_contraction_keeps_the_servers_together() -> None:
    e = replace(BYZSGD, steps=40, attack="none", server_attack="none", byzantine_servers=0,
                f_servers=1, byzantine=0, f=2)  # fmt: skip
    together, apart = run(e), run(replace(e, gather_every=0))
    assert sum(together.spread) < sum(apart.spread) / 2
    assert apart.spread[-1] > 2 * apart.spread[0]
    after = [together.spread[step] for step in range(2, 40, 3)]
    before = [together.spread[step] for step in range(1, 40, 3)]
    assert sum(after) < sum(before)


@pytest.mark.slow
def test_filters_turn_down_a_server_that_lies() -> None:
    """Workers read one server per step and reject the malicious one, so accuracy is kept."""
    e = replace(SMALL, system="byzsgd", servers=5, byzantine_servers=1, filters=True, steps=20,
                workers=4, byzantine=1, attack="none", lr=0.2)  # fmt: skip
    good = run(replace(e, server_attack="none"))
    for attack in ("gaussian(sigma=100)", "nan", "sign_flip(scale=50)", "silent"):
        bad = run(replace(e, server_attack=attack))
        assert bad.failed is None
        assert bad.accuracy > good.accuracy - 0.05, attack
        read = [nodes for heard in bad.heard for key, nodes in heard.items()
                if key.endswith("/model")]  # fmt: skip
        assert set().union(*read) >= {0, 1, 2, 3}
        # The rule alone would keep the accuracy. A worker that reads server 4 must read the next.
        assert [4] not in read and ([0, 4] in read) == (attack != "silent"), attack
    whole = run(replace(e, filters=False, server_attack="none"))
    assert good.bytes_sent < 0.8 * whole.bytes_sent


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"system": "p2p"}, 'unknown system "p2p"; known: parameter_server'),
        ({"servers": 2}, "servers = 2"),
        ({"rule": "bulyan"}, "n >= 4 f + 3"),
        ({"quorum": 8}, "1 .. 7, got 8"),
        ({"byzantine": 7}, "of 7 workers 7"),
        ({"attack": "alei"}, "alei"),
        ({"attack": "crash"}, "step is missing"),
        ({"momentum": 1.0}, "[0, 1), got 1.0"),
        ({"partition": "dirichlet(alpha=0)"}, "alpha > 0"),
        ({"system": "byzsgd", "servers": 4, "byzantine_servers": 1}, "servers = 4, f_servers = 1"),
        ({"system": "byzsgd", "servers": 5, "f_servers": 1, "workers": 6}, "workers = 6, f = 2"),
        ({"system": "byzsgd", "servers": 5, "f_servers": 1, "server_quorum": 3}, "4 .. 4, got 3"),
        ({"system": "byzsgd", "servers": 5, "f_servers": 1, "quorum": 4}, "5 .. 5, got 4"),
        ({"system": "gossip", "graph": "moebius"}, 'unknown graph "moebius"'),
        ({"system": "gossip", "graph": "ring", "rule": "monna"}, "node 0 of ring hears 2"),
        ({"system": "sharded", "attack": "tamper"}, "engine = processes"),
        ({"system": "sketched", "rule": "median"}, "sketched"),
        ({"system": "sketched", "exact": True}, "makes no sketches"),
        ({"system": "sketched", "engine": "processes", "integrity": "audited"}, "checked"),
        ({"system": "ring", "attack": "silent"}, "silent"),
        ({"integrity": "strict"}, 'unknown integrity "strict"'),
        ({"system": "sharded", "integrity": "checked"}, "engine = processes, got sharded"),
        ({"engine": "processes", "integrity": "checked"}, "got parameter_server"),
        ({"system": "ring", "quorum": 6}, "leave out quorum"),
        ({"quorum": 5, "attack": "fang_krum"}, "fang_krum on 3 honest vectors: krum needs"),
        ({"quorum": 5, "attack": "mimic(target=4)"}, "a target below the 3 honest vectors"),
        (
            {"system": "byzsgd", "servers": 5, "byzantine_servers": 1, "server_quorum": 4,
             "server_attack": "mimic(target=3)"},
            "a target below the 3 honest vectors",
        ),
    ],
)  # fmt: skip
def test_a_bound_that_is_broken_is_said_with_its_numbers(
    change: dict[str, Any], message: str
) -> None:
    with pytest.raises(ValueError, match=re.escape(message)):
        checked(replace(SMALL, **change))


def test_an_outcome_is_json_and_back() -> None:
    outcome = run(replace(SMALL, attack="nan", rule="mean"))
    again = Outcome.of(outcome.to_json())
    assert again.to_json() == outcome.to_json()
    assert again.experiment == outcome.experiment and again.curve[0] == outcome.curve[0]
    assert all(not math.isinf(value) for value in outcome.spread)


@pytest.mark.parametrize("delays", [0.0, 0.1])
@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_liars_are_in_every_quorum(name: str, delays: float) -> None:
    e = replace(ASYNCHRONOUS[name], delays=delays)
    nodes = system_of(e).nodes
    quorums = [item for heard in run(e).heard for item in heard.items() if "seen" not in item[0]]
    with_liars = 0
    for key, senders in quorums:
        peers = nodes.servers if senders[0] in nodes.servers else nodes.workers
        liars = set(filter(nodes.lies, peers))
        assert liars <= set(senders), (key, senders)
        with_liars += bool(liars)
    assert with_liars >= e.steps


def test_a_liar_hears_everyone_if_its_neighbours_wait_for_it() -> None:
    e = replace(SMALL, system="gossip", graph="ring", rule="self_clip", byzantine=1, quorum=2)
    assert run(replace(e, attack="mimic(target=5)")).failed is None


def test_a_liar_in_a_sparse_graph_hears_several_nodes() -> None:
    e = replace(SMALL, system="gossip", graph="torus", workers=16, byzantine=3, quorum=3)
    system = system_of(replace(e, rule="self_clip", attack="alie(z=1)"))
    assert next(system.node(15, torch.zeros(3))).q > 1


def test_a_spike_may_hit_any_parameter_of_the_model() -> None:
    assert run(replace(SMALL, attack="spike(target=649)")).excluded == {6: 5, 7: 5}
    with pytest.raises(ValueError, match="spike needs a target below d = 650"):
        run(replace(SMALL, attack="spike(target=650)"))


def test_a_liar_that_missed_vectors_of_a_step_goes_on_with_the_next() -> None:
    role = system_of(replace(SMALL, attack="fang_krum")).node(7, torch.zeros(3))
    next(role)
    request = role.send(Heard((1,), torch.ones(1, 3)))
    assert isinstance(request, Collect) and request.step == 1


@pytest.mark.parametrize(
    ("e", "attack", "factors"),
    [
        (SMALL, "equivocate(scale=3)", [-3]),
        (BYZSGD, "equivocate(scale=3)", [1, -3, 1, -3, 1]),
        (BYZSGD, "tamper(scale=2)", [-2] * 5),
    ],
)
def test_attacks_on_messages_to_servers(e: Experiment, attack: str, factors: list[int]) -> None:
    system = system_of(replace(e, attack=attack, steps=1))
    role = system.node(system.nodes.workers[-1], torch.zeros(1))
    next(role)
    sent = {}
    for request in (role.send(Heard((5, 6, 7), torch.ones(3, 1))), *role):
        assert isinstance(request, Publish)
        sent |= dict.fromkeys(request.to, float(request.vector))
    assert sent == dict(enumerate(factors))
