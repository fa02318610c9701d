# SPDX-License-Identifier: MIT
"""The short form of the results, which the pages of docs/results show and explain."""

from __future__ import annotations

import re
from collections.abc import Sequence

from benchmarks.harness.results import Row, where
from benchmarks.harness.tables import number, pivot, table

PLAIN, ROBUST = "none", "default"
"""The rules of the case gpt_faults."""
_BASELINES = ("plain DDP", "Gloo")


def _time(row: Row) -> str:
    if row["variant"] in _BASELINES:
        return f"{number(row['real_time'])} ms"
    return "{ratio:.2f} ({ratio_q1:.2f} to {ratio_q3:.2f})".format(**row)


def _span(numbers: Sequence[float], digits: int = 0) -> str:
    lowest, highest = f"{min(numbers):.{digits}f}", f"{max(numbers):.{digits}f}"
    return lowest if lowest == highest else f"{lowest} to {highest}"


def _setting(row: Row) -> str:
    if "cluster" not in row:
        return "one host, {cpu} CPU, {megabytes:g} MB".format(**row)
    delay = f", {2 * row['delay_ms']} ms" if row["delay_ms"] else ""
    return f"{row['cluster'].replace('x', ' x ')}, {row['megabits']} Mbit/s{delay}"


def recipes(rows: list[Row]) -> str:
    """Tabulates the cases that compare the recipes with plain DDP. Further options get a line."""
    cells = []
    for row in rows:
        variant, *options = row["variant"].split(", ")
        if options == ["skewed data"]:
            cells.append({"line": _setting(row), "column": "on skewed data", "text": _time(row)})
            continue
        line = {"line": ", ".join([_setting(row), *options])}
        cells.append(line | {"column": variant, "text": _time(row)})
        if "bytes_ratio" in row and variant not in _BASELINES:
            sent = f"{row['bytes_ratio']:.2f}"
            cells.append(line | {"column": f"bytes {variant}", "text": sent})
    return pivot(cells, "{line}", "{column}", lambda cell: cell[0]["text"])


hosts = sites = one_host = recipes


def verification(rows: list[Row]) -> str:
    costs = []
    pairs = where(rows, variant="verified step"), where(rows, variant="other step")
    for row, other in zip(*pairs, strict=True):
        name = row["dtype"] + ", compiled" * ("compiled" in row)
        extra = (row["ratio"] - other["ratio"]) / 100
        whole, share = other["ratio"] + extra, extra / other["ratio"]
        costs.append([name, _time(other), _time(row), f"{whole:.2f}", f"{100 * share:.1f}"])
    delays = [
        [row["variant"], *(f"{row[key]:,.0f}" for key in ("runs", "warned", "named", "slowest"))]
        for row in rows
        if "named" in row
    ]
    return "\n\n".join([
        table(["", "other step", "verified step", "mean step", "verification, %"], costs),
        table(["fault", "runs", "median steps to a warning", 'to `"device"`', "at most"], delays),
    ])  # fmt: skip


def host(rows: list[Row]) -> str:
    columns = []
    for model in dict.fromkeys(row["model"] for row in rows if "model" in row):
        own = where(rows, model=model)
        plain, ordinary, verified, inspection = (r["cpu_time"] for r in own if "cpu_time" in r)
        counts = [row["launches"] for row in own if "launches" in row]
        columns.append({
            "": model,
            "plain step, ms": number(plain),
            "added to an ordinary step, ms": f"{ordinary - plain:.1f}",
            "added by a check, ms": number(verified - ordinary),
            "of which the inspection of the model, ms": number(inspection),
            "launches of a plain, an ordinary and a verified step": "; ".join(map(number, counts)),
        })  # fmt: skip
    head, *lines = ([title, *(column[title] for column in columns)] for title in columns[0])
    watch = pivot(
        [row for row in rows if "voters" in row],
        "{voters} voters, {groups} parameter groups",
        "{variant}, ms",
        lambda cell: f"{cell[0]['cpu_time']:.1f}",
    )
    return f"{table(head, lines)}\n\n{watch}"


def step_memory(rows: list[Row]) -> str:
    gradient = rows[0]["gradient_bytes"]
    extra = {row["variant"]: row["extra_bytes"] for row in rows[1:]}
    lines = [[name, f"{b / 1e6:.1f}", f"{100 * b / gradient:.1f}"] for name, b in extra.items()]
    return table(["", "extra MB", "% of the gradient"], lines)


def sketch_size(rows: list[Row]) -> str:
    head = ["values", "mean error, %", "99th percentile", "worst", "extra bytes on a link, %"]
    lines = []
    for row in rows:
        errors = (f"{100 * row[error]:.1f}" for error in ("mean", "percentile_99", "worst"))
        extra = 100 * row["link_bytes"] / row["ring_bytes"]
        lines.append([f"{row['size']:,}", *errors, f"{extra:.2f}"])
    return table(head, lines)


def _ratios(rows: list[Row], line: str) -> str:
    def cell(of_cell: list[Row]) -> str:
        (row,) = of_cell
        return _time(row) if row["variant"] in _BASELINES else f"{row['ratio']:.2f}"

    return pivot(rows, line, "n = {ranks}, {megabytes:g} MB", cell)


def all_reduce(rows: list[Row]) -> str:
    extra = [100 * (r["bytes_sent"] / r["bytes_floor"] - 1) for r in rows if "bytes_sent" in r]
    sent = f"A rank sends {_span(extra, 1)} % more than 2 d (n-1)/n elements."
    return f"{_ratios(rows, '{variant}')}\n\n{sent}"


def integrity(rows: list[Row]) -> str:
    return _ratios([row for row in rows if row["variant"] != "none"], "{variant}, {rule}")


def features(rows: list[Row]) -> str:
    """Tabulates the case integrity, and gives a sentence to the case node."""
    by_name = {row["variant"]: where(rows, variant=row["variant"]) for row in rows}
    copying, direct = (by_name[f"Node, copy={copy}"][0]["ratio"] for copy in (True, False))
    return (
        f"{integrity([row for row in rows if 'formula_bytes' in row])}\n\n"
        f"`Node` takes {copying:.2f} times an all-to-all, or {direct:.2f} with `copy=False`."
    )


def kernels(rows: list[Row]) -> str:
    """Shows the longest vectors. Selection omits smea, whose f and cost fall as n grows."""
    pattern = re.compile(r"(\w+)/(?:(.*)/)?(\w+)/n:(\d+)/d:(\d+)")
    titles = {"weighted_sum": "weighted sum", "columns": "coordinate-wise", "syrk": "NumPy `syrk`"}
    passes = []
    selections: dict[int, list[float]] = {}
    krum = ""
    for row in rows:
        step, rule, dtype, n, d = pattern.findall(row["name"])[0]
        if step in ("distances", *titles):
            passes.append(row | {"line": f"{titles.get(step, step)}, {dtype}", "n": n, "d": int(d)})
        elif step == "select" and rule != "smea":
            selections.setdefault(int(n), []).append(row["real_time"] / 1000)  # from microseconds
        elif (rule, n) == ("krum", "16") and "reads" in row:
            krum = f"`krum` takes {row['reads']:.2f} times one read of 16 float32 vectors.\n"
    longest = where(passes, d=max(row["d"] for row in passes))
    longest.sort(key=lambda row: row["line"].lower())
    shares = pivot(longest, "{line}", "n = {n}", lambda c: _span([100 * r["share"] for r in c]))
    slowest = [f"{number(max(selections[n]))} ms at n = {n}" for n in sorted(selections)[-3:]]
    return (
        f"{shares}\n\n{krum}On one thread, selection from the distances takes at most\n"
        f"{', '.join(slowest)}, for every rule except `smea`."
    )


def peers(rows: list[Row]) -> str:
    """Compares with the fastest peer. Both times in a line come from the same measurement."""
    rows = [row for row in rows if not row.get("skipped")]
    whole = sorted(where(rows, part=""), key=lambda row: row["real_time"], reverse=True)
    fastest = sorted({row["rule"]: row for row in whole}.values(), key=lambda row: row["ratio"])
    lines = []
    for row in fastest + [row for row in rows if row["part"]]:
        peer = ("{peer} `{function}`, {part} only" if row["part"] else "{peer}").format(**row)
        ours, theirs, ratio = (number(row[key]) for key in ("byzccl_time", "real_time", "ratio"))
        lines.append([f"`{row['rule']}`", ours, peer, theirs, ratio])
    return table(["rule", "byzccl, ms", "fastest other", "its time, ms", "ratio"], lines)


def descriptions(rows: list[Row]) -> dict[str, str]:
    """Maps each fault of the case gpt_faults to its description."""
    return {row["variant"]: row["label"] for row in rows}


def gpt_attacks(rows: list[Row]) -> str:
    lines = []
    for recipe in where(rows, variant="recipe"):
        losses = (f"{row['loss']:.2f}" for row in where(rows, attack=recipe["attack"]))
        lines.append([f"`{recipe['attack']}`", *losses, str(recipe["left_out"])])
    return table(["attack", "mean", "the rule alone", "the recipe", "gradients excluded"], lines)


def _loss(run: Row) -> str:
    """Formats the validation loss, which is the worst one if the replicas have diverged."""
    if "worst_replica_loss" in run:
        return f"up to {run['worst_replica_loss']:.2f}; replicas differ"
    return f"{run['loss']:.2f}"


def gpt_faults(rows: list[Row]) -> str:
    """Tabulates the validation loss, and when and on what evidence the faulty rank was named."""
    lines = []
    for fault, description in descriptions(rows).items():
        plain, robust = (where(rows, variant=fault, rule=rule)[0] for rule in (PLAIN, ROBUST))
        named = "step {named_at}, {named_by}".format(**robust) if "named_at" in robust else "never"
        losses = map(_loss, (plain, robust))
        lines.append([f"`{fault}`", description, *losses, named, robust["verdict"]])
    head = ["`--fault`", "on one of four ranks", "plain DDP", "byzccl", "identified", "verdict"]
    return table(head, lines, left=(0, 1, 4, 5))


_KINDS_OF_FAULTS = {
    "none": "None",
    "spike": "A rank's gradient has one huge element.",
    "sign-flip": "A rank's gradient has the wrong sign.",
    "kernel": "A device makes small errors in matrix products.",
    "flaky-link": "A link flips bits of every 10th reduction.",
}
_ACTIONS = {
    None: "It identifies no fault.",
    "outlier": "It clips that gradient, and identifies the rank in step {named_at}.",
    "order test": "It identifies the rank in step {named_at}, but only warns.",
    "verification": "It identifies the device in step {named_at}, and excludes its gradient.",
    "wrong sum": "It discards {discarded} results, and warns in step {named_at}.",
}
"""What byzccl does with each kind of evidence."""


def overview(rows: list[Row]) -> str:
    """The table has one fault of each kind, and one attack."""
    lines = []
    for fault, description in _KINDS_OF_FAULTS.items():
        runs = (where(rows, variant=fault, rule=rule) for rule in (PLAIN, ROBUST))
        for k, (plain, robust) in enumerate(zip(*runs, strict=True)):
            action = _ACTIONS[robust.get("named_by")].format(**robust)
            if robust["healthy_named"]:
                action += " It also gives a false alarm."
            job = robust["wrapper"].upper()
            lines.append(["" if k else description, job, _loss(plain), _loss(robust), action])
    plain, robust = (where(rows, attack="steady", variant=name)[0] for name in ("mean", "recipe"))
    action = "It excludes {left_out} gradients in {steps} steps.".format(**robust)
    description = "An attacker hides a bias in its gradient."
    lines.append([description, "simulated", _loss(plain), _loss(robust), action])
    head = ["fault", "job", "loss with plain PyTorch", "loss with byzccl", "what byzccl does"]
    return table(head, lines, left=(0, 1, 4))


def healthy(rows: list[Row]) -> str:
    """Tabulates the altered steps, and the ranks that were named if there are any."""

    def cell(found: list[Row]) -> str:
        altered, named = found[0]["altered"], found[0]["named"]
        return f"{altered} ({named} named)" if named else str(altered)

    return pivot(rows, "{label}", "{ranks} ranks, {wrapper}", cell)


_SKEWED = "dirichlet(alpha=0.1)"


def _accuracy(found: Sequence[Row]) -> str:
    (row,) = found
    return "{percent:.1f} ± {sd:.1f}".format(**row)


def accuracy_against(rows: list[Row]) -> str:
    """The names follow the order of the recipe's settings."""
    clean = dict.fromkeys((row["rule"], row["history"]) for row in where(rows, attack="none"))
    names = dict(zip(clean, ("mean", '`"faults"`', '`"attackers"`'), strict=True))
    shown = [
        row | {"column": f"{data}: {name}"}
        for data, partition in (("IID", "iid"), ("skewed", _SKEWED))
        for (rule, history), name in names.items()
        for row in where(rows, partition=partition, rule=rule, history=history)
    ]
    return pivot(shown, "`{attack}`", "{column}", _accuracy)


def defences(rows: list[Row]) -> list[Row]:
    """The rows of the recipe resist, each with a `label`. It lists the attackers' setting last."""

    def label(row: Row) -> str:
        if row["rule"] == rows[-1]["rule"]:
            return '`against="attackers"`'
        return str(row["rule"]).capitalize() + (" with history" if row["history"] else "")

    return [row | {"label": label(row)} for row in rows]


def accuracy_resist(rows: list[Row]) -> str:
    return pivot(defences(rows), "{label}", "`{attack}`", _accuracy)


accuracy_sketched = accuracy_resist


def single_faults(rows: list[Row]) -> str:
    counted = [
        row | {"job": row["layout"].upper(), "column": each, "count": row["outcome"] == each}
        for row in rows
        for each in ("survived", "stopped", "split", "ruined")
    ]
    return pivot(
        counted, "{job}, {variant}", "{column}", lambda cell: str(sum(x["count"] for x in cell))
    )


def outliers(rows: list[Row]) -> str:
    def harmed(cell: list[Row]) -> str:
        return f"{sum(row['harmed'] for row in cell)} of {sum(row['runs'] for row in cell)}"

    return pivot(rows, "{group}", "{reducer}", harmed)
