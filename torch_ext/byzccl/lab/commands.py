# SPDX-License-Identifier: MIT
"""`python -m byzccl lab`: experiments from the command line."""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from typing import Any

import torch

from byzccl._base.user_input import error_line, printable, user_path
from byzccl._cli.views.html import Cell, Table
from byzccl.lab import choice, code_version, console, fields, plan
from byzccl.lab import sweep as sweeping
from byzccl.lab.console import Content, Output, label, names_of
from byzccl.lab.engines import run_experiment
from byzccl.lab.engines.launcher import RankFailed
from byzccl.lab.environment import cores, environment
from byzccl.lab.experiment import Experiment
from byzccl.lab.recipes import command as answers
from byzccl.lab.resilience import command as matrix
from byzccl.lab.results import HYPER
from byzccl.lab.store import STORE, Row, Store

Action = Callable[[argparse.Namespace], Output | None]
"""Executes a command. It returns None if nothing is left to print."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    commands = parser.add_subparsers(dest="lab", required=True)

    def command(name: str, action: Action, text: str) -> argparse.ArgumentParser:
        found: argparse.ArgumentParser = commands.add_parser(name, help=text, description=text)
        found.set_defaults(action=action)
        found.add_argument(
            "--out", type=user_path, default="lab-out",
            help=f"folder of the results; those of runs are in its {STORE} (default: lab-out)",
        )  # fmt: skip
        found.add_argument("--json", action="store_true", help="print JSON and nothing else")
        return found

    for name, action, text in (
        ("run", run, "do one run, even if it was done before"),
        ("sweep", sweep, "do every combination of values that is not done yet"),
        ("plan", show_plan, "say what lab sweep would run, and why"),
    ):
        one = command(name, action, text)
        one.add_argument("--config", type=user_path, help="TOML file of fields; flags override it")
        if name == "sweep":
            one.add_argument(
                "--parallel", type=int, default=cores(), metavar="N",
                help="runs at a time (default: one for each core)",
            )  # fmt: skip
            one.add_argument(
                "--threads",
                type=int,
                default=1,
                metavar="N",
                help="torch's threads in each run (default: 1)",
            )
        fields.add_flags(one, many=name != "run")
    command("list", show_list, "list the results")
    command("report", report, "write a page with all results: OUT/index.html")
    text = "answer a question of the field: do its runs and print tables"
    answers.add_arguments(command("recipe", answers.recipe, text))
    text = "measure how far Byzantine vectors push each rule"
    matrix.add_arguments(command("resilience", matrix.resilience, text))
    command("choose", choose, "choose hyper-parameters against the worst attack").add_argument(
        "--over", nargs="+", default=None, metavar="FIELD", help="fields to choose (default: "
        f"those of {', '.join(HYPER)} that have several values)",
    )  # fmt: skip


def main(args: argparse.Namespace) -> int:
    """Returns the exit code: 0, 1 if a run failed, 2 for a usage error, 130 if interrupted."""
    # Runs are forked from this process, and their results must not depend on the core count.
    torch.set_num_threads(1)
    try:
        output = args.action(args)
        if output is None:
            return 0
        if args.json:
            print(json.dumps(output.content, allow_nan=False))
        else:
            print("\n".join(map(printable, output.text.split("\n"))))
        return 1 if output.failed else 0
    except (ValueError, OSError, ImportError, RankFailed) as error:
        print(f"lab {args.lab}: {error_line(error)}", file=sys.stderr)
        return 1 if isinstance(error, RankFailed) else 2
    except KeyboardInterrupt:
        print(f"lab {args.lab}: stopped", file=sys.stderr)
        return 130


def wanted(args: argparse.Namespace) -> list[dict[str, Any]]:
    config = fields.read_toml(args.config) if args.config else {}
    return fields.tables(config, fields.given(args))


def opened(args: argparse.Namespace) -> Store:
    """Opens the store in --out. Raises ValueError if there is none."""
    if not (args.out / STORE).is_file():
        raise ValueError(f"there are no results in {args.out}: lab run and lab sweep make some")
    return Store(args.out / STORE)


def run(args: argparse.Namespace) -> Output | None:
    tables = wanted(args)
    if len(tables) != 1:
        raise ValueError(f"{args.config} asks for {len(tables)} runs: take lab sweep")
    experiment = fields.single(tables[0])
    if int(os.environ.get("RANK", 0)) > 0:  # under torchrun, rank 0 stores and prints the result
        run_experiment(experiment)
        return None
    plan.possible([experiment])
    settings, where = asdict(experiment), environment()
    with Store(args.out / STORE) as store:
        key = store.claim(settings, code_version.version_of(settings), where, again=True)
        if key is None:
            raise ValueError("the same run is under way in another process")
        try:
            with console.bars(silent=args.json) as bars:
                bar = bars.add_task("steps", total=experiment.steps)
                outcome = run_experiment(experiment, partial(console.show_step, bars, bar, "steps"))
            assert outcome is not None
        except BaseException as error:
            store.fail(key, f"{type(error).__name__}: {error}")
            raise
        content = {**outcome.to_json(), "versions": where, "key": key}
        store.finish(key, content)
    (args.out / "outcome.json").write_text(json.dumps(content, allow_nan=False), encoding="utf-8")
    return Output(content, f"{summary(content)}\nkept in {args.out}", bool(outcome.failed))


def summary(content: Content) -> str:
    """A summary of one run in a few lines."""
    lines = [
        f"{content['system']} ({content['engine']}), {content['rule']} against "
        f"{content['attack']}: accuracy {100 * (content['accuracy'] or 0):.1f} % after "
        f"{content['seconds']:.1f} s, {content['bytes_sent'] / 1e6:.1f} MB sent"
    ]
    if content["spread"]:
        lines.append(f"largest distance of two honest models at the end: {content['spread'][-1]}")
    lines += content["notes"]
    if content["failed"]:
        lines.append(f"ended early: {content['failed']}")
    return "\n".join(lines)


def combinations(args: argparse.Namespace) -> list[Experiment]:
    return [one for table in wanted(args) for one in fields.combinations(table)]


def sweep(args: argparse.Namespace) -> Output:
    console.exit_on_sigterm()
    planned = sweeping.sweep(args.out / STORE, combinations(args), args.parallel, args.threads)
    names = names_of(run.settings for run in planned.runs)
    with opened(args) as store:
        runs = [brief(row, names) for run in planned.runs if (row := store.row(run.key))]
    failed = [run for run in runs if run["state"] != "done"]
    done, before = len(runs) - len(failed), len(planned.runs) - len(planned.to_run())
    refused, refusals = refused_ones(planned)
    content = {
        "runs": runs, "done": done, "failed": len(failed), "done_before": before,
        "refused": refused,
    }  # fmt: skip
    lines = [
        f"{done} runs done, {before} of them before; {len(failed)} failed. "
        f"lab report --out {args.out} makes a page of all results there."
    ]
    lines += [f"failed: {label(run['settings'])}: {run['failed']}" for run in failed]
    return Output(content, "\n".join(lines + refusals), bool(failed))


def show_plan(args: argparse.Namespace) -> Output:
    planned = plan.plan(combinations(args), args.out / STORE)
    names = names_of(run.settings for run in planned.runs)
    runs = [
        {"key": run.key, "why": run.why, "settings": {k: run.settings[k] for k in names}}
        for run in planned.runs
    ]
    to_run = len(planned.to_run())
    refused, refusals = refused_ones(planned)
    lines = [f"{run.why}: {label(run.settings, names)}" for run in planned.runs]
    lines += [*refusals, f"{to_run} of {len(runs)} runs would run"]
    return Output({"runs": runs, "to_run": to_run, "refused": refused}, "\n".join(lines))


def refused_ones(planned: plan.Plan) -> tuple[list[Content], list[str]]:
    """The combinations that cannot be run, as JSON content and as lines of text."""
    names = names_of([*map(asdict, planned.refused), *(run.settings for run in planned.runs)])
    refused: list[Content] = [
        {"settings": {name: getattr(experiment, name) for name in names}, "why": why}
        for experiment, why in planned.refused.items()
    ]
    return refused, [f"not possible: {label(one['settings'])}: {one['why']}" for one in refused]


def brief(row: Row, names: list[str]) -> Content:
    """A stored run as JSON content, with the settings `names`."""
    found = row.outcome or {}
    error = row.error.partition("\n")[0] if row.error else None
    return {
        "key": row.key, "state": row.state, "settings": {k: row.settings.get(k) for k in names},
        "accuracy": found.get("accuracy"), "seconds": found.get("seconds"),
        "failed": found.get("failed") or error, "attempts": row.attempts,
    }  # fmt: skip


def show_list(args: argparse.Namespace) -> Output | None:
    with opened(args) as store:
        rows = store.rows(curves=False)
        names = names_of(row.settings for row in rows)
        for must in ("system", "rule", "attack"):
            if rows and must not in names:
                names.insert(0, must)
        runs: list[dict[str, Any]] = [
            brief(r, names) | {"code": r.code, "state": store.state_of(r)} for r in rows
        ]
    if args.json:
        return Output({"runs": runs}, "")
    table = Table("", ["key", "state", *names, "accuracy", "seconds"], [])
    for one in runs:
        accuracy, seconds = one["accuracy"], one["seconds"]
        texts = [
            one["key"], one["state"], *map(str, one["settings"].values()),
            "-" if accuracy is None else f"{100 * accuracy:.1f} %",
            "-" if seconds is None else f"{seconds:.1f}",
        ]  # fmt: skip
        table.rows.append([*map(Cell, texts)])
    console.show_table(table, console.terminal(sys.stdout, 140), left=2 + len(names))
    return None


def report(args: argparse.Namespace) -> Output:
    from byzccl.lab.report import write

    with opened(args) as store:
        content = write(store, args.out / "index.html")
    return Output(content, f"{content['runs']} runs: {content['page']}")


def choose(args: argparse.Namespace) -> Output:
    with opened(args) as store:
        found = choice.choose(store, args.over)
    text = "\n".join(map(choice.sentence, found)) or "nothing to choose from"
    return Output({"choices": [asdict(one) for one in found]}, text)
