# SPDX-License-Identifier: MIT
"""Measures how each fault of docs/examples/train_gpt.py affects plain DDP and clipped_mean.

    python -m benchmarks.accuracy.gpt_faults                # both measurements, then the report
    python -m benchmarks.accuracy.gpt_faults faults         # every fault, with and without byzccl
    python -m benchmarks.accuracy.gpt_faults false-alarms   # healthy ranks that become suspects
    python -m benchmarks.accuracy.gpt_faults report         # the picture and the table

Four processes train the example's model on the CPU. A fault begins halfway through a training, so
the runs of one seed and rule share their first half, which is computed once.
"""

from __future__ import annotations

import argparse
import copy
import json
import logging
import os
import platform
import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from benchmarks.step_cost.ranks import run
from docs.examples import train_gpt

ROOT = Path(__file__).resolve().parents[2]
RANKS, BATCH, FAULTY_RANK = 4, 8, 1
PLAIN, ROBUST = "none", "clipped_mean(f=1)"
CPU = torch.device("cpu")

Results = dict[str, Any]


def arguments(steps: int, seed: int, rule: str, fault: str = "none") -> argparse.Namespace:
    return train_gpt.parse([
        f"--steps={steps}", f"--seed={seed}", f"--rule={rule}", f"--fault={fault}",
        f"--batch={BATCH}", f"--faulty-rank={FAULTY_RANK}", "--algorithm=sketched",
    ])  # fmt: skip


def fault_runs(steps: int, seed: int, rule: str) -> Iterator[Results]:
    """Yields the outcome of one training for each fault."""
    rows, validation_rows = train_gpt.read_text(None)
    args = arguments(steps, seed, rule)
    model, optimizer, _ = train_gpt.build(args, CPU)
    for _ in train_gpt.train(args, model, optimizer, rows, range(steps // 2)):
        pass
    halfway = model.state_dict(), optimizer.state_dict()
    for fault in train_gpt.FAULTS:
        args = arguments(steps, seed, rule, fault)
        model, optimizer, robust = train_gpt.build(args, CPU)
        model.load_state_dict(halfway[0])
        # The optimizer would otherwise share its tensors with the saved state.
        optimizer.load_state_dict(copy.deepcopy(halfway[1]))
        named: dict[int, Results] = {}
        for step, _ in train_gpt.train(args, model, optimizer, rows, range(steps // 2, steps)):
            for suspect in robust.suspects() if robust else ():
                found = {"after": step - steps // 2 + 1, "parameter": suspect.deviating_parameter}
                named.setdefault(suspect.rank, {"rank": suspect.rank, **found})
        loss = round(train_gpt.validate(model, validation_rows), 4)
        yield {"fault": fault, "rule": rule, "seed": seed, "loss": loss, "named": [*named.values()]}
        if robust:
            robust.communicator.close()


def false_alarms(steady_steps: int) -> Results:
    """Counts how often the default watch reports a suspect in a training without a fault."""
    warm_up = -(-steady_steps // 9)  # The example warms up for a tenth of all steps.
    args = arguments(warm_up + steady_steps, 0, ROBUST)
    rows, _ = train_gpt.read_text(None)
    model, optimizer, robust = train_gpt.build(args, CPU)
    assert robust is not None
    named: set[tuple[int, int]] = set()
    distances: list[float] = []
    for step, _ in train_gpt.train(args, model, optimizer, rows, range(args.steps)):
        records = robust.watch.ranks()
        named |= {(r.rank, r.suspect_since) for r in records if r.suspect_since is not None}
        if step >= warm_up:
            distances += [record.times_farther for record in records]
    return {
        "warm_up": warm_up,
        "steady_steps": steady_steps,
        "named_in_warm_up": sum(since < warm_up for _, since in named),
        "named": sum(since >= warm_up for _, since in named),
        "outliers": sum(times**2 > robust.watch.limits.threshold for times in distances),
        "farthest": round(max(distances), 2),
    }


def measure(options: argparse.Namespace) -> None:
    """Stores each result as soon as it is known, and keeps those of the other mode."""
    results: Results = json.loads(options.results.read_text()) if options.results.exists() else {}
    results["setup"] = {
        "ranks": RANKS, "batch": BATCH, "context": train_gpt.CONTEXT,
        "python": platform.python_version(), "torch": torch.__version__,
    }  # fmt: skip

    def body(rank: int) -> None:
        def store() -> None:
            if rank == 0:
                options.results.write_text(json.dumps(results, indent=1) + "\n")

        logging.getLogger("byzccl").setLevel(logging.ERROR)
        if options.mode in ("all", "false-alarms"):
            results["false_alarms"] = false_alarms(options.steady_steps)
            store()
        if options.mode in ("all", "faults"):
            results["faults"] = {"steps": options.steps, "runs": []}
            for seed in range(options.seeds):
                for rule in (PLAIN, ROBUST):
                    for outcome in fault_runs(options.steps, seed, rule):
                        results["faults"]["runs"].append(outcome)
                        store()
                        if rank == 0:
                            print(json.dumps(outcome), flush=True)

    os.environ["WORLD_SIZE"] = str(RANKS)  # The example checks its arguments against it.
    run(RANKS, body)


def runs_of(results: Results, fault: str, rule: str) -> list[Results]:
    return [r for r in results["faults"]["runs"] if (r["fault"], r["rule"]) == (fault, rule)]


def table(results: Results) -> str:
    """Tabulates the validation loss (mean, standard deviation) and the steps until detection."""
    lines = [
        "| `--fault` | on one of four ranks | plain DDP | `clipped_mean` | rank named after |",
        "|---|---|---:|---:|---|",
    ]
    for fault, description in train_gpt.FAULTS.items():
        cells = [f"`{fault}`", description]
        for rule in (PLAIN, ROBUST):
            losses = [one["loss"] for one in runs_of(results, fault, rule)]
            spread = f" ± {statistics.stdev(losses):.2f}" if len(losses) > 1 else ""
            cells.append(f"{statistics.mean(losses):.2f}{spread}")
        runs = runs_of(results, fault, ROBUST)
        after = [n["after"] for one in runs for n in one["named"] if n["rank"] == FAULTY_RANK]
        cells.append(naming(after, len(runs)))
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def naming(after: list[int], runs: int) -> str:
    if not after:
        return "not named"
    first, last = min(after), max(after)
    steps = f"{first} to {last} steps" if first < last else f"{last} step{'s' * (last > 1)}"
    return steps if len(after) == runs else f"{steps}, in {len(after)} of {runs} runs"


def draw(results: Results, path: Path) -> None:
    from matplotlib.figure import Figure  # The measurements do not need matplotlib.

    figure = Figure(figsize=(8.5, 4.8), layout="constrained")
    axes = figure.subplots()
    for rule, label, color, marker, offset in (
        (PLAIN, "plain DDP with clipping", "#d55e00", "X", -0.16),
        (ROBUST, "the same with clipped_mean, sketched", "#0072b2", "o", 0.16),
    ):
        points = [
            (one["loss"], row + offset)
            for row, fault in enumerate(train_gpt.FAULTS)
            for one in runs_of(results, fault, rule)
        ]
        losses, rows = zip(*points, strict=True)
        axes.scatter(losses, rows, color=color, marker=marker, alpha=0.8, lw=0, label=label)
    for row in range(0, len(train_gpt.FAULTS), 2):
        axes.axhspan(row - 0.5, row + 0.5, color="#f2f2f2", zorder=0)
    clean = statistics.mean(one["loss"] for one in runs_of(results, "none", PLAIN))
    axes.axvline(clean, color="#777777", lw=0.8, ls="--", label="plain DDP without a fault")
    axes.set_yticks(range(len(train_gpt.FAULTS)), list(train_gpt.FAULTS.values()))
    axes.set_ylim(len(train_gpt.FAULTS) - 0.5, -0.5)
    axes.set_xlabel("validation loss in nats per byte (lower is better; one mark for each seed)")
    axes.set_title("A small GPT with a fault on one of four ranks", loc="left")
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.tick_params(left=False)
    axes.legend(loc="lower right")
    figure.savefig(path, dpi=110)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("mode", nargs="?", default="all", choices=("all", "faults", "false-alarms", "report"))
    add("--steps", type=int, default=200, help="of each training with a fault")
    add("--seeds", type=int, default=3)
    add("--steady-steps", type=int, default=1000, help="in which false alarms are counted")
    add("--results", type=Path, default=ROOT / "benchmarks/results/cpu/gpt_faults.json")
    add("--picture", type=Path, default=ROOT / "docs/images/gpt_faults.png")
    options = parser.parse_args()
    if min(options.steps, options.seeds, options.steady_steps) < 1:
        parser.error("--steps, --seeds and --steady-steps must be positive")
    if options.mode != "report":
        measure(options)
    results = json.loads(options.results.read_text())
    if "faults" in results and options.mode != "false-alarms":
        draw(results, options.picture)
        print(table(results))
    if "false_alarms" in results and options.mode != "faults":
        print(f"false alarms: {json.dumps(results['false_alarms'])}")


if __name__ == "__main__":
    main()
