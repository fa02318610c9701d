# SPDX-License-Identifier: MIT
"""The report's tables."""

from __future__ import annotations

from collections.abc import Sequence

from byzccl._cli.views.html import Cell, Table
from byzccl.lab.choice import Choice
from byzccl.lab.outcome import from_json
from byzccl.lab.report.comparison import LINE
from byzccl.lab.results import (
    ATTACK,
    TASK,
    Mean,
    Result,
    grouped,
    mean_of,
    newest,
    settings_of,
    telling,
)
from byzccl.lab.store import Row, text_of
from byzccl.lab.systems import system_of

SEED = ("seed",)


def names_of(results: list[Result]) -> list[str]:
    """The fields that distinguish the results. System, rule and attack are always included."""
    always = ["system", "rule", "attack"]
    others = telling(settings_of(results), [*always, *TASK, *LINE, *ATTACK])
    return [*always, *(name for name in others if name not in always)]


def cells(result: Result, names: Sequence[str]) -> list[Cell]:
    return [Cell("-" if result.settings[n] is None else str(result.settings[n])) for n in names]


def all_results(results: list[Result]) -> Table:
    """One row per setting, averaged over seeds."""
    names = names_of(results)
    rows = []
    for some in grouped(results, lambda r: r.without(SEED)).values():
        mean = mean_of(some)
        seconds = sum(from_json(r.outcome["seconds"]) for r in some) / len(some)
        sent = sum(r.outcome["bytes_sent"] for r in some) / len(some)
        rows.append([
            *cells(some[0], names), Cell(mean.text + ("*" if mean.ended_early else "")),
            Cell(str(mean.seeds)), Cell(f"{seconds:.2f}"), Cell(f"{sent / 1e6:.2f}"),
        ])  # fmt: skip
    return Table(
        "All results", [*names, "accuracy (%)", "seeds", "seconds", "MB sent"], rows,
        "Accuracy on the test pictures after the last step: mean over seeds ± their standard "
        "deviation. * A run ended early and counts as 0. A click on a head sorts.",
    )  # fmt: skip


def choices(found: list[Choice]) -> Table:
    settings, over = list(found[0].setting), list(found[0].chosen)
    rows = [
        [
            *(Cell(str(one.setting[n])) for n in settings),
            *(Cell(str(one.chosen[n])) for n in over),
            Cell(one.worst_attack),
            Cell(Mean(one.accuracy, one.deviation, len(one.seeds), ended_early=0).text),
            Cell(", ".join(map(str, one.seeds))), Cell(str(len(one.candidates))),
            Cell(str(one.incomplete)),
        ]
        for one in found
    ]  # fmt: skip
    head = [*settings, *over, "worst attack", "accuracy (%)", "seeds", "compared", "incomplete"]
    return Table(
        "Hyper-parameters chosen against the worst attack", head, rows,
        "Of the values tried, those with the largest minimum over attacks of the mean accuracy "
        "over seeds. All pictures show the chosen ones alone. They are chosen on the accuracy "
        "that is shown, which flatters it a little. Incomplete: values that have not met every "
        "attack on every seed; they are not compared.",
    )  # fmt: skip


def left_out(results: list[Result]) -> Table:
    """The share of steps in which Byzantine and honest workers had no weight."""
    names = names_of(results)
    rows = []
    for some in grouped(results, lambda r: r.without(SEED)).values():
        shares = [share for r in some if (share := shares_left_out(r)) is not None]
        if not shares:
            continue
        bad, good = (100 * sum(column) / len(shares) for column in zip(*shares, strict=True))
        known = bool(some[0].settings["byzantine"])
        rows.append([*cells(some[0], names), Cell(f"{bad:.0f}" if known else "-"),
                     Cell(f"{good:.0f}")])  # fmt: skip
    return Table(
        "Who was left out", [*names, "Byzantine (%)", "honest (%)"], rows,
        "Mean part of the steps in which a worker had no weight, over the nodes that combine "
        "its vectors. Rules that decide per coordinate leave nobody out and are not listed; krum "
        "keeps one vector of all, so it leaves out most honest ones as well.",
    )  # fmt: skip


def shares_left_out(result: Result) -> tuple[float, float] | None:
    """The mean share of steps without weight for (Byzantine, honest) workers.

    It is None if all are 0, or if the file of the run's graph can no longer be read.
    """
    counts = {int(node): count for node, count in result.outcome["excluded"].items()}
    if not counts:
        return None
    system = system_of(result.experiment)

    def share(nodes: Sequence[int]) -> float:
        shares = [min(1.0, counts.get(n, 0) / max(1, system.decisions_on(n))) for n in nodes]
        return sum(shares) / len(nodes) if nodes else 0.0

    try:
        return share(system.nodes.byzantine_workers), share(system.nodes.honest_workers)
    except (ValueError, OSError):
        return None


def troubles(rows: list[Row]) -> Table:
    """Runs that failed and have not been done since, and runs that ended early."""
    latest = [newest(some) for some in grouped(rows, lambda row: text_of(row.settings)).values()]
    found = [(r, r.error.partition("\n")[0]) for r in latest if r.error]
    found += [(r, r.outcome["failed"]) for r in latest if r.outcome and r.outcome.get("failed")]
    table = [
        [Cell(row.key), Cell(row.settings["system"]), Cell(row.settings["rule"]),
         Cell(row.settings["attack"]), Cell(str(row.settings["seed"])), Cell(why, bad=True)]
        for row, why in found
    ]  # fmt: skip
    return Table("Failed or ended early", ["key", "system", "rule", "attack", "seed", "why"], table)
