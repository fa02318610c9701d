# SPDX-License-Identifier: MIT
"""Turns the launch of a kernel into the call of an operator, which the verifier then sees.

The operands are the ranges of memory that the kernel may write, and the tensors that it reads. The
verifier copies the ranges, and calls the operator again on the copies. Bytes that the kernel leaves
unwritten are thus equal in both runs. The training's own launch keeps its arguments.
"""

from __future__ import annotations

import functools
import importlib.util
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from enum import Enum
from numbers import Number
from typing import Any

import torch

from byzccl import _C
from byzccl._base.arguments import text_of
from byzccl._base.interrupts import is_interrupt, tolerating_errors
from byzccl._base.variables import variable
from byzccl._monitor.operators import unseen
from byzccl._torch.autograd import is_in_backward
from byzccl._torch.compiler import follow_compilations, use_dispatcher
from byzccl._torch.launch_hooks import Kernel, LaunchHooks, without_modes
from byzccl.errors import InvalidArgument

_TRUST = "BYZCCL_TRUST_CUDA_LAUNCHES"


def declare_pure_kernels(package: str) -> None:
    """Lets verification launch the Triton kernels of a package, such as "liger_kernel", again.

    Each kernel must depend only on its arguments, write only to their storages, give the same bits
    in every launch, and not communicate. Those whose source has atomics, inline assembly or stores
    at loaded addresses stay unverified. `package` may also name one module, or be "__main__".
    Raises InvalidArgument unless such a package is installed.
    """
    parts = text_of(package, "package").split(".")
    try:
        exists = all(parts) and (package in sys.modules or importlib.util.find_spec(package))
    except (ImportError, ValueError):
        exists = False
    if not exists:
        raise InvalidArgument(f'package must be installed, as "liger_kernel", got {package!r}')
    _HOOKS.pure_packages |= {package}


def check_trust() -> None:
    """Raises InvalidArgument if the variable that lets CUDA launches name a device is invalid."""
    if (value := variable(_TRUST)) not in ("", "0", "1"):
        raise InvalidArgument(f"{_TRUST} must be 0 or 1, got {value!r}")


def follow_launches(pause: Callable[[bool], None]) -> Callable[[], None]:
    """Shows the launches to a verifier, until the returned function is called.

    It pauses the verifier during compilations, because Inductor times operators to choose kernels.
    """
    owner = object()

    def on_compilation(has_begun: bool) -> None:
        pause(has_begun)
        if not has_begun:
            with tolerating_errors():  # A graph's first call tries again, and reports an error.
                _HOOKS.acquire(owner)

    with ExitStack() as stack:
        stack.callback(_HOOKS.release, owner)
        stack.callback(follow_compilations(on_compilation))
        _HOOKS.acquire(owner)
        return stack.pop_all().close


@dataclass
class _Range:
    """The bytes of one storage that overlapping arguments cover. Aliases must share their copy."""

    begin: int
    end: int
    tensors: dict[int, torch.Tensor]
    """By their position among the arguments."""

    def operand(self) -> torch.Tensor:
        """Floats keep their dtype for the evidence. Copying bools could change unwritten bytes."""
        x, *others = self.tensors.values()
        is_typed = x.is_floating_point() and x.itemsize > 1 and self.end % x.itemsize == 0
        dtype = x.dtype if is_typed and all(y.dtype == x.dtype for y in others) else torch.uint8
        return _view(x, dtype, self.begin, [(self.end - self.begin) // dtype.itemsize], [1])

    def moved_to(self, copy: torch.Tensor) -> dict[int, torch.Tensor]:
        shift = _first_byte(copy) - self.begin
        return {
            position: _view(copy, x.dtype, _first_byte(x) + shift, x.shape, x.stride())
            for position, x in self.tensors.items()
        }


def _first_byte(x: torch.Tensor) -> int:
    return int(x.storage_offset()) * x.itemsize


def _view(
    x: torch.Tensor, dtype: torch.dtype, begin: int, sizes: Sequence[int], strides: Sequence[int]
) -> torch.Tensor:
    """Returns a tensor in the storage of `x`, with a version counter of its own."""
    if begin % dtype.itemsize:
        raise ValueError("an argument is not aligned")
    empty = torch.empty(0, dtype=dtype, device=x.device)
    return empty.set_(x.untyped_storage(), begin // dtype.itemsize, sizes, strides)


def _extent(x: torch.Tensor, is_written: bool) -> tuple[int, int]:
    dimensions = list(zip(x.shape, x.stride(), strict=True))
    span = 1 + sum((size - 1) * stride for size, stride in dimensions)
    if is_written:  # Inductor may fill the padding after the last row.
        span = max([span, *(size * stride for size, stride in dimensions)])
    return _first_byte(x), min(_first_byte(x) + span * x.itemsize, x.untyped_storage().nbytes())


def _ranges_of(arguments: Sequence[object], kernel: Kernel) -> list[_Range]:
    found = []
    for position, x in enumerate(arguments):
        if isinstance(x, torch.Tensor) and x.numel() and (size := x.untyped_storage().nbytes()):
            extent = (0, size) if kernel.written is None else _extent(x, position in kernel.written)
            found.append((x.untyped_storage().data_ptr(), *extent, position, x))
    ranges: list[_Range] = []
    last = None
    for storage, begin, end, position, x in sorted(found):
        if storage != last or begin >= ranges[-1].end:
            ranges.append(_Range(begin, end, {}))
        ranges[-1].end, last = max(ranges[-1].end, end), storage
        ranges[-1].tensors[position] = x
    return ranges


def _is_constant(x: object) -> bool:
    """Any other argument, such as a descriptor, could hide a tensor that is written."""
    if isinstance(x, tuple):
        return all(map(_is_constant, x))
    if type(x).__module__ == "triton.language.core":  # a dtype or a constexpr
        return _is_constant(getattr(x, "value", None))
    return x is None or isinstance(x, (Number, str, Enum, torch.dtype))


class _Launch:
    """The body of the operator. Its first run is the training's."""

    def __init__(self, call: functools.partial[Any]) -> None:
        self._call, self._arguments = call, [*call.args, *call.keywords.values()]
        self._written: list[_Range] = []
        self.has_begun = False
        self.result: Any = None

    def dispatch(self, kernel: Kernel) -> None:
        tensors = [x for x in self._arguments if isinstance(x, torch.Tensor)]
        others = (x for x in self._arguments if not isinstance(x, torch.Tensor))
        repeats = kernel.repeats and all(map(_is_constant, others))
        if repeats:
            tensors, ranges = [], _ranges_of(self._arguments, kernel)
            for each in ranges:
                if kernel.written is None or not each.tensors.keys().isdisjoint(kernel.written):
                    self._written.append(each)
                else:
                    tensors += each.tensors.values()
        elif not tensors:
            tensors = [torch.empty(0, device="cpu")]  # The verifier counts only calls with one.
        written, read = [each.operand() for each in self._written], [x.detach() for x in tensors]
        is_tentative = any(x.is_cuda for x in written) and variable(_TRUST) != "1"
        with _LOCK:
            packet = _operator("byzccl_tentative" if is_tentative else "byzccl_launch", kernel.name)
        (packet.exact if repeats else packet.unknown)(written, read)

    def run(self, written: Sequence[torch.Tensor]) -> None:
        if not self.has_begun:
            self.has_begun = True
            self.result = self._call()
            return
        arguments, count = list(self._arguments), len(self._call.args)
        for each, copy in zip(self._written, written, strict=True):
            for position, x in each.moved_to(copy).items():
                arguments[position] = x
        keywords = dict(zip(self._call.keywords, arguments[count:], strict=True))
        self._call.func(*arguments[:count], **keywords)


@functools.cache
def _operator(namespace: str, name: str) -> Any:
    """The verifier knows these namespaces and overloads; see csrc/verify/operators.cpp."""
    library = _library(namespace)
    for overload in f"{name}.exact", f"{name}.unknown":
        library.define(f"{overload}(Tensor(a!)[] written, Tensor[] read) -> ()")
        library.impl(overload, lambda x, _: _CURRENT.launch.run(x), "CompositeExplicitAutograd")
    use_dispatcher(packet := getattr(getattr(torch.ops, namespace), name))
    return packet


@functools.cache
def _library(namespace: str) -> Any:
    return torch.library.Library(namespace, "FRAGMENT")


class _Listener:
    def launch(self, call: functools.partial[Any], describe: Callable[[], Kernel]) -> Any:
        launch = _CURRENT.launch = _Launch(call)
        try:
            if (kernel := describe()).undeclared:
                _C.note_unseen(unseen.undeclared(kernel.undeclared))
            with without_modes():
                launch.dispatch(kernel)
            return launch.result
        except Exception as error:  # Only the kernel's own errors may reach the training.
            if launch.has_begun:
                raise
            self.note_unseen_kernels(self.tolerate(error))
        finally:
            _CURRENT.launch = None
        return call()

    def tolerate(self, error: Exception) -> str:
        if is_interrupt(error):
            raise error
        return str(error).partition("\n")[0] or type(error).__name__

    def note_replay(self) -> None:
        _C.note_unseen(unseen.BACKWARD_REPLAYS if is_in_backward() else unseen.REPLAYS)

    def note_unseen_kernels(self, reason: str) -> None:
        _C.note_unseen(unseen.generated(reason))


_CURRENT = threading.local()
_LOCK = threading.RLock()  # A signal handler may launch a kernel too.
_HOOKS = LaunchHooks(_Listener())
