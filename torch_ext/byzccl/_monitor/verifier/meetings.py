# SPDX-License-Identifier: MIT
"""Inspects the model on all ranks at once, outside of the periodic checks. The ranks wait."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from byzccl import _C
from byzccl._base.interrupts import is_interrupt
from byzccl._base.ranks import listed
from byzccl._collectives.store_meeting import wait_until
from byzccl._monitor.monitor import Inspection, Monitor
from byzccl._monitor.verifier.attachments import merge_reports, texts_of
from byzccl.errors import Error

_READING_SECONDS = 10.0
"""The time in which the ranks of a meeting read its result. In a large job they poll rarely."""


class Meetings:
    """All ranks that arrive get the same result, also if it is that some have not arrived."""

    def __init__(self, lost: Callable[[], Collection[int]]) -> None:
        self._lost = lost
        self.pause: Callable[[bool], None] = lambda is_paused: None
        """Suspends the verification of operators, if there is any."""
        self._last: _C.StoreGather | None = None

    @contextmanager
    def unverified(self) -> Iterator[None]:
        self.pause(True)
        try:
            yield
        finally:
            self.pause(False)

    def inspect(
        self,
        monitor: Monitor,
        topic: str,
        step: int,
        inspections: Sequence[Inspection],
        seconds: float,
    ) -> dict[str, Any] | str:
        """Returns the result of Monitor.merge(). No earlier meeting may have had the `topic`."""
        own, details = texts_of({"reports": monitor.report(step, inspections)})
        texts: Mapping[int, str] = {}

        def merge_hashes(posts: Mapping[int, str]) -> Any:
            nonlocal texts
            texts, wanted = posts, list[int]()
            merged = merge_reports(monitor, inspections, texts, wanted.append)
            return None if wanted else merged

        def merge_details(posts: Mapping[int, str]) -> Any:
            return merge_reports(monitor, inspections, texts, lambda rank: posts[rank].encode())

        try:
            merged = self.gather(monitor, f"{topic}/hashes", own, merge_hashes, seconds)
            if merged is None:
                merged = self.gather(monitor, f"{topic}/details", details, merge_details, seconds)
        except Error as error:
            if is_interrupt(error):
                raise
            return str(error)
        self._leave(monitor, topic)
        return merged if isinstance(merged, str) else dict(merged)

    def _present(self, monitor: Monitor) -> list[int]:
        lost = set(self._lost())
        return [rank for rank in range(len(monitor.ranks.machines)) if rank not in lost]

    def _leave(self, monitor: Monitor, topic: str) -> None:
        """The lowest rank leaves last, because the store may end with its process."""
        store, key = monitor.store, f"meeting/{topic}/left"
        lowest, *others = self._present(monitor)
        if store is None or not others:
            return
        with suppress(Error):
            if monitor.ranks.own == lowest:
                wait_until(lambda: int(store.get(key) or 0) >= len(others), _READING_SECONDS)
                store.remove([key])
            else:
                store.increment(key)

    def gather(
        self,
        monitor: Monitor,
        topic: str,
        own: str,
        merge: Callable[[Mapping[int, str]], Any],
        seconds: float,
    ) -> Any:
        """Returns the lowest rank's `merge` of the texts of all. Raises Error after `seconds`."""
        ranks = self._present(monitor)
        if len(ranks) == 1 or monitor.store is None:
            return json.loads(json.dumps(merge({monitor.ranks.own: own})))
        place = ranks.index(monitor.ranks.own)
        posts = _C.StoreGather(monitor.store, f"meeting/{topic}", place, len(ranks))

        def is_decided() -> bool:
            if place == 0 and posts.is_complete():
                texts = dict(zip(ranks, posts.read(range(len(ranks))), strict=True))
                if all(texts.values()):  # A rank that has given up removes its post.
                    merged = merge({rank: text or "" for rank, text in texts.items()})
                    posts.publish(json.dumps({"merged": merged}))
                    self._forget_last(posts)
            return posts.result() is not None

        posts.post(own, confirm=False)
        has_result = wait_until(is_decided, seconds, len(ranks) if place else 1)
        late = [] if has_result else posts.missing(range(len(ranks)))
        result = json.loads(posts.publish(json.dumps({"late": late or [0]})))
        posts.remove([place])
        if "late" in result:
            who = listed([monitor.ranks.job_ranks[ranks[each]] for each in result["late"]])
            raise Error(f"{who} did not join the inspection of the model within {seconds:g} s")
        return result["merged"]

    def _forget_last(self, posts: _C.StoreGather) -> None:
        """All ranks have come to this meeting, so they have read the result of the last one."""
        if self._last is not None:
            self._last.remove_result()
        self._last = posts
