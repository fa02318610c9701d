# SPDX-License-Identifier: MIT
"""Draws docs/images/algorithms.svg: what four ranks receive under `ring` and `sharded`."""

from collections.abc import Iterator
from itertools import combinations, product
from pathlib import Path

COLOURS = ("#0072B2", "#E69F00", "#009E73", "#CC79A7")
CORNERS = ((-110, 105), (110, 105), (110, 255), (-110, 255))
CAPTIONS = {
    "ring": (
        "Every gradient travels around the ring.",
        "Each rank applies the rule to all of them.",
        "A rank sends (n-1) d elements.",
    ),
    "sharded": (
        "Rank k receives shard k of every gradient.",
        "All add up their distances, and share the results.",
        "A rank sends 2 d (n-1)/n elements.",
    ),
}


def box(x: int, y: int, width: int, height: int, fill: str, stroke: str = "none") -> str:
    size = f'width="{width}" height="{height}"'
    return f'<rect x="{x}" y="{y}" {size} rx="3" fill="{fill}" stroke="{stroke}"/>'


def panel(name: str) -> Iterator[str]:
    is_ring = name == "ring"
    yield f'<text y="32" font-size="18" font-weight="bold">{name}</text>'
    for a, b in [(k, (k + 1) % 4) for k in range(4)] if is_ring else combinations(range(4), 2):
        (x, y), (u, v) = CORNERS[a], CORNERS[b]
        dx, dy = (u - x) * 66 // 220, (v - y) * 52 // 150
        tips = 'marker-end="url(#tip)"' + ("" if is_ring else ' marker-start="url(#tip)"')
        yield f'<path d="M{x + dx} {y + dy}L{u - dx} {v - dy}" stroke="#555" {tips}/>'
    for rank, (x, y) in enumerate(CORNERS):
        yield box(x - 60, y - 46, 120, 92, "white", COLOURS[rank])
        yield f'<text x="{x}" y="{y - 27}">rank {rank}</text>'
        for row, shard in product(range(4), repeat=2):
            fill = COLOURS[row] if is_ring or shard == rank else "#E8E8E8"
            yield box(x - 49 + 25 * shard, y - 18 + 14 * row, 23, 12, fill)
    for k, line in enumerate(CAPTIONS[name]):
        yield f'<text y="{330 + 20 * k}">{line}</text>'


if __name__ == "__main__":
    lines = [
        '<svg xmlns="http://www.w3.org/2000/svg" width="840" height="420" viewBox="0 0 840 420" '
        'font-family="sans-serif" font-size="14" text-anchor="middle" stroke-width="1.5">',
        '<marker id="tip" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="6" markerHeight="6" '
        'orient="auto-start-reverse"><path d="M0 0L8 4L0 8z" fill="#555"/></marker>',
        box(0, 0, 840, 420, "white"),
        '<text x="420" y="404" fill="#555">A row is one rank\'s gradient, and a column is a shard. '
        "A rank applies the rule to its coloured cells.</text>",
    ]
    for x, name in ((210, "ring"), (630, "sharded")):
        lines += [f'<g transform="translate({x})">', *panel(name), "</g>"]
    path = Path(__file__).parents[1] / "images" / "algorithms.svg"
    path.write_text("\n".join([*lines, "</svg>\n"]))
