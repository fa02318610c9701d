# SPDX-License-Identifier: MIT
"""Colours, markers and CSS shared by the demo and the report."""

from __future__ import annotations

from html import escape

from byzccl.lab.tables import Cell

COLOURS = ("#0072B2", "#E69F00", "#009E73", "#CC79A7", "#56B4E9", "#D55E00", "#8C6D1F", "#7F7F7F")
"""A colour-blind-safe palette, after Okabe and Ito. The plain mean is drawn in black."""
MARKERS = "os^Dv<>P"
PAGE = """
body { font: 16px/1.5 system-ui, sans-serif; max-width: 62rem; margin: 2rem auto; padding: 0 1rem;
       color: #1a1a1a; }
h1 { font-size: 1.6rem; } h2 { font-size: 1.2rem; margin-top: 2rem; }
table { border-collapse: collapse; font-variant-numeric: tabular-nums; }
th, td { padding: 0.3rem 0.8rem; border-bottom: 1px solid #ddd; text-align: right; }
th:first-child, td:first-child { text-align: left; }
td.bad { color: #b3002d; font-weight: bold; }
img { max-width: 100%; } .note { color: #555; font-size: 0.9rem; }
"""
"""The style sheet of every page."""


def cell_html(cell: Cell) -> str:
    kind = ' class="bad"' if cell.bad else ""
    return f"<td{kind}>{escape(cell.text)}</td>"
