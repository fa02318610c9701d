# SPDX-License-Identifier: MIT
"""A reference for the outliers that pass (docs/rules.md, section 10), without tails."""

import math


def exponent(size):
    return min(255, max(1, math.ceil(math.log2(size)) + 128))


class Witnesses:
    def __init__(self, n, f):
        self.n, self.f, self.peaks, self.leads = n, f, [0] * n, [0] * n
        self.pull, self.steps = 0.0, 0
        self.outliers = {}
        """Those of this step by row: the new peak or 0, and the size that has passed or 0."""
        self.outcomes = set()
        """The cases that have occurred."""

    def passes(self, row, size, R, was_too_far):
        witness = sorted(self.peaks[:row] + self.peaks[row + 1 :])[-self.f - 1]
        if witness > 0 and exponent(size) <= witness + 4:
            outcome = "passes" if self.leads[row] < (1 if was_too_far else 3) else "ahead"
        else:
            outcome = "evidence" if size <= 500**2 * 2 ** (self.pull // 4) * R else "ceiling"
        self.outcomes.add(outcome)
        self.outliers[row] = exponent(size) * (outcome != "ceiling"), size * (outcome == "passes")
        return outcome == "passes"

    def end_step(self, T, N):
        if N > T:
            self.outcomes.add("pull")
            balanced = sum(math.sqrt(size / N) for _, size in self.outliers.values()) / self.n
            self.pull = min(160, max(0, self.pull + 1 - balanced))
        else:
            self.pull = max(0, self.pull - 2)
        for row, (peak, _) in self.outliers.items():
            self.peaks[row] = max(self.peaks[row], peak)
            self.leads[row] = min(6, self.leads[row] + 1)
        if sum(map(bool, self.leads)) > self.f:
            self.leads = [max(0, lead - 1) for lead in self.leads]
        self.outliers, self.steps = {}, (self.steps + 1) % 512
        self.peaks = [max(0, peak - (self.steps == 0)) for peak in self.peaks]
