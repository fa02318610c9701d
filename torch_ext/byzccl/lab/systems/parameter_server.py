# SPDX-License-Identifier: MIT
"""One trusted server: it sends its model, the workers answer with gradients, a rule combines them.

server   model of step t      -> every worker
worker   gradient of step t   -> server
server   the optimizer's step along rule(the first q gradients)
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from byzccl.lab.systems.aggregator import Aggregator, check_rule
from byzccl.lab.systems.byzantine import lying_worker
from byzccl.lab.systems.momentum import Momentum
from byzccl.lab.systems.nodes import Nodes, System
from byzccl.lab.systems.optimizer import Optimizer
from byzccl.lab.systems.requests import Collect, Excluded, Heard, Kind, Part, Record, Role, follow


class ParameterServer(System):
    """The server is node 0; it trusts no worker, and the workers trust it."""

    has_servers = True

    def check(self) -> None:
        e = self.e
        if e.servers != 1 or e.byzantine_servers:
            raise ValueError(
                f"parameter_server has one server, which is trusted; got servers = {e.servers}, "
                f"byzantine_servers = {e.byzantine_servers}. byzsgd replicates it"
            )
        check_quorum("quorum", e.quorum, 1, e.workers)
        check_rule(e.rule_text, e.quorum or e.workers)

    def node(self, number: int, start: torch.Tensor) -> Role:
        if number == 0:
            return self.serve(start.clone())
        honest = work(self.nodes, number, self.read_model)
        return lying_worker(self.nodes, number, honest) if self.nodes.lies(number) else honest

    def serve(self, model: torch.Tensor) -> Role:
        aggregator, optimizer = Aggregator(self.nodes, self.nodes.workers), Optimizer(self.e)
        for step in range(self.e.steps):
            yield from self.nodes.tell(0, Kind.MODEL, step, model, self.nodes.workers)
            model = yield from update(self.nodes, aggregator, optimizer, model, step)
            yield Record(step + 1, model)

    def read_model(self, step: int) -> Part:
        heard: Heard = yield Collect(Kind.MODEL, step, self.nodes.servers, 1, 1)
        return heard.rows[0]


def update(
    nodes: Nodes, aggregator: Aggregator, optimizer: Optimizer, model: torch.Tensor, step: int
) -> Part:
    """A server's model after a step along the aggregate of the first gradients."""
    e = nodes.experiment
    q = e.quorum or e.workers
    least = max(1, min(q, e.workers - e.declared_f))  # Silent nodes count towards f.
    heard: Heard = yield Collect(Kind.GRADIENT, step, nodes.workers, q, least)
    gradient, left_out = aggregator.combine(heard, step, model)
    yield Excluded(left_out)
    return model if gradient is None else optimizer.step(model, gradient, step)


def work(nodes: Nodes, number: int, read_model: Callable[[int], Part]) -> Role:
    """An honest worker: it answers the model of each step with a gradient, to every server."""
    momentum = Momentum(nodes.experiment.momentum)

    def take(step: int) -> Part:
        model = yield from read_model(step)
        sent = yield from nodes.gradient(momentum, model, step)
        yield from nodes.tell(number, Kind.GRADIENT, step, sent, nodes.servers)

    return follow(nodes.experiment.steps, take)


def check_quorum(name: str, q: int | None, least: int, most: int) -> None:
    """Raises ValueError unless least <= q <= most."""
    if q is not None and not least <= q <= most:
        raise ValueError(f"{name} must lie in {least} .. {most}, got {q}")
