# SPDX-License-Identifier: MIT
"""Evaluation after a run: node 0 collects the other nodes' models and statistics.

Models are sent step by step over the run's own transport, so evaluation works wherever the run did.
Nodes that have crashed or are silent by then are left out.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed import Store

from byzccl.errors import QuorumError
from byzccl.lab.engines.member import Member
from byzccl.lab.observer import Observer
from byzccl.lab.outcome import Outcome, Progress
from byzccl.lab.systems.byzantine import AttackFailed
from byzccl.lab.systems.requests import Collect, Heard, Kind


def answer(member: Member, store: Store) -> None:
    """On every node but 0: stores its statistics and sends models until node 0 releases it."""
    content = {**member.account.to_json(), "attack_error": member.attack_error}
    store.set(_key(member.number), json.dumps(content))
    if member.number in member.setup.observed:
        for step in range(member.e.steps + 1):
            if not _is_asked(member, step):
                return
            member.node.publish(int(Kind.SNAPSHOT), step, member.snapshots.at(step), (0,))
    _is_asked(member, member.e.steps + 1)


def _is_asked(member: Member, step: int) -> bool:
    try:
        member.node.collect(int(Kind.ASKED), step, 1, 3 * member.e.timeout, sources=(0,))
    except QuorumError:
        return False  # node 0 is gone, or no longer waits for this node
    return True


def evaluate(member: Member, store: Store, progress: Progress) -> Outcome:
    """On node 0: collects and returns the outcome of the run. Raises AttackFailed."""
    e, setup = member.e, member.setup
    outcome = member.account
    outcome.notes, outcome.seconds = setup.notes(), member.snapshots.seconds()
    observer = Observer(e, setup.task, setup.dataset, outcome)
    others = tuple(node for node in setup.observed if node != 0)
    for step in range(member.snapshots.last() + 1):
        models = {0: member.snapshots.at(step)}
        if others:
            member.node.publish(int(Kind.ASKED), step, setup.start, others)
            models |= _models(member, step, others)
            others = tuple(node for node in others if node in models)
        accuracy = observer.see(step, models, member.snapshots.time_of(step))
        if accuracy is not None:
            progress(step, accuracy)
    _add_accounts(member, store, outcome)
    member.node.publish(int(Kind.ASKED), e.steps + 1, setup.start, setup.nodes.all[1:])
    member.node.flush(e.timeout)
    return outcome


def _models(member: Member, step: int, others: tuple[int, ...]) -> dict[int, torch.Tensor]:
    """The models of the nodes that answer before the timeout."""
    found = member.hear(Collect(Kind.SNAPSHOT, step, others, len(others), 1, patience=1))
    return dict(zip(found.nodes, found.rows, strict=True)) if isinstance(found, Heard) else {}


def _key(node: int) -> str:
    return f"lab/account/{node}"


def _add_accounts(member: Member, store: Store, outcome: Outcome) -> None:
    """Adds each other node's statistics to the outcome, or a note if they are too late."""
    deadline = time.monotonic() + member.e.timeout
    for node in member.setup.nodes.all[1:]:
        seconds = 0.1 if node in member.node.gone() else deadline - time.monotonic()
        left = timedelta(seconds=max(1e-3, seconds))
        try:
            store.wait([_key(node)], left)
            content = json.loads(store.get(_key(node)))
            account = Outcome.of(content)
        except (dist.DistError, ValueError):
            outcome.notes.append(f"node {node} was gone or silent at the end of the run")
            continue
        if error := content.get("attack_error"):
            raise AttackFailed(error)
        for merged, heard in zip(outcome.heard, account.heard, strict=False):
            merged.update(heard)
        outcome.exclude(Counter(account.excluded).elements())
        outcome.bytes_sent += account.bytes_sent
        outcome.messages += account.messages
        if member.setup.nodes.is_honest(node):
            outcome.failed = outcome.failed or account.failed
