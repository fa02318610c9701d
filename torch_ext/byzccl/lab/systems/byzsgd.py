# SPDX-License-Identifier: MIT
"""ByzSGD: replicated servers and workers, some of each Byzantine.

    server   model of step t                    -> every worker
    worker   gradient at the median of models   -> every server
    server   model - lr * rule(the first q gradients)
    server   every T steps: model -> every server; the median of the first q models

El-Mhamdi, Guerraoui, Guirguis, Hoang, Rouault, "Genuinely Distributed Byzantine Machine Learning",
PODC 2020. The exchange of models and their median (the contraction) keep the honest servers
together; without them the servers drift apart.
"""

from __future__ import annotations

import torch

import byzccl
from byzccl.lab.experiment import Experiment
from byzccl.lab.systems.aggregator import Aggregator, check_rule
from byzccl.lab.systems.byzantine import lying_server, lying_worker
from byzccl.lab.systems.filters import Filters
from byzccl.lab.systems.momentum import Momentum
from byzccl.lab.systems.nodes import Nodes
from byzccl.lab.systems.parameter_server import check_quorum, fewest
from byzccl.lab.systems.requests import (
    Collect,
    Excluded,
    Gradient,
    Heard,
    Kind,
    Overtaken,
    Part,
    QuorumLost,
    Record,
    Role,
)


class ByzSgd:
    """Needs n_ps >= 3 f_ps + 2 servers and n_w >= 3 f_w + 1 workers."""

    name = "byzsgd"

    def check(self, e: Experiment) -> None:
        f_ps, f_w = e.declared_f_servers, e.declared_f
        if e.servers < 3 * f_ps + 2:
            raise ValueError(
                f"byzsgd needs servers >= 3 f_servers + 2, got servers = {e.servers}, "
                f"f_servers = {f_ps}"
            )
        if e.workers < 3 * f_w + 1:
            raise ValueError(
                f"byzsgd needs workers >= 3 f + 1, got workers = {e.workers}, f = {f_w}"
            )
        check_quorum("server_quorum", e.server_quorum, 2 * f_ps + 2, e.servers - f_ps)
        check_quorum("quorum", e.quorum, 2 * f_w + 1, e.workers - f_w)
        if e.filters and (e.quorum or e.server_quorum):
            raise ValueError(
                "filters belong to the synchronous variant: leave out quorum and server_quorum"
            )
        check_rule(e.rule_text, e.quorum or e.workers)

    def nodes(self, e: Experiment) -> Nodes:
        return Nodes(e, servers=e.servers)

    def observed(self, e: Experiment) -> tuple[int, ...]:
        return self.nodes(e).honest_servers

    def notes(self, e: Experiment) -> list[str]:
        return []

    def node(self, e: Experiment, number: int, start: torch.Tensor) -> Role:
        nodes = self.nodes(e)
        if number in nodes.servers and not nodes.lies(number):
            return nodes.with_fault(number, serve(nodes, number, start))
        if number in nodes.servers:
            q = min(len(nodes.honest_servers), (e.server_quorum or e.servers) - e.byzantine_servers)
            return lying_server(nodes, number, max(1, q))
        if nodes.lies(number):
            q = min(len(nodes.honest_workers), (e.quorum or e.workers) - e.byzantine)
            return lying_worker(nodes, number, nodes.servers, max(1, q))
        if e.filters:
            return nodes.with_fault(number, work_with_filters(nodes, number, start))
        return nodes.with_fault(number, work(nodes, number))


def serve(nodes: Nodes, number: int, start: torch.Tensor) -> Role:
    """An honest server: scatters its model every step, and gathers models every T steps.

    A server that falls behind skips to the others' step. The next contraction brings its model back
    to theirs.
    """
    e = nodes.experiment
    aggregator, model = Aggregator(e.rule_text), start.clone()
    q = e.quorum or e.workers
    step = 0
    while step < e.steps:
        yield from nodes.tell(number, Kind.MODEL, step, model, readers(nodes, number, step))
        try:
            heard: Heard = yield Collect(Kind.GRADIENT, step, nodes.workers, q, fewest(e, q))
        except Overtaken as gone:
            step = gone.step
            continue
        gradient, left_out = aggregator.combine(heard, step)
        yield Excluded(left_out)
        if gradient is not None:
            model = model - e.lr_at(step) * gradient
        if e.gather_every and (step + 1) % e.gather_every == 0:
            model = yield from contract(nodes, number, step, model)
        yield Record(step + 1, model)
        step += 1


def contract(nodes: Nodes, number: int, step: int, model: torch.Tensor) -> Part:
    """The coordinate-wise median of the first server models to arrive, including this server's."""
    e = nodes.experiment
    yield from nodes.tell(number, Kind.CONTRACTION, step, model, nodes.servers)
    q = e.server_quorum or e.servers
    try:
        heard: Heard = yield Collect(
            Kind.CONTRACTION, step, nodes.servers, q, fewest_servers(e, q), own=model
        )
    except Overtaken:
        return model  # the others are ahead; this server catches up at the next contraction
    return byzccl.aggregate(heard.rows, median(e))


def work(nodes: Nodes, number: int) -> Role:
    """An honest worker: sends the gradient at the coordinate-wise median of the first models."""
    e = nodes.experiment
    momentum = Momentum(e.momentum)
    q = e.server_quorum or e.servers
    step = 0
    while step < e.steps:
        try:
            heard: Heard = yield Collect(Kind.MODEL, step, nodes.servers, q, fewest_servers(e, q))
        except Overtaken as gone:
            step = gone.step
            continue
        except QuorumLost:
            return  # the servers have ended
        model = byzccl.aggregate(heard.rows, median(e))
        sent = yield from nodes.gradient(momentum, model, step)
        yield from nodes.tell(number, Kind.GRADIENT, step, sent, nodes.servers)
        step += 1


def work_with_filters(nodes: Nodes, number: int, start: torch.Tensor) -> Role:
    """A worker that reads one server per step, and the next server if the model fails a filter.

    After a gather it takes the median of all models, as the servers do. If it rejects every server
    assigned to it, it continues from its own speculative model.
    """
    e = nodes.experiment
    momentum, filters = Momentum(e.momentum), Filters(e, start)
    for step in range(e.steps):
        if is_gather(e, step):
            q = e.servers
            heard: Heard = yield Collect(Kind.MODEL, step, nodes.servers, q, fewest_servers(e, q))
            model = byzccl.aggregate(heard.rows, median(e))
            gradient = yield Gradient(model, step)
        else:
            model, gradient = yield from first_that_passes(nodes, number, step, filters)
        filters.accept(model, gradient, step)
        yield from nodes.tell(number, Kind.GRADIENT, step, momentum.add(gradient), nodes.servers)


def first_that_passes(nodes: Nodes, number: int, step: int, filters: Filters) -> Part:
    for server in servers_of(nodes, number, step):
        try:
            heard: Heard = yield Collect(Kind.MODEL, step, (server,), 1, 1, patience=1)
        except (Overtaken, QuorumLost):
            continue  # an honest server would have answered
        model = heard.rows[0]
        if not filters.is_near(model, step):
            continue
        gradient = yield Gradient(model, step)
        if filters.is_smooth(model, gradient):
            return model, gradient
    model = filters.speculative
    gradient = yield Gradient(model, step)
    return model, gradient


def is_gather(e: Experiment, step: int) -> bool:
    """Whether the models of `step` are those that a contraction has just brought together."""
    return step == 0 or bool(e.gather_every and step % e.gather_every == 0)


def servers_of(nodes: Nodes, worker: int, step: int) -> tuple[int, ...]:
    """The f_ps + 1 servers that a worker reads, in order, so that at least one is honest.

    Each worker has its own starting server, which advances by one each step.
    """
    e = nodes.experiment
    start = (e.seed + 7919 * nodes.worker_number(worker)) % e.servers
    count = e.declared_f_servers + 1
    return tuple((start + step + k) % e.servers for k in range(count))


def readers(nodes: Nodes, server: int, step: int) -> tuple[int, ...]:
    """The workers to whom a server sends its model."""
    e = nodes.experiment
    if not e.filters or is_gather(e, step):
        return nodes.workers
    return tuple(w for w in nodes.workers if server in servers_of(nodes, w, step))


def fewest_servers(e: Experiment, q: int) -> int:
    """The minimum number of models that a step needs."""
    return max(1, min(q, e.servers - e.declared_f_servers))


def median(e: Experiment) -> str:
    return f"median(f={e.declared_f_servers})"
