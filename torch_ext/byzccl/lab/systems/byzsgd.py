# SPDX-License-Identifier: MIT
"""ByzSGD: replicated servers and workers, some of each Byzantine.

    server   model of step t                    -> every worker
    worker   gradient at the median of models   -> every server
    server   the optimizer's step along rule(the first q gradients)
    server   every T steps: model -> every server; the median of the first q models

El-Mhamdi, Guerraoui, Guirguis, Hoang, Rouault, "Genuinely Distributed Byzantine Machine Learning",
PODC 2020. The exchange of models and their median (the contraction) keep the honest servers
together; without them the servers drift apart.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import torch

from byzccl._rules.local import aggregate
from byzccl.lab.systems.aggregator import Aggregator, check_rule
from byzccl.lab.systems.byzantine import lying_server, lying_worker
from byzccl.lab.systems.filters import Filters, is_gather
from byzccl.lab.systems.momentum import Momentum
from byzccl.lab.systems.nodes import Nodes, System
from byzccl.lab.systems.optimizer import Optimizer
from byzccl.lab.systems.parameter_server import check_quorum, update, work
from byzccl.lab.systems.requests import (
    Collect,
    Gradient,
    Heard,
    Kind,
    Overtaken,
    Part,
    QuorumLost,
    Record,
    Role,
    each_step,
)


class ByzSgd(System):
    """Needs n_ps >= 3 f_ps + 2 servers and n_w >= 3 f_w + 1 workers."""

    has_servers = True

    def check(self) -> None:
        e = self.e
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
        if e.filters and (e.optimizer != "sgd" or e.optimizer_momentum or e.weight_decay):
            raise ValueError(
                "filters predict the steps of plain SGD: leave out optimizer, optimizer_momentum "
                "and weight_decay"
            )
        check_rule(e.rule_text, e.quorum or e.workers)

    def node(self, number: int, start: torch.Tensor) -> Role:
        nodes, honest = self.nodes, self.honest_node(number, start)
        lying = lying_server if number in nodes.servers else lying_worker
        return lying(nodes, number, honest) if nodes.lies(number) else honest

    def honest_node(self, number: int, start: torch.Tensor) -> Role:
        nodes = self.nodes
        if number in nodes.servers:
            return serve(nodes, number, start)
        if self.e.filters:
            return work_with_filters(nodes, number, start)
        return work(nodes, number, partial(median_model, nodes, Kind.MODEL))


def serve(nodes: Nodes, number: int, start: torch.Tensor) -> Role:
    """An honest server: scatters its model every step, and gathers models every T steps.

    A server that falls behind skips to the others' step. The next contraction brings its model back
    to theirs.
    """
    e = nodes.experiment
    aggregator, optimizer, model = Aggregator(nodes, nodes.workers), Optimizer(e), start.clone()

    def take(step: int) -> Part:
        nonlocal model
        yield from nodes.tell(number, Kind.MODEL, step, model, readers(nodes, number, step))
        model = yield from update(nodes, aggregator, optimizer, model, step)
        if is_gather(e, step + 1):
            yield from nodes.tell(number, Kind.CONTRACTION, step, model, nodes.servers)
            with suppress(Overtaken):  # This server then catches up at the next contraction.
                model = yield from median_model(nodes, Kind.CONTRACTION, step, own=model)
        yield Record(step + 1, model)

    return each_step(e.steps, take)


def median_model(nodes: Nodes, kind: Kind, step: int, own: torch.Tensor | None = None) -> Part:
    """The coordinate-wise median of the first server models to arrive, including `own`."""
    e = nodes.experiment
    q = e.server_quorum or e.servers
    least = max(1, min(q, e.servers - e.declared_f_servers))
    heard: Heard = yield Collect(kind, step, nodes.servers, q, least, own=own)
    return aggregate(heard.rows, f"median(f={e.declared_f_servers})")


def work_with_filters(nodes: Nodes, number: int, start: torch.Tensor) -> Role:
    """A worker that reads one server per step, and the next server if the model fails a filter.

    After a gather it takes the median of all models, as the servers do. If it rejects every server
    assigned to it, it continues from its own speculative model.
    """
    e = nodes.experiment
    momentum, filters = Momentum(e.momentum), Filters(e, start)
    for step in range(e.steps):
        if is_gather(e, step):
            model = yield from median_model(nodes, Kind.MODEL, step)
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
