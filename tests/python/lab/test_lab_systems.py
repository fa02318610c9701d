# SPDX-License-Identifier: MIT
"""Compares each system of the lab with a short reference implementation on plain vectors."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

import byzccl
import ranks
from byzccl.lab.checks import checked
from byzccl.lab.demo.runs import fit
from byzccl.lab.engines.setup import Setup
from byzccl.lab.engines.simulated import Simulation
from byzccl.lab.experiment import Experiment
from byzccl.lab.graph import parse
from byzccl.lab.outcome import Outcome
from byzccl.lab.systems.momentum import Momentum
from byzccl.lab.systems.requests import Gradient

SMALL: dict[str, Any] = {
    "data": "synthetic", "model": "logistic", "steps": 4, "batch": 8, "exact": True,
    "attack": "sign_flip(scale=2)", "workers": 7, "byzantine": 2, "momentum": 0.5,
    "evaluations": 1,
}  # fmt: skip

Models = list[dict[int, torch.Tensor]]


def run(**fields: Any) -> tuple[Models, Outcome, Setup]:
    """Returns the observed models after each step, the outcome and the setup."""
    e = checked(Experiment(**{**SMALL, **fields}))
    simulation = Simulation(e, lambda step, accuracy: None, None)
    models: Models = []
    see = simulation.observer.see

    def look(step: int, seen: dict[int, torch.Tensor], seconds: float) -> float | None:
        models.append(dict(seen))
        return see(step, seen, seconds)

    simulation.observer.see = look  # type: ignore[method-assign]
    outcome = simulation.run()
    assert outcome.failed is None
    return models, outcome, simulation.setup


class Workers:
    """Computes the honest workers' gradients and the attack's vectors, step by step."""

    def __init__(self, setup: Setup) -> None:
        self.e = setup.e
        self.honest = setup.nodes.honest_workers
        self.learners = [setup.learner(node) for node in self.honest]
        self.memory = [torch.zeros_like(setup.start) for _ in self.honest]

    def rows(self, models: list[torch.Tensor], step: int) -> torch.Tensor:
        """Returns the vectors [workers, d]. Honest worker k computes its gradient at models[k]."""
        e = self.e
        for k, learner in enumerate(self.learners):
            found = learner.gradient(Gradient(models[k], step))
            kept = e.momentum if step > 0 else 0.0
            self.memory[k] = kept * self.memory[k] + (1 - kept) * found
        return torch.stack(self.memory + self.lies(torch.stack(self.memory)))

    def lies(self, honest: torch.Tensor) -> list[torch.Tensor]:
        return [-2 * honest.mean(0)] * self.e.byzantine


def close(a: torch.Tensor, b: torch.Tensor) -> None:
    torch.testing.assert_close(a, b, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("rule", ["mda(f=2)", "trimmed_mean(f=2)", "nnm(f=2)+krum(f=2)"])
@pytest.mark.parametrize("system", ["parameter_server", "ring", "sharded"])
def test_one_model(system: str, rule: str) -> None:
    """A single model, on a server or on every node, follows model -= lr * rule(gradients)."""
    models, outcome, setup = run(system=system, rule=rule, schedule="linear")
    e, workers, model = setup.e, Workers(setup), setup.start
    for step in range(e.steps):
        rows = workers.rows([model] * 5, step)
        model = model - 0.1 * (1 - step / e.steps) * byzccl.aggregate(rows, rule)
        for seen in models[step + 1].values():
            close(seen, model)
    assert outcome.spread == [0.0] * e.steps


def test_byzsgd() -> None:
    """Workers use the median model. Servers apply the rule, and take a median every T steps."""
    models, outcome, setup = run(
        system="byzsgd", servers=5, byzantine_servers=1, rule="mda(f=2)", gather_every=3,
        server_attack="gaussian(sigma=5)", steps=7,
    )  # fmt: skip
    workers, held = Workers(setup), [setup.start] * 4
    liar = byzccl.attack.Adversary("gaussian(sigma=5)")
    again = byzccl.attack.Adversary("gaussian(sigma=5)")
    for step in range(setup.e.steps):
        lie = liar.craft(torch.stack(held), n=5, f=1, rank=4, step=step)
        model = torch.stack([*held, lie]).median(0).values
        update = byzccl.aggregate(workers.rows([model] * 5, step), "mda(f=2)")
        held = [server - 0.1 * update for server in held]
        if (step + 1) % 3 == 0:
            lie = again.craft(torch.stack(held), n=5, f=1, rank=4, step=step)
            held = [torch.stack([*held, lie]).median(0).values] * 4
        for server in range(4):
            close(models[step + 1][server], held[server])
    assert len(outcome.spread) == setup.e.steps


@pytest.mark.parametrize("rule", ["metropolis", "self_clip(tau=0.05)", "self_clip", "monna"])
@pytest.mark.parametrize("graph", ["complete", "two_cliques", "random(degree=4,seed=3)"])
def test_gossip(graph: str, rule: str) -> None:
    """Each node takes a step and then mixes with its neighbours, as the rule's paper defines."""
    models, outcome, setup = run(system="gossip", graph=graph, rule=rule, workers=8, byzantine=1)
    workers, held = Workers(setup), [setup.start] * 7
    found = parse(graph, 8)
    w = found.weights()
    for step in range(setup.e.steps):
        rows = workers.rows(held, step)[:7]
        halves = [x - 0.1 * row for x, row in zip(held, rows, strict=True)]
        halves.append(-2 * torch.stack(halves).mean(0))
        held = [mixed(node, halves, found.neighbours[node], w[node], rule) for node in range(7)]
        for node in range(7):
            close(models[step + 1][node], held[node])
    last = models[-1]
    for node, model in last.items():
        far = max(float((model.double() - other.double()).norm()) for other in last.values())
        assert outcome.node_spread[node] == pytest.approx(far)
    assert max(outcome.node_spread.values()) == outcome.spread[-1]


def mixed(
    node: int, halves: list[torch.Tensor], others: tuple[int, ...], w: np.ndarray, rule: str
) -> torch.Tensor:
    own = halves[node]
    if rule == "monna":  # the mean of this node and all but its f farthest neighbours
        near = sorted(others, key=lambda k: float((halves[k] - own).norm()))[: len(others) - 1]
        return torch.stack([own, *(halves[k] for k in near)]).mean(0)
    norms = {k: float((halves[k] - own).norm()) for k in others}
    tau = float("inf")
    if rule == "self_clip(tau=0.05)":
        tau = 0.05
    elif rule == "self_clip":
        far = max(others, key=lambda k: norms[k])
        tau = (sum(w[k] * norms[k] ** 2 for k in others if k != far) / w[far]) ** 0.5
    result = own.clone()
    for k in others:
        result += w[k] * min(1.0, tau / norms[k]) * (halves[k] - own)
    return result


def test_learn() -> None:
    """One rule aggregates the gradients, the agreement rounds on them, and then the models."""
    rule = "trimmed_mean(f=2)"
    models, _, setup = run(system="gossip", learn=True, rule=rule, momentum=0.0, steps=4)
    workers, held = Workers(setup), [setup.start] * 5

    def with_lies(rows: list[torch.Tensor]) -> torch.Tensor:
        return torch.stack(rows + workers.lies(torch.stack(rows)))

    for step in range(4):
        agreed = [byzccl.aggregate(workers.rows(held, step), rule)] * 5
        for _ in range([1, 2, 2, 3][step]):  # ceil(log2(t + 1)) for t = 1, 2, 3, 4
            agreed = [byzccl.aggregate(with_lies(agreed), rule)] * 5
        halves = [x - 0.1 * g for x, g in zip(held, agreed, strict=True)]
        held = [byzccl.aggregate(with_lies(halves), rule)] * 5
        for node in range(5):
            close(models[step + 1][node], held[node])


def test_local_steps_are_federated_averaging() -> None:
    """With the mean, the model is the average of the workers' models after k SGD steps."""
    models, _, setup = run(
        system="parameter_server", rule="mean", byzantine=0, local_steps=3, momentum=0.0, steps=3
    )
    model = setup.start
    learners = [setup.learner(node) for node in setup.nodes.workers]
    for step in range(3):
        ends = []
        for learner in learners:
            local = model
            for turn in range(3):
                images, labels = learner.batch(step, turn)
                leaf = local.clone().requires_grad_()
                loss = torch.nn.functional.cross_entropy(setup.task.outputs(leaf, images), labels)
                loss.backward()
                local = local - 0.1 * leaf.grad
            ends.append(local)
        model = torch.stack(ends).mean(0)
        close(models[step + 1][0], model)


def test_relays_that_tamper_part_the_replicas_of_a_ring() -> None:
    """A vector is altered if it passes the malicious relay (docs/reference/attacks.md)."""
    models, outcome, _ = run(
        system="ring", rule="median(f=1)", attack="tamper", workers=6, byzantine=1
    )
    assert outcome.spread[-1] > 0
    # Node 5 is malicious. It and its left neighbour receive all vectors unaltered.
    honest, _, _ = run(system="ring", rule="median(f=1)", attack="none", workers=6, byzantine=1)
    close(models[1][4], honest[1][4])
    assert not torch.allclose(models[1][0], honest[1][0])


def test_dissensus_keeps_nodes_apart() -> None:
    """The attack tailors a vector to each neighbour that cancels its step towards the others."""
    shape: dict[str, Any] = {
        "system": "gossip", "rule": "metropolis", "workers": 8, "byzantine": 2, "lr": 0.0,
        "graph": "complete",
    }  # fmt: skip
    models, _, setup = run(**shape, attack="dissensus(scale=1)", steps=2)
    # All nodes start equal and do not learn, so there is nothing to cancel.
    for seen in models:
        assert all(torch.equal(model, setup.start) for model in seen.values())
    learning, outcome, _ = run(**{**shape, "lr": 0.1}, attack="dissensus(scale=1)")
    _, good, _ = run(**{**shape, "lr": 0.1}, attack="none")
    assert outcome.spread[-1] > 3 * good.spread[-1]
    assert torch.isfinite(learning[-1][0]).all()


@pytest.mark.parametrize("attack", ["optimal_alie", "optimal_ipm", "fang_krum", "fang_trim"])
@pytest.mark.parametrize("system", ["parameter_server", "sharded"])
def test_attacks_that_know_the_rule(system: str, attack: str) -> None:
    """These attacks are crafted in every step, for the rule that will aggregate their vectors."""
    rule = "trimmed_mean(f=2)"
    models, _, setup = run(system=system, rule=rule, attack=attack)
    workers, model = Workers(setup), setup.start
    for step in range(setup.e.steps):
        honest = workers.rows([model] * 5, step)[:5]
        lies = [
            byzccl.attack.craft(honest, attack, n=7, f=2, rank=rank, step=step, rule=rule)
            for rank in (5, 6)
        ]
        model = model - 0.1 * byzccl.aggregate(torch.stack([*honest, *lies]), rule)
        close(models[step + 1][0], model)


def test_a_worker_has_the_momentum_of_robustify() -> None:
    def body(rank: int) -> None:
        layer = torch.nn.Linear(2, 1, bias=False)
        ddp = torch.nn.parallel.DistributedDataParallel(layer)
        robust = byzccl.ddp.robustify(ddp, "mean", momentum=0.9)
        momentum = Momentum(0.9)
        for values in ([1.0, 2.0], [3.0, -1.0], [torch.inf, 0.5], [0.3, 7.0]):
            gradient = torch.tensor([values])
            ddp.zero_grad()
            ddp(gradient).sum().backward()
            sent = momentum.add(gradient)
            (kept,) = robust.state_dict()["momentum"].values()
            close(momentum.value, kept.view(1, 2))
            if gradient.isfinite().all():
                close(sent, layer.weight.grad)

    ranks.run(2, body)


@pytest.mark.parametrize(("alias", "rule"), [("brute", "mda"), ("nnm+Brute", "nnm+mda")])
def test_an_alias_gets_the_declared_f(alias, rule):
    assert torch.equal(run(rule=alias)[0][-1][0], run(rule=rule)[0][-1][0])


def test_the_demo_fits_f_to_an_alias():
    assert fit("brute", 4, 2) == ("brute(f=1)", 1)


@pytest.mark.parametrize("exact", [False, True])
def test_frozen_layers_are_neither_trained_nor_sent(exact):
    models, outcome, setup = run(
        model="lab_functions:partly_frozen", rule="mean", workers=2, byzantine=0, momentum=0.0,
        exact=exact,
    )  # fmt: skip
    module = setup.task.module
    optimizer = torch.optim.SGD(module.parameters(), setup.e.lr)
    for step in range(setup.e.steps):
        optimizer.zero_grad()
        for node in setup.nodes.workers:
            images, labels = setup.learner(node).batch(step, 0)
            (torch.nn.functional.cross_entropy(module(images), labels) / 2).backward()
        optimizer.step()
    head = torch.nn.utils.parameters_to_vector(module[-1].parameters())
    close(models[-1][0], head)
    assert outcome.bytes_sent == outcome.messages * head.nbytes


def test_a_model_with_nothing_to_train_is_refused():
    with pytest.raises(ValueError, match="no parameter has requires_grad=True"):
        run(model="lab_functions:frozen")


OPTIMIZERS = [
    ({"optimizer_momentum": 0.9}, torch.optim.SGD, {"momentum": 0.9}),
    ({"optimizer": "adamw"}, torch.optim.AdamW, {}),
    ({"optimizer": "adamw", "optimizer_momentum": 0.0}, torch.optim.AdamW, {"betas": (0.0, 0.999)}),
]
ONE_UPDATE = [
    {"system": "parameter_server"},
    {"system": "ring"},
    {"system": "byzsgd", "servers": 2, "gather_every": 2},
    {"system": "gossip", "learn": True},
]


@pytest.mark.parametrize(("fields", "kind", "options"), OPTIMIZERS)
@pytest.mark.parametrize("system", ONE_UPDATE, ids=lambda fields: fields["system"])
def test_optimizers_equal_those_of_torch(system, fields, kind, options):
    models, _, setup = run(**system, **fields, rule="krum", weight_decay=0.1, schedule="cosine")
    workers, model = Workers(setup), setup.start.clone()
    optimizer = kind([model], weight_decay=0.1, **options)
    for step in range(setup.e.steps):
        model.grad = byzccl.aggregate(workers.rows([models[step][0]] * 5, step), "krum(f=2)")
        optimizer.param_groups[0]["lr"] = setup.e.lr_at(step)
        optimizer.step()
        for seen in models[step + 1].values():
            close(seen, model)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"optimizer": "lion"}, "known: sgd, adamw"),
        ({"optimizer_momentum": 1.0}, "optimizer_momentum must lie in"),
        ({"weight_decay": -1.0}, "weight_decay must be at least 0"),
        ({"system": "byzsgd", "servers": 2, "filters": True, "optimizer": "adamw"}, "plain SGD"),
    ],
)
def test_a_bad_optimizer_is_refused(fields, message):
    with pytest.raises(ValueError, match=message):
        run(**fields)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("field", "function", "built_in"),
    [
        ("rule", "trimmed_mean", "trimmed_mean"),
        ("rule", "centered_clipping", "centered_clipping(tau=1)"),
        ("attack", "flip_in_place", "sign_flip(scale=2)"),
        ("attack", "stale", "stale"),
        ("attack", "optimal_alie", "optimal_alie"),
    ],
)
@pytest.mark.parametrize("system", ONE_UPDATE, ids=lambda fields: fields["system"])
def test_a_users_function_trains_as_the_equal_built_in_one(system, field, function, built_in):
    fields = system | {"rule": "trimmed_mean"}
    ours, theirs = (run(**fields | {field: t})[0] for t in (built_in, f"lab_functions:{function}"))
    close(theirs[-1], ours[-1])


def test_a_users_rule_knows_its_own_row_in_gossip():
    ours, theirs = (run(system="gossip", rule=rule)[0] for rule in ("monna", "lab_functions:monna"))
    close(theirs[-1], ours[-1])


REPLICATED = {"system": "byzsgd", "servers": 5, "byzantine_servers": 1, "gather_every": 2}


@pytest.mark.parametrize(
    "system", [*ONE_UPDATE, {"system": "gossip"}, REPLICATED, REPLICATED | {"filters": True}]
)
def test_an_attack_that_sends_its_own_vector_changes_nothing(system):
    honest, got = (run(**system, attack=text)[0] for text in ("none", "lab_functions:truthful"))
    close(got, honest)


@pytest.mark.parametrize("system", ONE_UPDATE[:3], ids=lambda fields: fields["system"])
def test_an_attack_flips_its_own_gradient(system):
    models, _, setup = run(
        **system, rule="mean", attack="lab_functions:flip_own", momentum=0.0, split_among="honest"
    )
    model, learners = setup.start, [setup.learner(node) for node in setup.nodes.workers]
    for step in range(setup.e.steps):
        rows = torch.stack([learner.gradient(Gradient(model, step)) for learner in learners])
        rows[5:] *= -3
        model = model - 0.1 * rows.mean(0)
        close(models[step + 1][0], model)


def test_an_attack_with_its_own_gradient_reaches_a_quorum():
    def steps_heard(delays):
        _, outcome, _ = run(attack="lab_functions:flip_own", quorum=5, steps=20, delays=delays)
        return [step for step, heard in enumerate(outcome.heard) if 7 in heard["0/gradient"]]

    assert len(steps_heard(0.0)) == 20
    late = steps_heard(1.0)
    assert len(late) < late[-1], "it misses steps, and catches up"


@pytest.mark.parametrize("system", ONE_UPDATE[:3], ids=lambda fields: fields["system"])
def test_a_users_rule_gets_a_copy_of_the_model(system):
    fields = system | {"model": "lab_functions:partly_frozen"}
    expected, _, _ = run(**fields, rule="mean", weight_decay=0.5)
    close(run(**fields, rule="lab_functions:decayed_mean")[0], expected)


def test_a_users_rule_gets_the_model_from_before_the_step_in_gossip():
    models, _, setup = run(system="gossip", rule="lab_functions:halved_model")
    close(models[4][0], setup.start / 16)


def test_functions_written_for_earlier_releases_get_no_new_keyword():
    close(run(attack="lab_functions:passes_keywords_on")[0], run()[0])


SORTED = {"workers": 10, "partition": "extreme", "rule": "mean"}


def test_attackers_hold_the_only_copy_of_a_label_unless_the_honest_workers_share_the_data():
    fields = SORTED | {"attack": "mimic", "steps": 25, "lr": 0.3}
    default, honest = run(**fields)[1], run(**fields, split_among="honest")[1]
    assert default.accuracy < 0.8 < honest.accuracy
    assert "only Byzantine workers hold the labels [8, 9]" in default.notes[0]
    assert not honest.notes


def test_attackers_without_a_share_draw_from_all_data():
    setup = Setup(Experiment(**SMALL | SORTED | {"attack": "label_flip"}, split_among="honest"))
    held = [setup.learner(node).labels for node in setup.nodes.workers]
    labels = torch.from_numpy(setup.dataset.train_labels)
    close(torch.cat([part.sort().values for part in held[:8]]), labels.sort().values)
    close(held[8:], [9 - labels] * 2)


def test_without_an_attack_every_worker_has_a_share():
    default, outcome, _ = run(**SORTED, attack="none")
    close(run(**SORTED, attack="none", split_among="honest")[0], default)
    assert not outcome.notes


@pytest.mark.parametrize("field", ["rule", "attack"])
@pytest.mark.parametrize(
    ("function", "message"),
    [
        ("missing", "has no attribute 'missing'"),
        ("needs_more", "may take .*f, .*'tau'"),
        ("scalar", r"must return a tensor \[650\], got \[\]"),
        ("values_and_indices", "must return a tensor .* got median"),
        ("raises", "raised InvalidArgument"),
        ("noisy(scale=2)", "module:function"),
    ],
)
def test_a_users_mistake_is_an_error_and_no_result(field, function, message):
    with pytest.raises(ValueError, match=message):
        run(**{field: f"lab_functions:{function}"})


@pytest.mark.parametrize(
    "fields",
    [{"system": "sketched"}, {"system": "ring", "engine": "processes"}, {"attack": "optimal_ipm"}],
)
def test_a_users_rule_is_refused_where_the_core_would_call_it(fields):
    with pytest.raises(ValueError, match="a rule of byzccl"):
        run(rule="lab_functions:trimmed_mean", **fields)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["mda", "median"])
@pytest.mark.parametrize("system", ONE_UPDATE[:3], ids=lambda fields: fields["system"])
def test_the_history_leaves_out_a_bias_that_passes_the_rule(system, rule):
    fields = system | {"rule": rule, "attack": "alie(z=0.8)", "momentum": 0.0, "steps": 60}
    _, plain, setup = run(**fields)
    _, filtered, _ = run(**fields, history=True)
    for node in setup.nodes.byzantine_workers:
        half = setup.system.decisions_on(node) / 2
        assert plain.excluded.get(node, 0) < half < filtered.excluded[node]


def test_a_server_with_the_history_continues_without_crashed_workers():
    models, outcome, _ = run(history=True, attack="crash(step=0)")
    close(models[-1], run(rule="mean", attack="crash(step=0)")[0][-1])
    assert outcome.excluded == {6: 4, 7: 4}


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"system": "gossip"}, "got gossip"),
        ({"system": "sharded"}, "leave out exact"),
        ({"quorum": 5}, "leave out quorum"),
        ({"rule": "mean"}, "a rule with an f"),
        ({"rule": "centered_clipping(f=2,tau=1)"}, "previous result"),
        ({"rule": "lab_functions:trimmed_mean"}, "a rule of byzccl"),
    ],
)
def test_the_history_is_refused_where_it_cannot_work(fields, message):
    with pytest.raises(ValueError, match=message):
        run(history=True, **fields)
