# SPDX-License-Identifier: MIT
"""The short form of the results, for docs/results/performance.md."""

from __future__ import annotations

import sketched_tables
from results import Figure, Results, rule_name, values
from tables import number, table

_LONG = 10_000_000
"""Vectors of this length do not fit in the cache."""


def text(results: Results) -> str:
    """Returns one section for each benchmark that was run."""
    sections = [
        (results.steps, _collectives),
        (results.kernels, _kernels),
        (results.peers, _peers),
        (results.selection, _selection),
    ]
    others = [section(results) for measured, section in sections if measured]
    return "\n\n".join(sketched_tables.sections(results) + others)


def _span(numbers: list[float], digits: int) -> str:
    return f"{min(numbers):.{digits}f} to {max(numbers):.{digits}f}"


def _collectives(results: Results) -> str:
    reduces, steps = results.figures("all_reduce"), results.figures("ddp")
    groups = [
        ("all-reduce", reduces, "times_gloo"),
        ("DDP step, idle CPU", [f for f in steps if f["accelerator"]], "times_ddp"),
        ("DDP step, busy CPU", [f for f in steps if not f["accelerator"]], "times_ddp"),
    ]
    settings = sorted({(f["n"], f["megabytes"]) for f in reduces + steps})
    rows = []
    for name, figures, ratio in groups:
        found = {(f["case"], f["n"], f["megabytes"]): f for f in figures}
        for case in values(figures, "case"):
            of_case = [found.get((case, *setting), {}) for setting in settings]
            if case in ("gloo sum", "ddp"):
                cells = [f"{number(1e3 * f['seconds'])} ms" if f else "-" for f in of_case]
                rows.append([f"**{name}**: plain", *cells])
            elif any("times_floor" in f for f in of_case):  # a rule, not a part of a step
                rows.append([f"`{case}`", *(f"{f[ratio]:.2f}" if f else "-" for f in of_case)])
    facts = results.steps["machine"]
    extra = [100 * (f["bytes_sent"] / f["bytes_floor"] - 1) for f in reduces if "bytes_sent" in f]
    return "\n\n".join(
        [
            "### Collectives",
            f"Times are multiples of plain Gloo or DDP ({facts['processor']}, {facts['cores']}"
            f" cores, torch {facts['torch']}). With an idle CPU, the model's layers sleep to"
            " simulate an accelerator; with a busy CPU, they compute.",
            table(["", *(f"n = {n}, {megabytes:g} MB" for n, megabytes in settings)], rows),
        ]
        + ([f"A rank sends {_span(extra, 1)} % more than 2 d (n-1)/n elements."] if extra else [])
    )


def _kernels(results: Results) -> str:
    facts = results.kernels["machine"]
    steps = {"distances": "distances", "weighted_sum": "weighted sum", "columns": "coordinate-wise"}
    counts = values(results.figures("distances"), "n")
    d = min(values(results.figures("distances"), "d"), key=lambda d: abs(d - _LONG))
    rows = []
    for step, name in steps.items():
        figures = [f for f in results.figures(step) if f["d"] == d]
        for dtype in values(figures, "dtype"):
            shares = [
                [100 * f["share"] for f in figures if (f["dtype"], f["n"]) == (dtype, n)]
                for n in counts
            ]
            cells = [_span(s, 0) if len(s) > 1 else f"{s[0]:.0f}" for s in shares]
            rows.append([f"{name}, {dtype}", *cells])
    return "\n\n".join(
        [
            "### Kernels",
            f"The table gives the speed in percent of the roofline bound, for d = {d:,}"
            f" ({facts['processor']}, {facts['threads']} threads, {facts['instructions']},"
            f" {facts['compiler']}).",
            table(["", *(f"n = {n}" for n in counts)], rows),
        ]
    )


def _peers(results: Results) -> str:
    """Compares with the fastest peer. Both times in a row come from the same paired measurement."""
    whole = [f for f in results.figures("peer") if not f["part"]]
    fastest: list[Figure] = [
        min((f for f in whole if f["rule"] == rule), key=lambda f: f["seconds"])
        for rule in values(whole, "rule")
    ]
    parts = [f for f in results.figures("peer") if f["part"]]
    rows = [
        [
            f"`{f['rule']}`",
            number(1e3 * f["byzccl_seconds"]),
            f["peer"] + (f" `{f['name']}`, {f['part']} only" if f["part"] else ""),
            number(1e3 * f["seconds"]),
            number(f["ratio"]),
        ]
        for f in sorted(fastest, key=lambda f: f["ratio"]) + parts
    ]
    versions = ", ".join(f"{name} {version}" for name, version in results.peers["versions"].items())
    return "\n\n".join(
        [
            "### Other libraries",
            f"Each rule aggregates {whole[0]['n']} float32 vectors of {whole[0]['d']:,} elements in"
            f" one process ({versions}).",
            table(["rule", "byzccl, ms", "fastest other", "its time, ms", "ratio"], rows),
        ]
    )


def _selection(results: Results) -> str:
    """Summarizes selection times, without smea, whose f and cost fall as n grows."""
    figures = [f for f in results.selection["figures"] if "rule" in f]
    figures = [f for f in figures if rule_name(f["rule"]) != "smea"]
    slowest = [
        f"{number(1e3 * max(f['seconds'] for f in figures if f['n'] == n))} ms at n = {n}"
        for n in values(figures, "n")[-3:]
    ]
    return (
        f"On one thread, selection from the distances takes at most {', '.join(slowest)}, for"
        " every rule except `smea`."
    )
