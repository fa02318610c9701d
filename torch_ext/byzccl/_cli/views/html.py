# SPDX-License-Identifier: MIT
"""Tables and pictures, and the self-contained HTML page that shows them without a network."""

from __future__ import annotations

import base64
import io
from collections.abc import Sequence
from dataclasses import dataclass
from html import escape
from typing import TYPE_CHECKING

from byzccl._base.user_input import printable

if TYPE_CHECKING:
    from matplotlib.figure import Figure

STYLE = """
body { font: 16px/1.5 system-ui, sans-serif; max-width: 76rem; margin: 2rem auto; padding: 0 1rem;
       color: #1a1a1a; }
h1 { font-size: 1.6rem; } h2 { font-size: 1.2rem; margin-top: 2rem; }
table { border-collapse: collapse; font-variant-numeric: tabular-nums; }
th, td { padding: 0.3rem 0.8rem; border-bottom: 1px solid #ddd; text-align: right; }
th:first-child, td:first-child { text-align: left; }
td.bad { color: #b3002d; font-weight: bold; }
img { max-width: 100%; } .note { color: #555; font-size: 0.9rem; }
figure { margin: 1.2rem 2rem 1.2rem 0; display: inline-block; vertical-align: top; }
figcaption { font-weight: 600; }
.wide { overflow-x: auto; } td { white-space: nowrap; }
th button { all: unset; cursor: pointer; font-weight: inherit; }
th button:focus-visible { outline: 2px solid #0072B2; }
th[aria-sort=ascending] button::after { content: " \\25B2"; }
th[aria-sort=descending] button::after { content: " \\25BC"; }
caption { text-align: left; font-weight: 600; padding: 0.3rem 0; }
td.prose, table:has(.prose) th:last-child { white-space: normal; text-align: left; }
.notice { border-left: 5px solid #0072B2; background: #f0f6fa; padding: 0.6rem 1rem; margin: 1rem 0;
          overflow-wrap: anywhere; }
.notice.bad { border-color: #b3002d; background: #fdf1f3; } .notice p { margin: 0.2rem 0; }
nav a { margin-right: 1rem; }
"""

# Numbers sort before text. A cell such as "91.2 ± 0.4" sorts by its first number.
SCRIPT = """
for (const table of document.querySelectorAll("table.sortable")) {
  const heads = [...table.tHead.rows[0].cells];
  heads.forEach((head, column) => head.querySelector("button").addEventListener("click", () => {
    const up = head.getAttribute("aria-sort") !== "ascending";
    const key = (row) => {
      const text = row.cells[column].textContent.trim();
      const number = parseFloat(text);
      return [isNaN(number) ? Infinity : number, text];
    };
    const order = (a, b) => {
      const [x, s] = key(a), [y, t] = key(b);
      return (x === y ? s.localeCompare(t) : x < y ? -1 : 1) * (up ? 1 : -1);
    };
    heads.forEach((other) => other.removeAttribute("aria-sort"));
    head.setAttribute("aria-sort", up ? "ascending" : "descending");
    table.tBodies[0].append(...[...table.tBodies[0].rows].sort(order));
  }));
}
"""


@dataclass(frozen=True)
class Cell:
    text: str
    bad: bool = False
    is_prose: bool = False


@dataclass(frozen=True)
class Notice:
    """A finding that precedes everything else."""

    title: str
    lines: Sequence[str]
    bad: bool = False


@dataclass(frozen=True)
class Table:
    title: str
    head: list[str]
    rows: list[list[Cell]]
    note: str = ""


@dataclass(frozen=True)
class Picture:
    """An image that is embedded in the page."""

    title: str
    alt: str  # alt text
    png: str  # base64


def picture(figure: Figure, title: str, alt: str) -> Picture:
    buffer = io.BytesIO()
    figure.savefig(buffer, dpi=110, format="png")
    return Picture(title, alt, base64.b64encode(buffer.getvalue()).decode())


def literal(text: str) -> str:
    """Escapes text so that matplotlib does not read dollar signs as a formula."""
    return printable(text).replace("$", r"\$")


def cell_html(cell: Cell) -> str:
    kind = ' class="bad"' if cell.bad else ' class="prose"' if cell.is_prose else ""
    return f"<td{kind}>{escape(cell.text)}</td>"


@dataclass(frozen=True)
class Section:
    title: str
    parts: Sequence[Picture | Table]
    note: str = ""


def table_html(table: Table) -> str:
    """Renders a table whose column headers are sort buttons."""
    head = "".join(f'<th scope="col"><button>{escape(text)}</button></th>' for text in table.head)
    rows = "\n".join(
        "<tr>" + "".join(cell_html(cell) for cell in row) + "</tr>" for row in table.rows
    )
    note = f'<p class="note">{escape(table.note)}</p>' if table.note else ""
    return (
        f'<div class="wide"><table class="sortable"><caption>{escape(table.title)}</caption>'
        f"<thead><tr>{head}</tr></thead>\n<tbody>{rows}</tbody></table></div>\n{note}\n"
    )


def picture_html(picture: Picture) -> str:
    return (
        f"<figure><figcaption>{escape(picture.title)}</figcaption>"
        f'<img alt="{escape(picture.alt)}" src="data:image/png;base64,{picture.png}"></figure>\n'
    )


def notice_html(notice: Notice) -> str:
    lines = "".join(f"<p>{escape(line)}</p>" for line in notice.lines)
    kind = "notice bad" if notice.bad else "notice"
    return f'<div class="{kind}"><strong>{escape(notice.title)}</strong>{lines}</div>\n'


def html(
    title: str,
    sentences: Sequence[str],
    sections: Sequence[Section],
    notices: Sequence[Notice] = (),
) -> str:
    """The whole page; a section without parts is left out."""
    shown = [section for section in sections if section.parts]
    links = "".join(
        f'<a href="#s{k}">{escape(section.title)}</a>' for k, section in enumerate(shown)
    )
    body = ""
    for k, section in enumerate(shown):
        body += f'<h2 id="s{k}">{escape(section.title)}</h2>\n'
        body += f'<p class="note">{escape(section.note)}</p>\n' if section.note else ""
        for part in section.parts:
            body += picture_html(part) if isinstance(part, Picture) else table_html(part)
    points = "".join(f"<li>{escape(sentence)}</li>" for sentence in sentences)
    return f"""<!doctype html>
<html lang="en"><head><meta charset="utf-8"><title>{escape(title)}</title>
<meta name="viewport" content="width=device-width, initial-scale=1">
<link rel="icon" href="data:,">
<style>{STYLE}</style></head><body>
<h1>{escape(title)}</h1>
{"".join(map(notice_html, notices))}<ul>{points}</ul>
<nav>{links}</nav>
{body}<script>{SCRIPT}</script>
</body></html>
"""
