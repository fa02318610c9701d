# SPDX-License-Identifier: MIT
"""Reads from the source of a kernel whether a second launch must give the same bits.

Inductor records atomic additions only for Triton kernels, in torch 2.11 not for its templates, and
it records no colliding stores. So the source has to tell. In doubt, a kernel does not repeat.
"""

from __future__ import annotations

import ast
import builtins
import functools
import inspect
import re
import textwrap
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

_Functions = Mapping[str, ast.FunctionDef]

_SCATTERS = re.compile(r"index_put|index_copy|unpool|(?<!slice_)(?<!select_)scatter")
"""A kernel is named after its operators. These collide even if Inductor has folded their index."""
_CPP_VARIES = re.compile(
    r"atomic(?!<int> inductor_cpu_)"  # In torch 2.16, each kernel has such a flag for errors.
    r"|transpose_mxn<[^;]*,true>"  # It adds atomically.
    r"|out_ptr\d+\[[^\]=]*tmp\d[^=;]*\] *\+?=|store\((in_)?out_ptr\d+ \+ [^,;]*tmp\d"
)
_CPP_KERNEL = re.compile(r"(?ms)^(\w+) = async_compile\.cpp_pybinding\((\[.*?\]), r?'''(.*?)'''")
_NOT_TRITON = re.compile(
    r"(?m)^\w+ = (async_compile\.(?!triton\(|\w*multi_kernel\()|CppWrapperCodeCache\.)"
)
_TRITON_VARIES = re.compile(
    r"atomic|lookback|grid_barrier|^scatter$"  # The order varies.
    r"|pointer_type|inline_asm|volatile|shmem|symm_mem"  # It may reach beyond its arguments.
    r"|^globaltimer$|^smid$"
)


class CppKernel(NamedTuple):
    name: str
    written: tuple[int, ...]
    """The positions of the arguments that it may write."""
    repeats: bool


def scatters(name: str) -> bool:
    return _SCATTERS.search(name) is not None


@functools.lru_cache(maxsize=1024)
def cpp_kernels_of(graph: str) -> tuple[list[CppKernel], bool]:
    """Returns the C++ kernels in a compiled graph's source, and whether all others are Triton's."""
    kernels = [
        CppKernel(
            name,
            tuple(i for i, kind in enumerate(ast.literal_eval(types)) if kind[:6] != "const "),
            not scatters(name) and not _CPP_VARIES.search(code),
        )
        for name, types, code in _CPP_KERNEL.findall(graph)
    ]
    return kernels, len(kernels) == len(_NOT_TRITON.findall(graph))


def python_function_of(kernel: Any) -> Callable[..., Any] | None:
    """Removes Triton's decorators. Returns None for an object that has none."""
    inner = kernel
    while any(str(kind.__module__).startswith("triton.runtime.") for kind in type(inner).__mro__):
        inner = getattr(inner, "fn", None)
    return inner if inner is not kernel and inspect.isfunction(inner) else None


@functools.cache
def definition_of(function: str | Callable[..., Any]) -> ast.FunctionDef:
    """Parses a function or its source. Raises OSError if the source cannot be found."""
    source = function if isinstance(function, str) else inspect.getsource(function)
    return next(_definitions(textwrap.dedent(source)))


@functools.cache
def generated_kernel_repeats(kernel: ast.FunctionDef, file: str) -> bool:
    """`file` is read if the kernel calls other functions, as templates do. Raises OSError."""
    functions = {kernel.name: kernel}
    known: _Functions = {}
    while names := set().union(*map(_called_names, functions.values())) - functions.keys():
        known = known or {each.name: each for each in _definitions(Path(file).read_text())}
        if not names <= known.keys():
            return False
        functions |= {name: known[name] for name in names}
    return _repeats(functions)


@functools.cache
def written_kernel_repeats(kernel: Callable[..., Any]) -> bool:
    """Reads a hand-written Triton kernel and the functions that it calls. Raises OSError."""
    found, unread = {kernel.__name__: kernel}, [kernel]
    while unread:
        for name, function in _used_kernels(unread.pop()):
            if name not in found:
                unread.append(function)
            if found.setdefault(name, function) is not function:
                return False
    return _repeats({name: definition_of(function) for name, function in found.items()})


def _used_kernels(function: Callable[..., Any]) -> Iterator[tuple[str, Callable[..., Any]]]:
    scope = {**function.__globals__, **inspect.getclosurevars(function).nonlocals}

    def value_of(node: ast.AST) -> object:
        if isinstance(node, ast.Attribute) and inspect.ismodule(module := value_of(node.value)):
            return vars(module).get(node.attr)
        return scope.get(node.id) if isinstance(node, ast.Name) else None

    for node in ast.walk(definition_of(function)):
        used = python_function_of(value_of(node))
        if used is not None and not used.__module__.startswith("triton."):
            yield _name(node), used


def _definitions(source: str) -> Iterator[ast.FunctionDef]:
    for node in ast.parse(source).body:
        if isinstance(node, ast.FunctionDef):
            node.decorator_list = []
            node.body = node.body[ast.get_docstring(node) is not None :]
            yield node


def _name(node: ast.AST) -> str:
    match node:
        case ast.Name(name) | ast.Attribute(_, name) | ast.keyword(str(name)):
            return name
    return ""


def _called_names(function: ast.FunctionDef) -> set[str]:
    calls = (node.func for node in ast.walk(function) if isinstance(node, ast.Call))
    return {each.id for each in calls if isinstance(each, ast.Name)} - vars(builtins).keys()


def _repeats(functions: _Functions) -> bool:
    nodes = [node for function in functions.values() for node in ast.walk(function)]
    varies = any(map(_TRITON_VARIES.search, set(map(_name, nodes))))
    return not (varies or _may_read_workspace(nodes) or _may_collide(functions))


def _may_read_workspace(nodes: list[ast.AST]) -> bool:
    """Blocks communicate through a workspace, or keep descriptors with addresses in it.

    One that is only stored to is an ordinary output, such as the partial sums of a norm's gradient.
    """
    uses = {node for node in nodes if _name(node).startswith("ws_ptr")}
    for node in nodes:
        match node:
            case ast.Call(called, [address, *_]) if _name(called) == "store":
                uses -= set(ast.walk(address))
    return bool(uses)


def _may_collide(functions: _Functions) -> bool:
    """Returns whether the address of a store depends on a loaded value."""
    loaded = {name: set[str]() for name in functions}  # the variables that depend on one
    loaders = {"load", "load_tensor_descriptor"}  # the functions that return one

    def depends(function: str, *values: ast.AST) -> bool:
        names = {_name(node) for value in values for node in ast.walk(value)}
        # Inductor keeps values in tmp0, tmp1 and so on, and plain indices in other variables.
        is_value = any(re.fullmatch(r"tmp\d+", name) for name in names)
        return is_value or bool(names & (loaded[function] | loaders))

    nodes = [(name, node) for name, each in functions.items() for node in ast.walk(each)]
    size = 0
    while size < (size := len(loaders) + sum(map(len, loaded.values()))):
        for name, node in nodes:
            match node:
                case ast.Assign(targets, value) if depends(name, value):
                    loaded[name] |= {_name(x) for each in targets for x in ast.walk(each)} - {""}
                case (
                    ast.AugAssign(target, _, value)
                    | ast.AnnAssign(target, _, ast.expr() as value)
                    | ast.For(target, value)
                ) if depends(name, value):
                    loaded[name] |= set(map(_name, ast.walk(target))) - {""}
                case ast.Return(ast.expr() as value) if depends(name, value):
                    loaders.add(name)
                case ast.Call(called, args, keywords) if _name(called) in functions:
                    parameters = (each.arg for each in functions[_name(called)].args.args)
                    given = dict(zip(parameters, args, strict=False))
                    given |= {_name(each): each.value for each in keywords}
                    loaded[_name(called)] |= {key for key in given if depends(name, given[key])}
                case ast.Call(called, args, keywords) if _name(called).startswith("store"):
                    address = args[: 1 if _name(called) == "store" else 2] or keywords
                    if depends(name, called, *address):
                        return True
    return False
