# SPDX-License-Identifier: MIT
"""Writes what the core and the wrappers of models refuse into docs/reference/options.md."""

import re
from pathlib import Path

from byzccl import _C, options

PAGE = Path(__file__).parents[1] / "reference" / "options.md"
WRAPPERS = {
    options.DdpKeywords: "DDP",
    options.FsdpKeywords: "FSDP2, HSDP",
    options.TrainingKeywords: "DeepSpeed, Megatron-Core",
}


def unsupported_keywords() -> list[tuple[str, list[str]]]:
    """Returns the refused keywords, in one row for those that the same wrappers refuse."""
    refused = {wrapper: options._UNSUPPORTED[kind] for kind, wrapper in WRAPPERS.items()}
    rows: dict[str, list[str]] = {}
    for keyword in sorted(set().union(*refused.values())):
        wrappers = ", ".join(wrapper for wrapper in refused if keyword in refused[wrapper])
        rows.setdefault(wrappers, []).append(f"`{keyword}`")
    return list(rows.items())


def updated_page() -> str:
    excluded: dict[str, list[str]] = {}
    for feature, others in [*_C.excluded_combinations(), *unsupported_keywords()]:
        excluded.setdefault(feature, []).extend(others)
    always = ", ".join(excluded.pop("any options"))
    rows = [f"| {feature} | {'; '.join(others)} |" for feature, others in excluded.items()]
    rows += ["", f"No collective accepts {always}, whatever its options."]
    begin, end = "<!-- begin: combinations -->", "<!-- end: combinations -->"
    table = "\n".join([begin, "", "| with | you cannot use |", "|---|---|", *rows, "", end])
    text, count = re.subn(f"{begin}.*?{end}", lambda _: table, PAGE.read_text(), flags=re.DOTALL)
    assert count == 1
    return text


if __name__ == "__main__":
    PAGE.write_text(updated_page())
