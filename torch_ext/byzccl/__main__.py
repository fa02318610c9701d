# SPDX-License-Identifier: MIT
"""The command line: `byzccl`, or `python -m byzccl`."""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
import textwrap
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

from byzccl import _C
from byzccl._base.arguments import shortened
from byzccl._base.user_input import error_line, user_path
from byzccl._cli.parser import Parser
from byzccl._cli.run import command as run_command
from byzccl._rules import catalog
from byzccl.errors import InvalidArgument

_DESCRIPTION = (
    "byzccl is the gradient all-reduce that survives bad ranks. It protects distributed PyTorch "
    "training from outliers and attackers, and identifies the devices and links that silently "
    "corrupt data. Begin with `run`, which verifies an unchanged script, or with `demo`."
)


def _signature(name: str, parameters: tuple[catalog.ParameterInfo, ...]) -> str:
    parts = [p.name if p.required else f"{p.name}=" for p in parameters]
    return f"{name}({', '.join(parts)})" if parts else name


def print_rules_as_json() -> int:
    """Prints the lists of byzccl.rules() and byzccl.steps()."""

    def content(info: catalog.RuleInfo | catalog.StepInfo) -> dict[str, Any]:
        found = {k: v for k, v in vars(info).items() if k not in ("rule", "step", "parameters")}
        parameters = [vars(p) | {"type": p.type.__name__} for p in info.parameters]
        return found | {"parameters": parameters}

    print(json.dumps({
        "rules": [content(rule) for rule in catalog.rules()],
        "steps": [content(step) for step in catalog.steps()],
    }))  # fmt: skip
    return 0


def list_rules(width: int) -> int:
    """Prints every rule and pre-aggregation with its parameters, bound on n and use."""

    def entry(text: str, bound: str, cost: str, advice: str) -> None:
        print(f"{text:35} {bound:14} {cost}".rstrip())
        print(textwrap.fill(advice, width, initial_indent="    ", subsequent_indent="    "))

    print(f"{'rule':35} {'needs':14} cost\n")
    for rule in catalog.rules():
        # A long bound would push the cost out of its column.
        bound, _, more = rule.bound.partition(" and ")
        advice = f"{rule.advice}; needs {more} too" if more else rule.advice
        entry(_signature(rule.name, rule.parameters), bound, rule.cost, advice)
    print("\npre-aggregations before a rule, in this order:\n")
    for step in catalog.steps():
        entry(_signature(step.name, step.parameters), step.bound, "", step.advice)
    notes = (
        "A parameter that ends in = may be left out. n: ranks, f: Byzantine ranks tolerated. cost: "
        'one pass over the vectors, "columns" sorts each column, "distances" takes all n (n - 1) / '
        "2 of them first. Pre-aggregations are written in front: nnm+krum(f=2), or in Python "
        "byzccl.Nnm() + byzccl.Krum(f=2)."
    )
    print("\n" + textwrap.fill(notes, width))
    return 0


def print_excluded_hosts(file: Path, as_json: bool) -> int:
    """Prints the valid hosts even if other entries are not, so that a script still avoids those."""
    try:
        with file.open("rb") as opened:
            hosts, invalid, unreadable = _C.hosts_in(opened.read(_C.most_exclude_file_bytes + 1))
    except FileNotFoundError:  # A job creates the file with its first faulty device.
        hosts, invalid, unreadable = _C.hosts_in(b"")
    except OSError as error:
        print(f"excluded-hosts: {error_line(error)}", file=sys.stderr)
        return 2
    except InvalidArgument as error:
        print(f"excluded-hosts: {file} cannot be read: {error}", file=sys.stderr)
        return 2
    valid = sorted(hosts)
    print(json.dumps({"hosts": valid, "invalid": invalid}) if as_json else ",".join(valid))
    if invalid:
        entry = shortened(repr(invalid[0]))
        print(f"excluded-hosts: {file} has {entry}, which is no list of hosts", file=sys.stderr)
    if unreadable:
        print(f"excluded-hosts: {file} cannot be read whole: {unreadable}", file=sys.stderr)
    return 2 if invalid or unreadable else 0


def main(prog: str = "python -m byzccl") -> int:
    parser = Parser(prog=prog, description=_DESCRIPTION)
    parser.add_argument("--version", action="version", version=f"byzccl {_C.version}")
    commands = parser.add_subparsers(dest="command", required=True)
    demo = commands.add_parser(
        "demo",
        help="train with Byzantine workers, with and without robust rules",
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    # The lab needs matplotlib and rich; the rest of the command line must work without them.
    if "demo" in sys.argv[1:2]:
        from byzccl.lab.demo.options import add_arguments

        add_arguments(demo)
    lab = commands.add_parser(
        "lab", help="run experiments, keep their results, make a page of them"
    )
    if "lab" in sys.argv[1:2]:
        try:
            from byzccl.lab.commands import add_arguments as add_lab
        except ModuleNotFoundError as error:
            return missing("lab", error)
        add_lab(lab)
    for name, text in (
        ("rules", "list the rules, their bounds and when to use them"),
        ("doctor", "say what is installed here and what is wrong"),
    ):
        command = commands.add_parser(name, help=text)
        command.add_argument("--json", action="store_true", help="print JSON and nothing else")
    trials = command.add_mutually_exclusive_group()
    trials.add_argument(
        "--operands", type=user_path, metavar="FILE", help="run a saved, failed operator again"
    )
    trials.add_argument(
        "--selftest",
        action="store_true",
        help="reduce vectors with known answers among all ranks of this job, as torchrun or srun "
        "start them; alone among a few processes. Then time each path against NCCL or Gloo",
    )
    command.add_argument(
        "--out", type=user_path, metavar="FILE", help="also write the JSON there, for a bug report"
    )
    command.add_argument("--runs", type=int, default=1000, help="with --operands; default: 1000")
    run_command.add_arguments(
        commands.add_parser(
            "run", help="run a training script, and verify its operators", allow_abbrev=False
        )
    )
    add_log_commands(commands)
    excluded = commands.add_parser(
        "excluded-hosts", help="print the hosts of an exclude file, as sbatch --exclude takes them"
    )
    excluded.add_argument("file", type=user_path, help="the file given as exclude_file=")
    excluded.add_argument("--json", action="store_true", help="print JSON and nothing else")
    args = parser.parse_args()
    if args.command == "run":
        return run_command.main(args)
    if args.command in ("top", "report"):
        return show_log(args)
    if args.command == "excluded-hosts":
        return print_excluded_hosts(args.file, args.json)
    if args.command == "rules" and args.json:
        return print_rules_as_json()
    if args.command == "rules":
        return list_rules(max(60, min(100, shutil.get_terminal_size().columns)))
    if args.command == "doctor":
        from byzccl._cli.doctor.doctor import main as examine

        return examine(args.json, args.selftest, args.out, args.operands, args.runs)
    if args.command == "lab":
        from byzccl.lab.commands import main as run_lab

        return run_lab(args)
    try:
        from byzccl.lab.demo.command import main as run_demo
    except ModuleNotFoundError as error:
        return missing("demo", error)
    return run_demo(args)


def _address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not (port.isdecimal() and int(port) < 2**16):
        raise argparse.ArgumentTypeError(f"expected PORT or HOST:PORT, got {text!r}")
    return host.strip("[]") or "127.0.0.1", int(port)


def _seconds(text: str) -> float:
    with suppress(ValueError):
        if float(text) > 0:
            return float(text)
    raise argparse.ArgumentTypeError(f"expected a positive number of seconds, got {text!r}")


def add_log_commands(commands: Any) -> None:
    """Adds the commands that read a run log."""
    top = commands.add_parser("top", help="show live which ranks of a run are bad or late")
    report = commands.add_parser("report", help="make a page about which ranks were bad, and when")
    for command in (top, report):
        command.add_argument("log", type=user_path, help="the file given as log= or --run-log")
        command.add_argument("--json", action="store_true", help="print JSON and nothing else")
        command.add_argument(
            "--silent-after",
            type=_seconds,
            metavar="SECONDS",
            help="a job without an entry for so long has gone silent; default: 600, or twice its "
            "longest pause",
        )
    top.add_argument(
        "--serve",
        type=_address,
        metavar="[HOST:]PORT",
        help="serve the metrics to Prometheus instead; the default host is 127.0.0.1",
    )
    report.add_argument(
        "--fail-on-alarm", action="store_true", help="exit with 1 if the summary has an alarm"
    )
    top.add_argument("--once", action="store_true", help="print it once, and end")
    report.add_argument(
        "--out", type=user_path, metavar="PAGE", help="default: beside the log, as .html"
    )
    report.add_argument(
        "--checkpoints",
        type=user_path,
        metavar="FOLDER",
        help="name its newest clean checkpoint; a folder that also has the log can stand for both",
    )
    report.add_argument("--pattern", metavar="GLOB", help="the checkpoints' names in that folder")


def show_log(args: argparse.Namespace) -> int:
    try:
        if args.command == "top" and args.serve is not None:
            if args.once or args.json:
                raise ValueError("--serve cannot be combined with --once or --json")
            from byzccl._cli.views.metrics import serve

            return serve(args.log, args.serve, args.silent_after)
        if args.command == "top":
            from byzccl._cli.views.top import show

            return show(args.log, args.once, args.json, args.silent_after)
        from byzccl._cli.views.page import report

        return report(
            args.log,
            args.out,
            args.json,
            args.checkpoints,
            args.pattern,
            args.silent_after,
            args.fail_on_alarm,
        )
    except ModuleNotFoundError as error:
        return missing(args.command, error)
    except (ValueError, OSError) as error:
        print(f"{args.command}: {error_line(error)}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130


def missing(command: str, error: ModuleNotFoundError) -> int:
    """Prints which missing package a command needs, and returns the exit status."""
    package = (error.name or "a package").partition(".")[0]
    print(f'{command}: {package} is missing: pip install "byzccl[demo]"', file=sys.stderr)
    return 2


def run(prog: str = "byzccl") -> NoReturn:
    """The entry point of the installed command."""
    try:
        code = main(prog)
        sys.stdout.flush()
    except BrokenPipeError:  # the reader, such as head, has closed the pipe
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # for Python's own flush
        code = 1
    sys.exit(code)


if __name__ == "__main__":
    run("python -m byzccl")
