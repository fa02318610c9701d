# SPDX-License-Identifier: MIT
"""`byzccl run`, which runs an unchanged training script under byzccl.verify()."""

from __future__ import annotations

import argparse
import os
import runpy
import sys
from importlib.util import find_spec

from byzccl._inputs.user_input import error_line, user_path
from byzccl._verify.resumption import Resumption
from byzccl._verify.verifier import verify
from byzccl.errors import FaultyDeviceError, InvalidArgument


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--every", type=int, default=100, metavar="STEPS", help="default: %(default)s")
    # With older Pythons, torchrun takes --log for an ambiguous abbreviation of its own flags.
    add("--run-log", "--log", type=user_path, metavar="FILE", help="for `top` and `report`")
    add("--exclude-file", type=user_path, metavar="FILE", help="gets the host of a faulty device")
    add("--on-fault", choices=("warn", "raise"), default="warn",
        help=f"raise ends the job with the exit code {FaultyDeviceError.exit_code}")  # fmt: skip
    add("--save-operands", type=user_path, metavar="FOLDER", help="for `doctor --operands`")
    add("-m", "--module", action="store_true", help="the script is the name of a module")
    add("script", nargs=argparse.PARSER, help="the training script, followed by its arguments")


def main(args: argparse.Namespace) -> int:
    """Runs the script as `python` would. Returns the exit status, unless the script exits."""
    sys.argv = args.script[1:] if args.script[0] == "--" else args.script
    script = sys.argv[0]
    if not getattr(sys.flags, "safe_path", False):
        sys.path[0] = os.getcwd() if args.module else os.path.dirname(os.path.realpath(script))
    try:
        if not (find_spec(script.partition(".")[0]) if args.module else os.path.exists(script)):
            raise InvalidArgument(f"there is no {'module' if args.module else 'file'} {script}")
        verifier = verify(
            args.every, log=args.run_log, exclude_file=args.exclude_file, on_fault=args.on_fault,
            save_operands=args.save_operands,
        )  # fmt: skip
    except (ValueError, OSError) as error:
        print(f"run: {error_line(error)}", file=sys.stderr)
        return 2
    verifier._resumption = Resumption()
    process = os.getpid()
    try:
        if args.module:
            runpy.run_module(script, run_name="__main__", alter_sys=True)
        else:
            runpy.run_path(os.path.abspath(script), run_name="__main__")
    except FaultyDeviceError as error:
        _show(error)
        return error.exit_code
    finally:
        verifier.close()
        if os.environ.get("RANK", "0") == "0" and os.getpid() == process:
            verdicts = ", ".join(f'rank {v.job_rank} "{v.outcome}"' for v in verifier.verdicts())
            print(f"byzccl: {verifier.verified()}. Verdicts: {verdicts or 'none'}", file=sys.stderr)
    return 0


def _show(error: FaultyDeviceError) -> None:
    if "TORCHELASTIC_ERROR_FILE" in os.environ:
        from torch.distributed.elastic.multiprocessing.errors import ErrorHandler

        ErrorHandler().record_exception(error)
    else:
        print(f"byzccl.FaultyDeviceError: {error}", file=sys.stderr)
