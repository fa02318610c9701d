# SPDX-License-Identifier: MIT
"""Ring, sharded and sketched all-reduce: every node holds the model, and there is no server.

every node   gradient of step t -> robust all-reduce -> the same update everywhere
"""

from __future__ import annotations

import torch

from byzccl._rules.rule import core_rule
from byzccl.lab import adversary
from byzccl.lab.systems.aggregator import check_rule
from byzccl.lab.systems.byzantine import Liar
from byzccl.lab.systems.momentum import Momentum
from byzccl.lab.systems.nodes import System
from byzccl.lab.systems.optimizer import Optimizer
from byzccl.lab.systems.requests import AllReduce, Kind, Record, Role
from byzccl.options import CommunicatorOptions


class RobustAllReduce(System):
    """`ring` and `sharded` differ only in what is sent; `sketched` estimates the distances."""

    def check(self) -> None:
        e = self.e
        if e.quorum is not None:
            raise ValueError(f"{e.system} waits for all nodes: leave out quorum")
        if e.byzantine and e.attack == "silent":
            raise ValueError(f"attack silent: {e.system} cannot go on without a node")
        if adversary.on_messages(e.attack) and e.engine == "simulated" and e.system != "ring":
            raise ValueError(
                f"{e.attack} acts on the messages of {e.system}: it needs engine = processes"
            )
        check_rule(e.rule_text, e.workers)
        if e.system != "sketched":
            return
        core_rule(e.rule_text).check_ranks(e.workers, CommunicatorOptions("sketched")._core())
        if e.integrity == "audited":
            raise ValueError("sketched has no owners of shards to audit: use integrity = checked")
        if e.exact:
            raise ValueError(
                "the simulated engine makes no sketches, so it cannot give the bits of sketched: "
                "leave out exact, or use engine = processes"
            )

    def notes(self) -> list[str]:
        if self.e.system == "sketched" and self.e.engine == "simulated":
            return ["the simulated engine selects on exact distances; processes use sketches"]
        return []

    def node(self, number: int, start: torch.Tensor) -> Role:
        e, nodes = self.e, self.nodes
        lies = nodes.lies(number) and not adversary.on_messages(e.attack)
        liar = Liar(nodes, number, Kind.GRADIENT, (), len(nodes.honest_workers)) if lies else None
        momentum, optimizer, model = Momentum(e.momentum), Optimizer(e), start.clone()
        previous: torch.Tensor | None = None
        for step in range(e.steps):
            if liar is None:
                sent = yield from nodes.gradient(momentum, model, step)
                if not adversary.on_messages(e.attack):  # Such an attack needs no honest vectors.
                    yield from nodes.tell(number, Kind.GRADIENT, step, sent, ())
            elif liar.needs_own:
                own = yield from nodes.gradient(momentum, model, step)
                sent = yield from liar.crafted(step, own)
            else:
                sent = yield from liar.crafted(step)
            result = yield AllReduce(sent, step, model, previous)
            if result is not None:
                previous = result
                model = optimizer.step(model, result, step)
            yield Record(step + 1, model)
