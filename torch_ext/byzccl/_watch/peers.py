# SPDX-License-Identifier: MIT
"""Decides whether something happens to one rank far more often than to its peers.

A fault stays with its rank, whereas rare samples and batches without a loss visit all ranks.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import NamedTuple

_CHANCE = 1e-6
"""How improbable a rank's count must be if all ranks are alike. It is shared among the ranks."""

_ODDS = 3
"""In a long window, even a slight difference between the ranks' data would be that improbable."""

_FEW_RANKS = 8
"""Up to so many ranks, a burst seldom makes a suspect, and a fault is identified without delay."""
_MOST_CONTINUED = 0.5
"""Peers whose bursts go on more often than this must not excuse a fault for long."""


class Events(NamedTuple):
    """The recent steps in which one kind of event happened to a rank."""

    bits: int = 0
    """One bit for each step, with the newest in the lowest place."""
    steps: int = 0

    def after(self, happened: bool, window: int) -> Events:
        if self.steps < window:
            return Events(self.bits << 1 | happened, self.steps + 1)
        if not (happened or self.bits):
            return self
        return Events((self.bits << 1 | happened) & ((1 << window) - 1), window)

    def after_none(self, steps: int, window: int) -> Events:
        """Adds that many steps without an event."""
        bits = self.bits and (self.bits << min(steps, window)) & ((1 << window) - 1)
        return Events(bits, min(self.steps + steps, window))

    @property
    def streak(self) -> int:
        """The number of consecutive events up to the newest step."""
        return (self.bits ^ (self.bits + 1)).bit_length() - 1

    def within(self, window: int) -> tuple[int, int]:
        """Returns the numbers of events and of steps among the newest `window` steps."""
        return (self.bits & ((1 << window) - 1)).bit_count(), min(self.steps, window)

    def bursts(self, window: int) -> int:
        """Returns the number of runs of consecutive events among the newest `window` steps."""
        bits = self.bits & ((1 << window) - 1)
        return (bits & ~(bits >> 1)).bit_count()


class Peers:
    """Compares the ranks' events of one kind in one step."""

    def __init__(
        self,
        events: Sequence[Events],
        trusted: Collection[int],
        k: int,
        f: int,
        windows: Sequence[int],
    ) -> None:
        """Only `trusted` ranks serve as peers. `windows` are numbers of steps, ascending."""
        self._events, self._windows = events, windows
        # Ranks that fail together must not excuse each other.
        self._peers = {rank for rank in trusted if events[rank].streak < k}
        counts = ([events[rank].within(window) for rank in self._peers] for window in windows)
        self._totals = [(sum(c for c, _ in each), sum(s for _, s in each)) for each in counts]
        self._bursts = sum(events[rank].bursts(windows[-1]) for rank in self._peers)
        # Nor must up to f ranks that fail now and then. Leaving out peers with fewer than k events
        # would make a suspect of the first healthy rank that draws k rare samples.
        repeated = (rank for rank in sorted(self._peers) if events[rank].bits.bit_count() >= k)
        self._repeated = sorted(repeated, key=lambda rank: -events[rank].bits.bit_count())
        self._fewest_peers = len(events) - f

    def is_alone(self, rank: int) -> bool:
        """Returns whether the rank has peers, and none of them has had an event."""
        count, steps = self._of_peers(rank)[-1]
        return count == 0 and steps > 0

    def is_first(self, rank: int) -> bool:
        """Returns whether neither the rank nor a peer has had an event before the newest step."""
        return all(self._events[each].bits <= 1 for each in (rank, *self._peers))

    def is_far_ahead(self, rank: int) -> bool:
        """Returns whether chance cannot explain how many more events the rank has had."""
        own = self._events[rank]
        *recent, whole = self._of_peers(rank)
        # The rate of all ranks may have risen lately, as that of zeros does when a policy improves.
        baselines = [whole, *(each for each in recent if each[0] > 1)]
        limit = _CHANCE / len(self._events)
        return any(
            all(_chance(*own.within(window), *baseline) < limit for baseline in baselines)
            and self._chance_of_bursts(rank, window) < limit
            for window in (own.streak, *self._windows)
        )

    def _chance_of_bursts(self, rank: int, window: int) -> float:
        """Returns the probability of the rank's events if they go on as often as its peers' do.

        A long document makes outliers in consecutive steps, which are no independent evidence.
        """
        own, (peer_count, peer_steps) = self._events[rank], self._of_peers(rank)[-1]
        left_out = (self._events[each] for each in self._left_out(rank))
        peer_bursts = self._bursts - sum(each.bursts(self._windows[-1]) for each in left_out)
        (count, steps), bursts = own.within(window), own.bursts(window)
        if count == bursts or len(self._events) <= _FEW_RANKS:
            return 0.0
        # Laplace's rule of succession allows for how few bursts the peers may have had.
        continued = peer_count - peer_bursts
        goes_on = min(_MOST_CONTINUED, (continued + 1) / (peer_count + 2))
        lengths = _log_binomial(count - 1, bursts - 1) + (count - bursts) * math.log(goes_on)
        starts = _chance(bursts, steps - count + bursts, peer_bursts, peer_steps - continued)
        return starts * math.exp(min(0.0, lengths))

    def _left_out(self, rank: int) -> list[int]:
        left_out = [rank] if rank in self._peers else []
        spare = max(0, len(self._peers) - len(left_out) - self._fewest_peers)
        return left_out + [each for each in self._repeated if each != rank][:spare]

    def _of_peers(self, rank: int) -> list[tuple[int, int]]:
        totals = self._totals
        for each in self._left_out(rank):
            pairs = zip(totals, map(self._events[each].within, self._windows), strict=True)
            totals = [(total[0] - part[0], total[1] - part[1]) for total, part in pairs]
        return totals


def _chance(count: int, steps: int, peer_count: int, peer_steps: int) -> float:
    """Returns the hypergeometric probability of this split of events; 1 if it is nearly even."""
    if count * (peer_steps - peer_count) <= _ODDS * peer_count * (steps - count):
        return 1.0
    ways = _log_binomial(steps, count) + _log_binomial(peer_steps, peer_count)
    return math.exp(ways - _log_binomial(steps + peer_steps, count + peer_count))


def _log_binomial(n: int, k: int) -> float:
    return math.lgamma(n + 1) - math.lgamma(k + 1) - math.lgamma(n - k + 1)
