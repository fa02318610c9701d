# SPDX-License-Identifier: MIT
"""One round of RobustStrategy beside Flower's own strategies, on the same replies. It needs flwr.

Both sides run on one thread and take turns. The time is that of aggregate_train, from serialized
replies to a serialized model. The memory is the growth of the peak resident size in a new process.
"""

from __future__ import annotations

import os

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", FLWR_TELEMETRY_ENABLED="0")

import ctypes
import logging
from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import Bulyan, FedAvg, FedMedian, Krum
from flwr.supercore.task_identity import TaskIdentity

from benchmarks.harness import memory
from benchmarks.harness.ranks import launch
from benchmarks.harness.results import Row
from benchmarks.harness.turns import compare, take_turns
from byzccl.integrations.flower import RobustStrategy

CLIENTS, ARRAYS, F = 20, 100, 4


def flower(elements: int, turns: int) -> Iterator[Row]:
    logging.getLogger("flwr").setLevel(logging.ERROR)
    TaskIdentity.run_id = TaskIdentity.node_id = TaskIdentity.task_id = 1
    generator, size = np.random.default_rng(0), elements // ARRAYS

    def model() -> ArrayRecord:
        return ArrayRecord([generator.standard_normal(size, "f4") for _ in range(ARRAYS)])

    theirs = {
        f"krum(f={F})": Krum(num_malicious_nodes=F),
        "median": FedMedian(),
        f"bulyan(f={F})": Bulyan(num_malicious_nodes=F),
    }
    pairs = {rule: {rule: RobustStrategy(rule), type(s).__name__: s} for rule, s in theirs.items()}
    start, grid = model(), SimpleNamespace(get_node_ids=lambda: range(2, 2 + CLIENTS))
    for rule, pair in pairs.items():
        messages = pair[rule].configure_train(1, start, ConfigRecord(), grid)
    metrics = MetricRecord({"num-examples": 1})
    models = [model() for _ in messages]
    replies: list[Message] = []

    def reply() -> None:
        """Makes new records for the same arrays, because Flower's strategies empty them."""
        records = [RecordDict({"arrays": ArrayRecord(dict(m)), "metrics": metrics}) for m in models]
        replies[:] = [Message(r, reply_to=m) for r, m in zip(records, messages, strict=True)]

    def aggregate(strategy: FedAvg) -> None:
        arrays, _ = strategy.aggregate_train(1, replies)
        assert arrays is not None, f"{strategy} has no result for these clients"

    def extra_bytes(strategy: FedAvg) -> int:
        reply()
        ctypes.CDLL(None).malloc_trim(0)  # Free memory that is still resident would hide growth.
        memory.reset_peak()
        before = memory.peak_bytes()
        aggregate(strategy)
        return memory.peak_bytes() - before

    # Memory comes first, so that the forks' allocators hold nothing from earlier rounds.
    strategies = {name: strategy for pair in pairs.values() for name, strategy in pair.items()}
    extra = {name: launch(1, partial(extra_bytes, one)) for name, one in strategies.items()}
    for rule, pair in pairs.items():
        variants = {name: partial(aggregate, strategy) for name, strategy in pair.items()}
        for name, row in compare(take_turns(variants, turns, before=reply), rule).items():
            yield row | {"extra_bytes": extra[name]}
