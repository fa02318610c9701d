# SPDX-License-Identifier: MIT
"""How the groups of a job find each other in its store. A group is known by its first rank."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence

from byzccl import _C

_MOST_ENTRIES = 2**30


def _ranges_of(ranks: Sequence[int]) -> list[tuple[int, int, int]]:
    """Describes ascending ranks by arguments of range(). Most groups need only one."""
    ranges: list[range] = []
    for rank in ranks:
        if ranges and (len(last := ranges[-1]) == 1 or rank - last[-1] == last.step):
            ranges[-1] = range(last.start, rank + 1, rank - last[-1])
        else:
            ranges.append(range(rank, rank + 1))
    return [(each.start, each.stop, each.step) for each in ranges]


class GroupPosts:
    """A group enters itself in a directory and posts its ranks once. The methods raise Error."""

    def __init__(self, store: _C.TimedStore, ranks: Sequence[int], size: int) -> None:
        """`ranks` are this group's in ascending order, among the `size` of the job."""
        self._store, self._own, self._size = store, ranks, size
        self._posts = _C.StoreGather(store, "post", ranks[0], size)
        self._ranks = _C.StoreGather(store, "ranks", ranks[0], size)
        self._known: dict[int, frozenset[int]] = {}
        self._posted = ""
        self._stale: set[str] = set()

    def ignore_present(self) -> None:
        """The store may outlive a run, so a post counts only once it has changed."""
        self._stale = set(self.read(self._listed()).values())

    def post(self, text: str) -> None:
        if not self._posted:
            if self._ranks.missing(self._own[:1]):  # Otherwise an earlier run has made the entry.
                self._directory(self._store.increment("entries") - 1).post(str(self._own[0]))
            self._ranks.post(json.dumps(_ranges_of(self._own)))
        if text != self._posted:
            self._posts.post(text)
            self._posted = text

    def read(self, groups: Collection[int]) -> dict[int, str]:
        """Returns the posts of those `groups` that have one."""
        texts = zip(groups, self._posts.read(list(groups)), strict=True)
        return {group: text for group, text in texts if text and text not in self._stale}

    def search(self) -> dict[int, str]:
        """Returns the posts of all other groups."""
        posts, covered = self.read(self._listed()), set[int]()
        for group, ranks in self.ranks_of(posts).items():
            if group in covered:  # An earlier run has divided the ranks differently.
                del posts[group]
            else:
                covered |= ranks
        return posts

    def ranks_of(self, groups: Collection[int]) -> dict[int, frozenset[int]]:
        """Returns the ranks of groups that have posted."""
        unknown = [group for group in groups if group not in self._known]
        for group, text in zip(unknown, self._ranks.read(unknown), strict=True):
            ranges = json.loads(text or "[]")
            self._known[group] = frozenset([group]).union(*(range(*each) for each in ranges))
        return {group: self._known[group] for group in groups}

    def _directory(self, entry: int = 0) -> _C.StoreGather:
        return _C.StoreGather(self._store, "entry", entry, _MOST_ENTRIES)

    def _listed(self) -> list[int]:
        entries = self._directory().read(range(int(self._store.get("entries") or 0)))
        groups = {int(text) for text in entries if text}.difference(self._own)
        return sorted(group for group in groups if group < self._size)
