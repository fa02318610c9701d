# SPDX-License-Identifier: MIT
"""Python loads this file at the start of every process under `byzccl run`.

It never imports torch. The command's own process gets byzccl when the script has imported torch.
Others get it at their first optimizer or backward pass, so a loader's worker is left alone. No
other file may lie in this folder, and an older Python that the script starts must accept it.
"""

import atexit
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_FOLDER = os.path.dirname(__file__)
_JOB = os.environ.get("BYZCCL_RUN", "")
_FIRST, _STATUS, _ON_FAULT, _OPTIONS = [*_JOB.split("\t", 3), "", "", ""][:4]
_loaded: "list[Any]" = []
_begun: "list[bool]" = []


def _say(text: str) -> None:
    print("byzccl: " + text, file=sys.stderr)


def _call(function: str, *args: object) -> None:
    if not _loaded:
        # `python -m byzccl` may have found the package in a folder that the script does not search.
        root = os.path.normpath(os.path.join(_FOLDER, "../../.."))
        sys.path.append(root)
        try:
            _loaded.append(__import__("byzccl._cli.run.process", fromlist=[function]))
        except ImportError as error:  # The script has started the Python of another environment.
            _loaded.append(None)
            _say(f"process {os.getpid()} is not verified: {error}")
        finally:
            del sys.path[-1 - sys.path[::-1].index(root)]
    if _loaded[0] is not None:
        getattr(_loaded[0], function)(*args)


def _start(is_training: bool) -> None:
    _call("start", _OPTIONS, _STATUS, is_training)


def _after_torch(torch: "Any") -> None:
    _follow(torch)
    if "byzccl" not in sys.modules:  # Otherwise its import is under way, and ends in _begin().
        _begin()


def _begin(*_: object) -> None:
    if str(os.getpid()) == _FIRST and not _begun:
        _begun.append(True)
        _call("after_torch", _OPTIONS, _STATUS)
        _after_import("torch._dynamo", lambda _: _call("after_dynamo"))


def _follow(torch: "Any") -> None:
    try:
        start = torch._disable_dynamo(_start)
        patch_step = torch.optim.Optimizer._patch_step_function
        run_engine = torch.autograd._engine_run_backward
    except AttributeError as error:
        _say(f"process {os.getpid()} is not verified, because its torch is not supported: {error}")
        return

    def build_optimizer(optimizer: object) -> None:
        patch_step(optimizer)
        if not torch.compiler.is_compiling():
            start(False)
            torch._dynamo.eval_frame.skip_code(run_backward.__code__)

    def run_backward(*args: object, **kwargs: object) -> object:
        if kwargs.get("accumulate_grad"):
            start(True)
        return run_engine(*args, **kwargs)

    torch.optim.Optimizer._patch_step_function = build_optimizer
    torch.autograd._engine_run_backward = run_backward


def _after_import(name: str, act: "Any") -> None:
    if name in sys.modules:  # A .pth file may have imported it.
        act(sys.modules[name])
    else:
        sys.meta_path.insert(0, _Finder(name, act))


class _Finder:
    """Lets the other finders find a module, and acts when its import has ended."""

    def __init__(self, name: str, act: "Any") -> None:
        self.name, self.act, self.is_searching = name, act, False

    def find_spec(self, name: str, *_: object) -> "Any":
        if name != self.name or self.is_searching:
            return None
        from importlib.util import find_spec

        self.is_searching = True
        try:
            spec: Any = find_spec(name)
        finally:
            self.is_searching = False
        if spec is None or spec.loader is None:
            return spec
        loader, execute = spec.loader, spec.loader.exec_module

        def exec_module(module: "Any") -> None:
            execute(module)
            if module.__name__ == name and self in sys.meta_path:
                vars(loader).pop("exec_module", None)
                sys.meta_path = [each for each in sys.meta_path if each is not self]
                self.act(module)

        loader.exec_module = exec_module
        return spec


def _report_at_exit() -> None:
    """Each process that trains creates the status file, and writes the exit code of a fault."""
    if str(os.getpid()) != _FIRST:
        return
    try:
        os.remove(_STATUS)
    except OSError:
        if os.environ.get("RANK", "0") == "0":
            _say(
                "nothing was verified, because neither this process nor one that inherited its "
                "environment has trained with torch"
            )


def _exit_like_ranks() -> None:
    """torch.multiprocessing.spawn turns the error of a rank into one of its own."""
    show = sys.excepthook

    def excepthook(*error: "Any") -> None:
        show(*error)
        if os.path.exists(_STATUS):
            with open(_STATUS, "rb") as file:
                for code in file.read(1):
                    sys.exit(code)

    sys.excepthook = excepthook


def _load_hidden_module() -> None:
    """Runs the sitecustomize that this file hides, if there is one."""
    sys.path[:] = [each for each in sys.path if each != _FOLDER]
    own = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, own)


if __name__ == "sitecustomize":
    atexit.register(_report_at_exit)
    if str(os.getpid()) == _FIRST:
        _after_import("byzccl", _begin)
    if _JOB:
        _after_import("torch", _after_torch)
    _load_hidden_module()
    if _ON_FAULT != "warn" and str(os.getpid()) == _FIRST:
        _exit_like_ranks()
