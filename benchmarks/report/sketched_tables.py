# SPDX-License-Identifier: MIT
"""The tables of the benchmarks hosts, one_host, step_memory and sketch_size."""

from __future__ import annotations

from typing import Any

from results import Figure, Results, values
from tables import number, table


def sections(results: Results) -> list[str]:
    """Returns one section for each of these benchmarks that was run."""
    benchmarks = [
        (results.hosts, _hosts),
        (results.one_host, _one_host),
        (results.step_memory, _memory),
        (results.sketch_size, _sketch_size),
    ]
    return ["\n\n".join(section(measured)) for measured, section in benchmarks if measured]


def _source(measured: dict[str, Any]) -> str:
    facts = measured["machine"]
    name = measured["figures"][0]["step"]
    folder = "accuracy" if name == "sketch_size" else "costs"
    return (
        f"`python -m benchmarks.{folder}.{name} --json FILE`;"
        f" {facts['processor']}, {facts['cores']} cores, torch {facts['torch']}"
    )


def _time(figure: Figure) -> str:
    if figure["case"] == "plain DDP":
        return f"{number(1e3 * figure['seconds'])} ms"
    lower, upper = figure["times_ddp_quartiles"]
    return f"{figure['times_ddp']:.2f} ({lower:.2f} to {upper:.2f})"


def _hosts(measured: dict[str, Any]) -> list[str]:
    figures = measured["figures"]
    rows = [
        [
            f"{f['hosts']} hosts of {f['n'] // f['hosts']} ranks: {f['case']}",
            _time(f),
            f"{f['link_bytes'] / 1e6:.1f} MB"
            if f["case"] == "plain DDP"
            else f"{f['bytes_times_ddp']:.3f}",
        ]
        for f in figures
    ]
    return [
        "### A DDP step over several hosts",
        f"The hosts are network namespaces of one machine, with links of {figures[0]['megabits']}"
        f" Mbit/s, and the gradient has {figures[0]['megabytes']:g} MB. Figures are multiples of"
        " plain DDP's in the same run, with the quartiles in brackets. The benchmark needs root and"
        f" iproute2 ({_source(measured)}).",
        table(["", "time", "bytes on the busiest link"], rows),
    ]


def _one_host(measured: dict[str, Any]) -> list[str]:
    figures = measured["figures"]
    found = {(f["case"], f["accelerator"], f["megabytes"]): _time(f) for f in figures}
    settings = sorted({setting[1:] for setting in found})
    head = [f"{'idle' if idle else 'busy'} CPU, {megabytes:g} MB" for idle, megabytes in settings]
    rows = [
        [case, *(found[(case, *setting)] for setting in settings)]
        for case in values(figures, "case")
    ]
    return [
        "### A DDP step on one host",
        f"The times of {figures[0]['n']} ranks are multiples of plain DDP's, with the quartiles in"
        " brackets. With a busy CPU the model's layers compute, and with an idle CPU they sleep"
        f" ({_source(measured)}).",
        table(["", *head], rows),
    ]


def _memory(measured: dict[str, Any]) -> list[str]:
    plain, *robust = measured["figures"]
    gradient = plain["gradient_bytes"]
    rows = [
        [f["case"], f"{f['extra_bytes'] / 1e6:.1f}", f"{100 * f['extra_bytes'] / gradient:.1f}"]
        for f in robust
    ]
    return [
        "### Memory",
        f"The table gives the peak resident memory of a rank above that of plain DDP, for"
        f" {plain['n']} ranks and a gradient of {gradient / 1e6:.0f} MB. It excludes code and the"
        f" first steps ({_source(measured)}).",
        table(["", "extra MB", "% of the gradient"], rows),
    ]


def _sketch_size(measured: dict[str, Any]) -> list[str]:
    figures = measured["figures"]
    first = figures[0]
    rows = [
        [
            f"{f['size']:,}",
            *(f"{100 * f[error]:.1f}" for error in ("mean", "percentile_99", "worst")),
            f"{100 * f['link_bytes'] / f['ring_bytes']:.2f}",
        ]
        for f in figures
    ]
    return [
        "### Sketch size",
        f"Each row covers {first['distances']:,} squared distances between the gradients of"
        f" {first['n']} ranks, from a transformer of {first['d']:,} parameters that trains on"
        " Python's library sources. The last column is computed for two hosts and buckets of 8 MB"
        f" ({_source(measured)}).",
        table(
            ["values", "mean error, %", "99th percentile", "worst", "extra bytes on a link, %"],
            rows,
        ),
    ]
