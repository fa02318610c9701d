# SPDX-License-Identifier: MIT
"""Measures every rule under every adversary, and draws docs/images/resilience.svg."""

from __future__ import annotations

from pathlib import Path

from byzccl.lab.resilience import matrix, picture
from byzccl.lab.resilience.command import PICTURED

DOCS = Path(__file__).parents[1]


def main() -> None:
    picture.draw(matrix.cells(matrix.rules(), [PICTURED]), DOCS / "images" / "resilience.svg")


if __name__ == "__main__":
    main()
