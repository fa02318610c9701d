# SPDX-License-Identifier: MIT
"""How a gossip node combines its neighbours' models with its own."""

from __future__ import annotations

import math

import torch

from byzccl.errors import InvalidArgument
from byzccl.lab.experiment import Experiment
from byzccl.lab.graph import Graph
from byzccl.lab.named import form
from byzccl.lab.systems.aggregator import Aggregator, check_rule
from byzccl.lab.systems.nodes import Nodes
from byzccl.lab.systems.requests import Heard

PLAIN = "metropolis"
CLIP = "self_clip"


class Mixer:
    """Combines one node's vector with those of its neighbours.

    It uses plain Metropolis weights, self-centred clipping, or a byzccl rule. `monna` is given the
    index of the node's own vector.
    """

    def __init__(self, nodes: Nodes, graph: Graph, node: int) -> None:
        e = nodes.experiment
        self.e, self.node = e, node
        self.weights = graph.weights()[node]
        self.aggregator = None if is_of_gossip(e.rule) else Aggregator(nodes)
        self.tau = tau_of(e.rule)

    def mix(
        self, heard: Heard, step: int, model: torch.Tensor
    ) -> tuple[torch.Tensor, tuple[int, ...]]:
        """The new vector, and the nodes given no weight. `heard` includes this node's vector."""
        place = heard.nodes.index(self.node)
        own = heard.rows[place]
        if self.aggregator is not None:
            result, left_out = self.aggregator.combine(heard, step, model, place)
            return (own if result is None else result), left_out
        weights = [float(self.weights[node]) for node in heard.nodes]
        differences = heard.rows - own
        if self.e.rule.startswith(CLIP):
            differences = self._clipped(differences, weights, place)
        # The weight of a missing neighbour stays with this node, as if its difference were zero.
        mixed = own.clone()
        for weight, difference in zip(weights, differences, strict=True):
            mixed += weight * difference
        return mixed, ()

    def _clipped(self, differences: torch.Tensor, weights: list[float], place: int) -> torch.Tensor:
        """Clips each difference to norm tau. A non-finite difference becomes zero.

        If tau is not given, it is computed as in He, Karimireddy, Jaggi, "Byzantine-Robust
        Decentralized Learning via ClippedGossip", 2022: tau^2 is the sum of w d^2 over all
        neighbours except the f farthest, divided by the weight of those f.
        """
        norms = differences.double().norm(dim=1)
        tau = self.tau
        if tau is None:
            others = [k for k in range(len(norms)) if k != place]
            others.sort(key=lambda k: (math.inf if norms[k].isnan() else float(norms[k]), k))
            near = others[: max(0, len(others) - self.e.declared_f)]
            far = sum(weights[k] for k in others[len(near) :])
            total = sum(weights[k] * float(norms[k]) ** 2 for k in near)
            tau = math.sqrt(total / far) if far > 0 else math.inf
        scale = torch.where(norms > tau, tau / norms, torch.ones_like(norms))
        shortened = differences * scale.to(differences.dtype)[:, None]
        return torch.where(norms.isfinite()[:, None], shortened, torch.zeros_like(differences))


def is_of_gossip(rule: str) -> bool:
    """Whether the rule is specific to gossip, rather than one of byzccl's rules."""
    return rule in (PLAIN, CLIP) or rule.startswith(CLIP + "(")


def tau_of(rule: str) -> float | None:
    """The tau of self_clip(tau=...), or None if it is not given. Raises ValueError."""
    if not rule.startswith(CLIP + "("):
        return None
    tau = form(rule, "rule of gossip", {CLIP: ("tau",)})[1]["tau"]
    if tau < 0:
        raise ValueError(f"rule self_clip needs tau >= 0, got tau = {tau:g}")
    return tau


def check_mixing(e: Experiment, graph: Graph) -> None:
    """Raises ValueError, naming the node, if a node has too few neighbours for the rule."""
    if is_of_gossip(e.rule):
        tau_of(e.rule)
        return
    for node, others in enumerate(graph.neighbours):
        rows = 1 + min(len(others), e.quorum or len(others))
        try:
            check_rule(e.rule_text, rows)
        except InvalidArgument as error:
            raise ValueError(
                f"node {node} of {graph.text} hears {len(others)} neighbours and itself: {error}"
            ) from None
