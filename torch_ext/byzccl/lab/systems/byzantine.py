# SPDX-License-Identifier: MIT
"""Byzantine nodes: in each step they see the honest vectors and compute an attack from them.

Real attackers know less: this is the strongest form of each attack. A Byzantine node waits for only
q honest vectors; otherwise it would be last and miss every quorum.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch

from byzccl import attack as adversaries
from byzccl.lab import adversary
from byzccl.lab.graph import Graph
from byzccl.lab.named import is_function
from byzccl.lab.systems.filters import is_gather
from byzccl.lab.systems.mixing import is_of_gossip
from byzccl.lab.systems.nodes import Nodes
from byzccl.lab.systems.requests import (
    Collect,
    Excluded,
    Heard,
    Kind,
    Overtaken,
    Part,
    Publish,
    QuorumLost,
    Record,
    Role,
    advance,
    follow,
)
from byzccl.lab.systems.user_function import ATTACK_KEYWORDS, UserFunction


class AttackFailed(ValueError):
    """An attack cannot be computed. The run has no result, because it would be unattacked."""


class Liar:
    """Crafts one Byzantine node's vectors of one kind and sends them to the nodes `to`."""

    def __init__(self, nodes: Nodes, node: int, kind: Kind, to: tuple[int, ...], q: int) -> None:
        e = nodes.experiment
        worker = node in nodes.workers
        self.peers = nodes.workers if worker else nodes.servers
        self.honest = nodes.honest_workers if worker else nodes.honest_servers
        self.node, self.kind, self.to, self.q = node, kind, to, q
        self.f = len(self.peers) - len(self.honest)
        text = nodes.attack_of(node)
        # The receivers' rule, which some attacks test their vectors against. byzccl does not
        # have the rules that are specific to gossip, nor a user's.
        rule = e.rule_text if worker else f"median(f={e.declared_f_servers})"
        self.rule = None if is_of_gossip(rule) or is_function(rule) else rule
        # An attack on messages alters an honest vector on its way to some of the receivers.
        self.alters = adversary.on_messages(text)
        self.text, self.seed = text, e.seed
        self.function = UserFunction(text, ATTACK_KEYWORDS) if is_function(text) else None
        self.attack = adversaries.Adversary("none" if self.alters or self.function else text)
        self.needs_own = self.function is not None and "own" in self.function.accepted

    def crafted(self, step: int, own: torch.Tensor | None = None) -> Part:
        """The vector that the attack sends in place of `own`. Raises Overtaken and AttackFailed."""
        heard: Heard = yield Collect(self.kind.seen, step, self.honest, self.q, 1)
        known: dict[str, Any] = {
            "n": len(self.peers), "f": self.f, "rank": self.peers.index(self.node), "step": step,
            "rule": self.rule,
        }  # fmt: skip
        try:
            if self.function is not None:
                seeds = (self.seed, step, self.node, self.kind)
                return self.function(heard.rows, seeds, own=own, **known)
            return self.attack.craft(heard.rows, **known)
        except ValueError as error:
            if len(heard.nodes) < self.q:  # The others have left this step, so only it is lost.
                raise Overtaken(step + 1) from None
            raise AttackFailed(f"attack {self.text} on {self.q} honest vectors: {error}") from error

    def lie(self, step: int) -> Part:
        """Crafts the step's vector and sends it. Raises Overtaken."""
        vector = yield from self.crafted(step)
        if self.alters:
            # A single receiver gets the altered vector, or there would be no attack.
            spared = self.to[::2] if self.text.startswith("equivocate") and self.to[1:] else ()
            deceived = tuple(node for node in self.to if node not in spared)
            yield Publish(self.kind, step, vector, spared)
            yield Publish(self.kind, step, -adversary.scale_of(self.text) * vector, deceived)
        else:
            yield Publish(self.kind, step, vector, self.to)


class LiarAmongNeighbours(Liar):
    """An attacker in gossip. `dissensus` sends each neighbour a vector that undoes its mixing."""

    def __init__(self, nodes: Nodes, node: int, kind: Kind, found: Graph) -> None:
        e, to = nodes.experiment, found.neighbours[node]
        self.found, self.weights = found, found.weights()
        self.each = e.attack.startswith("dissensus") and not is_function(e.attack)
        q = len(nodes.honest_workers)
        # It hurries only if a neighbour can go on without it. dissensus needs every vector.
        if e.quorum and not self.each and any(len(found.neighbours[k]) > e.quorum for k in to):
            near = max(sum(j not in nodes.honest_workers for j in found.neighbours[k]) for k in to)
            q = _honest_in(1 + e.quorum, near, nodes.honest_workers)
        super().__init__(nodes, node, kind, to, q)

    def lie(self, step: int) -> Part:
        if not self.each:
            yield from super().lie(step)
            return
        heard: Heard = yield Collect(self.kind.seen, step, self.honest, self.q, 1)
        for receiver in self.to:
            if receiver in heard.nodes:
                yield Publish(self.kind, step, self.crafted_for(receiver, heard, step), (receiver,))

    def crafted_for(self, receiver: int, heard: Heard, step: int) -> torch.Tensor:
        liars = [node for node in self.found.neighbours[receiver] if node not in self.honest]
        weights = self.weights[receiver, [*heard.nodes, *liars]]
        h, f = len(heard.nodes), len(liars)
        return self.attack.craft(
            heard.rows, n=h + f, f=f, rank=h + liars.index(self.node), step=step,
            receiver=heard.nodes.index(receiver), weights=weights.tolist(),
        )  # fmt: skip


def with_lies(honest: Role, *liars: Liar) -> Role:
    """Does the work of an honest node, but sends what the liars make of each of its vectors.

    The node's copies for the adversaries are dropped, and so are its statistics.
    """
    by_kind = {liar.kind: liar for liar in liars}
    answer: Any = None
    while True:
        try:
            request = advance(honest, answer)
        except StopIteration:
            return
        answer = None
        if isinstance(request, Publish) and request.kind.is_of_system:
            with suppress(Overtaken):  # The role catches up when it next waits for the others.
                vector = yield from by_kind[request.kind].crafted(request.step, request.vector)
                yield replace(request, vector=vector)
        elif not isinstance(request, (Publish, Excluded, Record)):
            try:
                answer = yield request
            except (Overtaken, QuorumLost) as error:
                answer = error


def lying_worker(nodes: Nodes, node: int, honest: Role) -> Role:
    """In each step, observes the honest gradients of a quorum and sends a crafted one."""
    e = nodes.experiment
    q = _honest_in(e.quorum or e.workers, e.byzantine, nodes.honest_workers)
    liar = Liar(nodes, node, Kind.GRADIENT, nodes.servers, q)
    return with_lies(honest, liar) if liar.needs_own else follow(e.steps, liar.lie)


def lying_server(nodes: Nodes, node: int, honest: Role) -> Role:
    """Sends crafted models to the workers, and to the other servers in contraction steps."""
    e = nodes.experiment
    q = _honest_in(e.server_quorum or e.servers, e.byzantine_servers, nodes.honest_servers)
    others = tuple(server for server in nodes.servers if server != node)
    scatter = Liar(nodes, node, Kind.MODEL, nodes.workers, q)
    gather = Liar(nodes, node, Kind.CONTRACTION, others, q)
    if scatter.needs_own:
        return with_lies(honest, scatter, gather)

    def take(step: int) -> Part:
        yield from scatter.lie(step)
        if is_gather(e, step + 1):
            yield from gather.lie(step)

    return follow(e.steps, take)


def _honest_in(quorum: int, byzantine: int, honest: tuple[int, ...]) -> int:
    """The number of honest vectors in a quorum that has all Byzantine ones."""
    return max(1, min(len(honest), quorum - byzantine))
