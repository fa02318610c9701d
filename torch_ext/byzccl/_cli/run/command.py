# SPDX-License-Identifier: MIT
"""`byzccl run`, which replaces its process by that of the script. This module needs no torch.

The new process and its children load _torch/startup/sitecustomize.py through PYTHONPATH.
"""

from __future__ import annotations

import argparse
import getopt
import json
import os
import re
import shutil
import signal
import sys
import tempfile
from importlib.machinery import PathFinder
from importlib.util import find_spec
from itertools import takewhile
from pathlib import Path

from byzccl._base.user_input import create_file, error_line, user_path
from byzccl._base.variables import ON_FAULT, variable
from byzccl._cli.parser import Parser

_STARTUP = Path(__file__).absolute().parents[2] / "_torch/startup"
_LOCAL_RANK = re.compile(r"--local[-_]rank=\d+")
"""deepspeed and torch.distributed.launch put this first, and mean it for the script."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--every", type=int, metavar="STEPS", help="default: 100")
    # With older Pythons, torchrun takes --log for an ambiguous abbreviation of its own flags.
    add("--run-log", "--log", type=_path, metavar="FILE", help="for `top` and `report`")
    add("--exclude-file", type=_path, metavar="FILE", help="gets the host of a faulty device")
    add("--on-fault", choices=ON_FAULT,
        help="raise ends the job with the exit code 86, and raise_if_damaged does so only if "
             "the job needs a checkpoint")  # fmt: skip
    add("--save-operands", type=_path, metavar="FOLDER", help="for `doctor --operands`")
    add("--may-differ", action="append", metavar="PATTERN",
        help="a parameter that may differ between replicas; * matches any text")  # fmt: skip
    add("--must-match", action="append", metavar="PATTERN",
        help="a parameter that must be equal on all ranks that have it")  # fmt: skip
    add("-m", "--module", action="store_true", help="the script is the name of a module")
    add("script", nargs=argparse.PARSER, help="a script or a launcher, followed by its arguments")


def run_if_invoked() -> None:
    """Does not return if this process is `byzccl run`. Call it before torch is imported.

    That import takes seconds, and its OpenMP may bind the process to one core, which outlasts exec.
    """
    is_module = sys.argv[0] == "-m" and ("-m", "byzccl") in _python_options()
    if not is_module and os.path.basename(sys.argv[0]) != "byzccl":
        return
    local_rank = list(takewhile(_LOCAL_RANK.fullmatch, sys.argv[1:]))
    words = sys.argv[1 + len(local_rank) :]
    if words[:1] == ["run"]:
        parser = Parser(prog=f"{'python -m ' * is_module}byzccl run", allow_abbrev=False)
        add_arguments(parser)
        sys.exit(main(parser.parse_args(words[1:]), *local_rank))


def main(args: argparse.Namespace, *first_arguments: str) -> int:
    """Returns only if the script cannot be started, with the exit status."""
    script, *arguments = args.script[1:] if args.script[0] == "--" else args.script
    try:
        command = [*_command_of(script, args.module), *first_arguments, *arguments]
        environment = _environment_of(args)
        sys.stdout.flush()
        for ignored in signal.SIGPIPE, signal.SIGXFSZ:  # A shell would inherit that from Python.
            signal.signal(ignored, signal.SIG_DFL)
        os.execve(command[0], command, environment)
    except (ValueError, OSError) as error:
        print(f"run: {error_line(error)}", file=sys.stderr)
        return 2


def _path(text: str) -> str:
    """The script may change its directory before verification begins."""
    return str(user_path(text).absolute())


def _python_options() -> list[tuple[str, str]]:
    """Returns the options of this interpreter, up to and with -m."""
    words = sys.orig_argv[1 : len(sys.orig_argv) - len(sys.argv) + 1]
    try:
        return getopt.getopt(words, "bBc:dEiIm:OPqRsSuvW:xX:", ["check-hash-based-pycs="])[0]
    except getopt.GetoptError:
        return []


def _python() -> list[str]:
    """Returns this interpreter with its options, except those that keep sitecustomize away."""
    options = (each for each in _python_options() if each[0] not in ("-c", "-m", "-E", "-I", "-S"))
    words = [word for option in options for word in option if word]
    if sys.flags.isolated:
        words += ["-s", "-P"] if hasattr(sys.flags, "safe_path") else ["-s"]
    return [sys.executable, *words]


def _command_of(script: str, is_module: bool) -> list[str]:
    """Raises ValueError and OSError."""
    if is_module:
        top = script.partition(".")[0]
        if not top or not (PathFinder.find_spec(top, [os.getcwd()]) or find_spec(top)):
            raise ValueError(f"there is no module {script}")
        return [*_python(), "-m", script]
    path = Path(script)
    if path.is_file() and path.suffix != ".py":
        with path.open("rb") as file:
            line = file.readline(256)
        if line.startswith(b"\x7fELF") or re.match(rb"#!.*[/ ](ba|da|z)?sh\b", line):
            return [script]
    # A project often has a folder that is named after its launcher.
    if (path / "__main__.py" if path.is_dir() else path).exists():
        return [*_python(), *["--"] * script.startswith("-"), script]
    if (program := shutil.which(script)) is None:
        raise ValueError(f"there is no file {script}")
    return [program]


def _environment_of(args: argparse.Namespace) -> dict[str, str]:
    """Checks the options now, because a script may take long to reach its optimizer.

    It cannot ask the core about the variables, because loading that would load torch.
    """
    if args.every is not None and not 0 < args.every < 2**63:
        raise ValueError(f"every must be positive and below 2^63, got {args.every}")
    every = variable("BYZCCL_VERIFY_EVERY") if args.every is None else ""
    if every and not (every.isdecimal() and len(every) < 19 and int(every) > 0):
        raise ValueError(
            f"BYZCCL_VERIFY_EVERY must be a number of steps of at least 1, got {every!r}"
        )
    if (on_fault := args.on_fault or variable("BYZCCL_ON_FAULT") or "warn") not in ON_FAULT:
        raise ValueError(f"BYZCCL_ON_FAULT must be one of {', '.join(ON_FAULT)}, got {on_fault!r}")
    settings = {
        "verify_every": args.every, "exclude_file": args.exclude_file, "on_fault": on_fault,
        "save_operands": args.save_operands, "may_differ": args.may_differ,
        "log": args.run_log or variable("BYZCCL_LOG") or None, "must_match": args.must_match,
    }  # fmt: skip
    if settings["log"]:
        settings["log"] = _path(settings["log"])
        if os.environ.get("RANK", "0") == "0":
            create_file(Path(settings["log"]))
    status = os.path.join(tempfile.gettempdir(), f"byzccl-run-{os.urandom(12).hex()}")
    # sitecustomize reads the first three fields, and should import no module before the script.
    job = f"{os.getpid()}\t{status}\t{settings['on_fault']}\t{json.dumps(settings)}"
    environment = {
        name: value
        for name, value in os.environ.items()
        if not (sys.flags.ignore_environment and name.startswith("PYTHON"))
    }
    environment.pop("BYZCCL_RUN_TRAINER", None)  # This is a new job, whoever has started it.
    folders = filter(None, [str(_STARTUP), environment.get("PYTHONPATH")])
    return environment | {"PYTHONPATH": os.pathsep.join(folders), "BYZCCL_RUN": job}
