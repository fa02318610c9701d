# SPDX-License-Identifier: MIT
"""The colours and markers of the lab's plots."""

from __future__ import annotations

COLOURS = ("#0072B2", "#E69F00", "#009E73", "#CC79A7", "#56B4E9", "#D55E00", "#8C6D1F", "#7F7F7F")
"""A colour-blind-safe palette, after Okabe and Ito. The plain mean is drawn in black."""
MARKERS = "os^Dv<>P"
