# SPDX-License-Identifier: MIT
"""Draws one picture for each rule and pre-aggregation step into docs/images/rules.

    python docs/pictures/rules.py

Eleven ranks send a point each; the last two are Byzantine. Where the mean, the rule and the steps
end up is what the library itself answers.
"""

from __future__ import annotations

import math
from pathlib import Path

import torch

import byzccl

FOLDER = Path(__file__).parents[1] / "images" / "rules"

HONEST = [
    (1.4, 1.9), (2.0, 1.2), (2.3, 2.2), (1.8, 2.8), (2.7, 1.6), (3.0, 2.4), (2.5, 3.1), (1.2, 2.5),
    (3.3, 1.5),
]  # fmt: skip
BYZANTINE = [(6.9, 3.6), (7.3, 3.2)]
POINTS = torch.tensor(HONEST + BYZANTINE)
F = len(BYZANTINE)

WIDTH, HEIGHT, SCALE = 420, 236, 50
LEFT, BOTTOM = 28, 204  # where the origin lies
BLUE, RED, GREEN, GREY, LIGHT = "#2f6db5", "#c8452f", "#1a7f4b", "#6b7280", "#e5e7eb"
FONT = 'font-family="sans-serif" font-size="11"'

# Each rule's parameters besides f. The previous output of centered_clipping is drawn, too.
ARGUMENTS = {
    "centered_clipping": f"tau=1.5,f={F},iterations=3",
    "guarded_mean": f"f={F},threshold=4",
    "clipped_mean": f"f={F},threshold=4",
    "mean": "",
    "clip": "tau=3",
    "bucketing": "s=2",
}
PREVIOUS = torch.tensor([0.6, 0.6])


def at(point: torch.Tensor | tuple[float, float]) -> tuple[float, float]:
    """The place of a point in the picture."""
    x, y = (float(value) for value in point)
    return round(LEFT + SCALE * x, 1), round(BOTTOM - SCALE * y, 1)


def text_of(name: str) -> str:
    arguments = ARGUMENTS.get(name, f"f={F}")
    return f"{name}({arguments})" if arguments else name


def disc(place: tuple[float, float], colour: str, radius: float, filled: bool = True) -> str:
    fill = f'fill="{colour}" fill-opacity="0.85"' if filled else 'fill="white"'
    return f'<circle cx="{place[0]}" cy="{place[1]}" r="{radius:.1f}" {fill} stroke="{colour}"/>'


def cross(place: tuple[float, float], colour: str = GREY) -> str:
    x, y = place
    path = f"M{x - 5} {y - 5}l10 10m0 -10l-10 10"
    return f'<path d="{path}" stroke="{colour}" stroke-width="2.5" fill="none"/>'


def diamond(place: tuple[float, float]) -> str:
    x, y = place
    path = f"M{x} {y - 8}l8 8l-8 8l-8 -8z"
    return f'<path d="{path}" fill="{GREEN}" stroke="white" stroke-width="1.5"/>'


def line(a: tuple[float, float], b: tuple[float, float], colour: str, dashed: bool = False) -> str:
    dashes = ' stroke-dasharray="4 3"' if dashed else ""
    return f'<path d="M{a[0]} {a[1]}L{b[0]} {b[1]}" stroke="{colour}"{dashes}/>'


def colour_of(rank: int) -> str:
    return BLUE if rank < len(HONEST) else RED


def framed(marks: list[str], title: str, legend: list[tuple[str, str]]) -> str:
    """The picture: axes through the origin, the marks, and what they mean."""
    axes = [
        line((LEFT, BOTTOM), (WIDTH - 8, BOTTOM), LIGHT),
        line((LEFT, BOTTOM), (LEFT, 14), LIGHT),
    ]
    words, x = [], LEFT - 8
    for mark, word in legend:
        words.append(f'<g transform="translate({x} 222)">{mark}</g>')
        words.append(f'<text x="{x + 12}" y="226" fill="{GREY}">{word}</text>')
        x += 26 + 6 * len(word)
    return "\n".join(
        [
            '<svg xmlns="http://www.w3.org/2000/svg"',
            f'width="{WIDTH}" height="{HEIGHT}" viewBox="0 0 {WIDTH} {HEIGHT}" {FONT}>',
            f"<title>{title}</title>",
            f'<rect width="{WIDTH}" height="{HEIGHT}" rx="6" fill="white"/>',
            *axes,
            *marks,
            *words,
            "</svg>\n",
        ]
    )


HERE = (0.0, 0.0)
SENT = [(disc(HERE, BLUE, 5), "honest"), (disc(HERE, RED, 5), "Byzantine")]
MEAN = (cross(HERE), "plain mean")


def rule_picture(name: str) -> str:
    """Weights as the areas of discs; a rule by columns has none, and gets the values it sees."""
    text = text_of(name)
    extra = {"own": 0} if name == "monna" else {}
    if name == "centered_clipping":
        extra["previous"] = PREVIOUS
    report = byzccl.explain(POINTS, text, **extra)
    result, mean = byzccl.aggregate(POINTS, text, **extra), POINTS.mean(0)
    marks, legend = [], [*SENT]
    if len(report.weights):
        for rank, weight in enumerate(report.weights.tolist()):
            radius = min(9.0, 5 * math.sqrt(weight * (len(POINTS) - F))) if weight > 1e-4 else 4.0
            marks.append(disc(at(POINTS[rank]), colour_of(rank), radius, filled=weight > 1e-4))
        if report.weights.min() <= 1e-4:
            legend.append((disc(HERE, GREY, 4, filled=False), "weight 0"))
    else:
        for rank, (x, y) in enumerate(at(point) for point in POINTS):
            marks.append(line((x, BOTTOM - 5), (x, BOTTOM + 5), colour_of(rank)))
            marks.append(line((LEFT - 5, y), (LEFT + 5, y), colour_of(rank)))
            marks.append(disc((x, y), colour_of(rank), 5))
        x, y = at(result)
        marks += [line((x, BOTTOM), (x, y), GREEN, True), line((LEFT, y), (x, y), GREEN, True)]
    if name == "centered_clipping":
        marks.append(line(at(PREVIOUS), at(result), GREEN, True))
        marks.append(disc(at(PREVIOUS), GREEN, 4, filled=False))
        legend.append((disc(HERE, GREEN, 4, filled=False), "previous output"))
    marks.append(cross(at(mean)))
    marks.append(diamond(at(result)))
    if name != "mean":
        legend.append(MEAN)
    legend.append((f'<g transform="scale(0.7)">{diamond(HERE)}</g>', "result"))
    return framed(marks, f"{text} over eleven ranks, two of them Byzantine", legend)


def step_picture(name: str) -> str:
    """From each vector to the row that it becomes; the rows of bucketing belong to no rank."""
    text = text_of(name)
    rows = byzccl.pre_aggregate(POINTS, text)
    marks = []
    if len(rows) == len(POINTS):
        marks += [
            line(at(a), at(b), colour_of(rank), True)
            for rank, (a, b) in enumerate(zip(POINTS, rows, strict=True))
        ]
    marks += [disc(at(point), colour_of(r), 4, filled=False) for r, point in enumerate(POINTS)]
    for rank, row in enumerate(rows):
        marks.append(disc(at(row), colour_of(rank) if len(rows) == len(POINTS) else GREEN, 5))
    marks += [cross(at(POINTS.mean(0))), cross(at(rows.mean(0)), GREEN)]
    after = GREEN if len(rows) != len(POINTS) else BLUE
    legend = [
        (disc(HERE, GREY, 4, filled=False), "sent"),
        (disc(HERE, after, 5), f"after {name}"),
        MEAN,
        (cross(HERE, GREEN), f"mean after {name}"),
    ]
    return framed(marks, f"{text} over eleven ranks, two of them Byzantine", legend)


def main() -> None:
    FOLDER.mkdir(parents=True, exist_ok=True)
    for rule in byzccl.rules():
        (FOLDER / f"{rule.name}.svg").write_text(rule_picture(rule.name))
    for step in byzccl.steps():
        (FOLDER / f"{step.name}.svg").write_text(step_picture(step.name))


if __name__ == "__main__":
    main()
