# SPDX-License-Identifier: MIT
"""Hooks on what bypasses the dispatcher: the kernels of Inductor and Triton, and CUDA graphs.

Neither project has a public hook that gets a launch's tensors, so these replace methods. Dynamo has
no guard on any of them, and so compiles nothing again.
"""

from __future__ import annotations

import ast
import functools
import sys
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, Protocol

import torch

from byzccl import _C
from byzccl._torch import kernel_source
from byzccl._torch.compiler import outside_compiler
from byzccl._torch.requirements import UnsupportedVersion, require

_Call = functools.partial[Any]
_Hook = Callable[[_Call], Any]


class Kernel(NamedTuple):
    name: str
    repeats: bool
    """Whether it may be launched again, and must then give the same bits."""
    written: Collection[int] | None = None
    """The positions of the arguments that it may write; None if it may write all their storages."""
    undeclared: str = ""
    """The package of a hand-written kernel, unless that is declared pure."""


class Listener(Protocol):
    def launch(self, call: _Call, describe: Callable[[], Kernel]) -> Any:
        """Makes the call. `describe` raises if a private name or the source is missing."""

    def tolerate(self, error: Exception) -> str:
        """Returns the text of an error in the hooks. Raises that of a signal handler."""

    def note_replay(self) -> None: ...

    def note_unseen_kernels(self, reason: str) -> None: ...


@contextmanager
def without_modes() -> Iterator[None]:
    """A mode, such as that of selective checkpointing, must see the same operators in each step."""
    with torch._C._DisableTorchDispatch(), torch._C.DisableTorchFunction():
        yield


class LaunchHooks:
    """The hooks exist while they have an owner, and act only in threads that are being verified."""

    def __init__(self, listener: Listener) -> None:
        self.pure_packages: frozenset[str] = frozenset()
        self._listener = listener
        self._lock = threading.RLock()
        self._thread = threading.local()
        self._owners: set[object] = set()
        self._replaced: dict[tuple[object, str], tuple[object, object]] = {}
        self._graphs: dict[tuple[int, str], str] = {}
        """The graphs whose C++ kernels are hooked, with the reason if some kernels are unseen."""

    def acquire(self, owner: object) -> None:
        """Call it again after a compilation, which may have imported more modules."""
        with self._lock:
            self._owners.add(owner)
            self._graphs.clear()
            self._hook_classes()

    def release(self, owner: object) -> None:
        with self._lock:
            self._owners.discard(owner)
            while self._replaced and not self._owners:
                (place, name), (original, hook) = self._replaced.popitem()
                if vars(place).get(name) is hook:  # Another tool's later patch must stay.
                    setattr(place, name, original)

    def _hook_classes(self) -> None:
        self._replace(torch.cuda.CUDAGraph, "replay", self._replay)
        hooks: dict[str, _Hook] = {
            "torch._inductor.output_code:CompiledFxGraph.__call__": self._graph,
            "torch._inductor.runtime.triton_heuristics:CachingAutotuner.run": self._generated,
            "triton.runtime.jit:JITFunction.run": self._written,
            "triton.runtime.interpreter:InterpretedFunction.run": self._written,
            # These time kernels, and could choose another one if they timed our copies too.
            "triton.runtime.autotuner:Autotuner._bench": self._alone,
            "torch._inductor.codegen.multi_kernel:MultiKernelCall.benchmark_sub_kernels": (
                self._alone
            ),
        }
        # A job that has not loaded a module needs neither its hook nor its slow import.
        is_compiled = "torch._inductor.graph" in sys.modules
        names = [
            name
            for name in hooks
            if name.partition(":")[0] in sys.modules or (is_compiled and name.startswith("torch"))
        ]
        try:
            require(torch, " ".join(names))
        except UnsupportedVersion as error:
            self._listener.note_unseen_kernels(str(error))
            return
        for name in names:
            module, _, path = name.partition(":")
            kind, method = path.split(".")
            self._replace(getattr(sys.modules[module], kind), method, hooks[name])

    def _replace(self, place: object, name: str, hook: _Hook) -> None:
        if (place, name) in self._replaced or not self._owners:
            return
        original = getattr(place, name)

        @outside_compiler
        def hooked(*args: Any, **keywords: Any) -> Any:
            if getattr(self._thread, "is_inside", False) or not _C.is_observed():
                return original(*args, **keywords)
            return hook(functools.partial(original, *args, **keywords))

        self._replaced[place, name] = original, hooked
        setattr(place, name, hooked)

    def _alone(self, call: Callable[[], Any]) -> Any:
        """Makes a call in which no hook acts."""
        try:
            self._thread.is_inside = True
            return call()
        finally:
            self._thread.is_inside = False

    def _launch(self, call: _Call, describe: Callable[[], Kernel]) -> Any:
        return self._alone(lambda: self._listener.launch(call, describe))

    def _replay(self, call: _Call) -> Any:
        self._listener.note_replay()
        return call()

    def _graph(self, call: _Call) -> Any:
        graph = call.args[0]
        key = id(graph), getattr(graph, "cache_key", "")
        with self._lock:
            if (reason := self._graphs.get(key)) is None:
                try:
                    self._hook_classes()  # torch.compiler.reset() ends the news of compilations.
                    reason = self._hook_cpp_kernels(graph)
                except Exception as error:
                    reason = self._listener.tolerate(error)
                self._graphs[key] = reason
        if reason:
            self._listener.note_unseen_kernels(reason)
        return call()

    def _hook_cpp_kernels(self, graph: Any) -> str:
        """They are globals of the graph's module. Returns the reason if some kernels are unseen."""
        try:
            require(graph, "cache_key source_code torch._inductor.codecache:PyCodeCache.modules")
        except UnsupportedVersion as error:
            return str(error)
        kernels, has_all = kernel_source.cpp_kernels_of(graph.source_code)
        cached = sys.modules["torch._inductor.codecache"].PyCodeCache.modules if kernels else ()
        # The program may have cleared that cache.
        loaded = sys.modules.get(f"torch._inductor.runtime.compile_tasks.{graph.cache_key}")
        modules = [x for x in (*cached, loaded) if getattr(x, "key", None) == graph.cache_key]
        for name, written, repeats in kernels:
            hook = functools.partial(self._cpp, Kernel(name, repeats, written))
            places = [module for module in modules if hasattr(module, name)]
            has_all &= bool(places)
            for module in places:
                self._replace(module, name, hook)
        return "" if has_all else "use Inductor's C++ or Triton backend, without cpp_wrapper"

    def _cpp(self, kernel: Kernel, call: _Call) -> Any:
        return self._launch(call, lambda: kernel)

    def _generated(self, call: _Call) -> Any:
        tuner, call = _bound(call)
        return self._launch(call, lambda: _of_inductor(tuner, call, self.pure_packages))

    def _written(self, call: _Call) -> Any:
        if call.keywords.get("warmup"):  # It only compiles.
            return call()
        kernel, call = _bound(call, "grid")
        return self._launch(call, lambda: _of_triton(kernel.fn, self.pure_packages))


def _bound(call: _Call, *names: str) -> tuple[Any, _Call]:
    """Returns a method's object, and the call without it and `names` among its arguments."""
    owner, keywords = call.args[0], dict(call.keywords)
    fixed = {name: keywords.pop(name) for name in names if name in keywords}

    def method(*args: Any, **others: Any) -> Any:
        return call.func(owner, *args, **fixed, **others)

    return owner, functools.partial(method, *call.args[1:], **keywords)


def _of_inductor(tuner: Any, call: _Call, packages: frozenset[str]) -> Kernel:
    require(tuner, "custom_kernel filename fn.arg_names inductor_meta mutated_arg_names")
    # Triton's interpreter keeps only the function, and a compile worker only its source.
    definition = kernel_source.definition_of(getattr(tuner.fn, "src", None) or tuner.fn.fn)
    name = tuner.inductor_meta.get("kernel_name", definition.name)
    # The verifier copies and compares on the current stream.
    stream = call.keywords.get("stream")
    on_cuda = any(isinstance(x, torch.Tensor) and x.is_cuda for x in call.args)
    if on_cuda and stream not in (None, torch.cuda.current_stream().cuda_stream):
        return Kernel(name, repeats=False)
    if tuner.custom_kernel:
        if original := _original_of(definition, packages):
            return _of_triton(original, packages)
        return Kernel(definition.name, False, undeclared=f"the package of {definition.name}")
    repeats = (
        not tuner.inductor_meta.get("atomic_add_found")
        and not kernel_source.scatters(name)
        and kernel_source.generated_kernel_repeats(definition, tuner.filename)
    )
    # mutated_arg_names lacks plain outputs, and FlexAttention writes to some of its inputs.
    read = {
        i
        for i, argument in enumerate(tuner.fn.arg_names)
        if argument.startswith("in_ptr") and argument not in tuner.mutated_arg_names
    }
    return Kernel(name, repeats, set(range(len(call.args) + len(call.keywords))) - read)


def _of_triton(function: Callable[..., Any], packages: frozenset[str]) -> Kernel:
    if not _is_in(function.__module__, packages):
        return Kernel(function.__name__, False, undeclared=function.__module__.partition(".")[0])
    return Kernel(function.__name__, kernel_source.written_kernel_repeats(function))


def _is_in(module: str, packages: frozenset[str]) -> bool:
    return any(f"{module}.".startswith(f"{package}.") for package in packages)


@functools.cache
def _original_of(copy: ast.FunctionDef, packages: frozenset[str]) -> Callable[..., Any] | None:
    """Inductor copies the source of a hand-written kernel, and forgets its module."""
    for name, module in list(sys.modules.items()):
        found = getattr(module, "__dict__", {}).get(copy.name) if _is_in(name, packages) else None
        function = kernel_source.python_function_of(found)
        if function and ast.dump(kernel_source.definition_of(function)) == ast.dump(copy):
            return function
    return None
