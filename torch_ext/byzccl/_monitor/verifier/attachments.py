# SPDX-License-Identifier: MIT
"""The texts that a rank attaches to a check, and how one rank merges those of all."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any

from byzccl._monitor.monitor import DETAILS, Inspection, Monitor
from byzccl._monitor.verifier.unseen import BACKWARD, Unseen, as_runs


def texts_of(topics: Mapping[str, Any]) -> tuple[str, str]:
    """Returns the attachment and its details. Healthy replicas differ only in its first line."""
    rest, details = dict(topics), {}
    moment = rest.pop("moment", None)
    for name, report in _with_details(topics).items():
        details[name] = report[DETAILS]
        rest["reports"] = rest["reports"] | {name: report | {DETAILS: None}}
    return f"{json.dumps(moment)}\n{json.dumps(rest)}", json.dumps(details)


def _with_details(topics: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    reports = topics["reports"] if isinstance(topics.get("reports"), dict) else {}
    return {name: x for name, x in reports.items() if isinstance(x, dict) and DETAILS in x}


class _RemoteDetails:
    """Stands for the details of one report on the merging rank."""

    def __init__(self, read: Callable[[int], Any], rank: int, name: str) -> None:
        self._read, self._rank, self._name = read, rank, name

    def __getitem__(self, key: str) -> Any:
        details = self._read(self._rank)
        return None if details is None else details[self._name][key]


def _parse(texts: Mapping[int, str], fetch: Callable[[int], bytes | None]) -> dict[int, Any]:
    """Ranks with equal topics share one object, which has the details of the first of them."""

    @cache
    def read(rank: int) -> Any:
        return None if (text := fetch(rank)) is None else json.loads(text)

    topics, known = {}, dict[str, Any]()
    for rank, text in texts.items():
        if (rest := text.partition("\n")[2]) not in known:
            known[rest] = json.loads(rest or "{}")
            for name, report in _with_details(known[rest]).items():
                report[DETAILS] = _RemoteDetails(read, rank, name)
        topics[rank] = known[rest]
    return topics


def merge_reports(
    monitor: Monitor,
    inspections: Sequence[Inspection],
    texts: Mapping[int, str],
    fetch: Callable[[int], bytes | None],
) -> dict[str, Any] | str:
    """Merges attachments that have only the reports of these inspections."""
    return monitor.merge({k: x["reports"] for k, x in _parse(texts, fetch).items()}, inspections)


def merge_attachments(
    monitor: Monitor, texts: Mapping[int, str], fetch: Callable[[int], bytes | None]
) -> dict[str, Any]:
    """Returns what all learn about each topic. The ranks in `texts` ascend."""
    topics, merged = _parse(texts, fetch), dict[str, Any]()
    if any("reports" in each for each in topics.values()):
        merged["reports"] = monitor.merge({k: each.get("reports") for k, each in topics.items()})
        merged["extra"] = any(each.get("extra") for each in topics.values())
    merged["frozen"] = as_runs(rank for rank, each in topics.items() if each.get("frozen"))
    moments = (json.loads(text.partition("\n")[0]) for text in texts.values() if text)
    if moment := next(filter(None, moments), None):
        merged["moment"] = moment
    if unseen := {rank: each["unseen"] for rank, each in topics.items() if "unseen" in each}:
        # A rank that only generates samples has no backward pass. Some other rank must show one.
        if any(BACKWARD not in keys for k, (keys, _) in unseen.items() if not topics[k]["frozen"]):
            inferring = [rank for rank in unseen if topics[rank].get("infers")]
            merged["infers"] = as_runs(inferring)
            for rank in inferring:
                keys, summary = unseen[rank]
                unseen[rank] = [key for key in keys if key != BACKWARD], summary
        merged["unseen"] = Unseen.merge(unseen)
    return merged
