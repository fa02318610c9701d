# SPDX-License-Identifier: MIT
"""The parts of torch.compiler that byzccl needs, without an import of torch._dynamo.

That import takes half as long as torch's own, and more than 100 MB.
"""

import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any, TypeVar

import torch
import torch.fx.traceback as fx_traceback
from torch._compile import _disable_dynamo
from torch._library.effects import EffectType
from torch._subclasses.functional_tensor import FunctionalTensorMode
from torch.utils.checkpoint import CheckpointPolicy

from byzccl._torch.requirements import require
from byzccl.errors import InvalidArgument

_Function = TypeVar("_Function", bound=Callable[..., Any])

_WRAPPER = "compile_wrapper"
"""The name of the code that torch.compile puts around a function. torch has no public query."""

_FAKE_MODE = torch._C._TorchDispatchModeKey.FAKE

outside_compiler = _disable_dynamo
"""Like torch.compiler.disable. The import happens when the function is first called."""


def import_compiler() -> None:
    import_module("torch._dynamo")


def constant_in_compiler(function: _Function) -> _Function:
    """Like torch.compiler.assume_constant_result, which sets the same attribute."""
    vars(function)["_dynamo_marked_constant"] = True
    return function


def break_graph(reason: str) -> None:
    """Ends the graph that is being traced. Under `fullgraph=True`, the error shows `reason`."""
    end: Callable[..., None] = torch._dynamo.graph_break
    end(msg=reason)


@constant_in_compiler
def may_break_graph() -> bool:
    """While a graph is traced, returns False if a break would be an error, as with `fullgraph`."""
    from torch._dynamo.symbolic_convert import InstructionTranslator

    try:
        tracer = InstructionTranslator.current_tx()
    except AttributeError:  # torch.export traces without Dynamo.
        return False
    forbidding = ("one_graph", "error_on_graph_break")
    return tracer is not None and not any(getattr(tracer, name, False) for name in forbidding)


def is_in_compiled_call() -> bool:
    """Returns whether torch.compile wraps a caller. Unlike is_compiling(), it needs no tracing."""
    return any(frame.f_code.co_name == _WRAPPER for frame, _ in traceback.walk_stack(None))


def has_compiled_part(model: torch.nn.Module) -> bool:
    """Returns whether torch.compile wraps one of the modules, or its forward()."""
    names = ("forward", "_compiled_call_impl")
    calls: list[Any] = [getattr(part, name, None) for part in model.modules() for name in names]
    return any(hasattr(call, "__code__") and call.__code__.co_name == _WRAPPER for call in calls)


def check_callbacks() -> None:
    """Raises InvalidArgument if this torch lacks what the next two functions need."""
    require(
        torch,
        """torch._dynamo.utils:counters
        torch._dynamo.callback:callback_handler.register_start_callback
        torch._dynamo.callback:callback_handler.remove_end_callback""",
    )


def has_compiled() -> bool:
    """Returns whether torch.compile has produced any graph. It may be disabled, or have failed."""
    utils = sys.modules.get("torch._dynamo.utils")
    return utils is not None and utils.counters["stats"]["unique_graphs"] > 0


def follow_compilations(call: Callable[[bool], None]) -> Callable[[], None]:
    """Calls `call(True)` before each compilation and `call(False)` after it.

    Returns the function that ends this. It imports torch._dynamo, as every optimizer does.
    """
    from torch._dynamo.callback import callback_handler

    start = callback_handler.register_start_callback(lambda _: call(True))
    end = callback_handler.register_end_callback(lambda _: call(False))

    def remove() -> None:
        with suppress(ValueError):  # torch.compiler.reset() removes all callbacks.
            callback_handler.remove_start_callback(start)
            callback_handler.remove_end_callback(end)

    return remove


def is_traced() -> bool:
    """Returns whether a graph is being traced, in which nothing may depend on the values."""
    return torch.compiler.is_compiling() or is_transforming() or is_recorded()


def is_transforming() -> bool:
    """Returns whether this thread is inside a transform of torch.func, such as vmap."""
    return torch._C._are_functorch_transforms_active()


def is_recorded() -> bool:
    """Returns whether this thread's operators are recorded, or run on fake tensors.

    That includes torch.jit.trace, make_fx and torch.export, but not the bytecode analysis of
    torch.compile.
    """
    if torch.jit.is_tracing() or torch._C._get_dispatch_mode(_FAKE_MODE) is not None:
        return True
    fx = sys.modules.get("torch.fx.experimental.proxy_tensor")  # the module of make_fx
    return fx is not None and fx.get_proxy_mode() is not None


def keep_in_order(operator: str, overlaps: bool) -> None:
    """Makes compiled graphs keep every call of an operator, in the order of the program.

    If it `overlaps`, a graph calls it with `async_op=True` and then calls wait_tensor, as it does
    for torch's functional collectives. The compiler may move that wait.

    A checkpointed block saves the call's result. If torch recomputed it, the backward graph would
    need the token that orders the forward graph's calls, which torch cannot save.
    """
    torch.library._register_effectful_op(operator, EffectType.ORDERED)

    def trace(
        mode: FunctionalTensorMode, call: Any, types: Any, args: Any, keywords: dict[str, Any]
    ) -> Any:
        # Selective checkpointing sets the policy of the next nodes in the same way.
        if "recompute" in (meta := fx_traceback.get_current_meta()):
            meta["recompute"] = CheckpointPolicy.MUST_SAVE
        is_between_graphs = _keep_out_of_cuda_graphs(operator, args[0].is_cuda)
        if not overlaps:
            return mode.__torch_dispatch__(call, types, args, keywords)
        # A CUDA graph would begin with the wait, which its replays omit.
        is_async = not is_between_graphs
        result = mode.__torch_dispatch__(call, types, args, keywords | {"async_op": is_async})
        if result is NotImplemented or not is_async or keywords.get("async_op"):
            return result
        wait = torch.ops._c10d_functional.wait_tensor.default
        return mode.__torch_dispatch__(wait, types, (result,), {})

    torch.library.register_torch_dispatch(operator, FunctionalTensorMode, trace)


def _keep_out_of_cuda_graphs(operator: str, is_cuda: bool) -> bool:
    """Has the compiler call the operator between its CUDA graphs. Returns whether that applies.

    The tag `cudagraph_unsafe` would do so, but Inductor does not see it on an ordered operator.
    """
    config: Any = sys.modules.get("torch._inductor.config")
    has_graphs = config is not None and bool(config.triton.cudagraphs)
    if is_cuda and (_backend_name() == "cudagraphs" or (has_graphs and not config.graph_partition)):
        raise InvalidArgument(
            f"{operator} must run between the compiler's CUDA graphs, which only Inductor can do, "
            'and only with its option graph_partition. Use mode="reduce-overhead"'
        )
    if has_graphs and operator not in config.custom_should_partition_ops:
        config.custom_should_partition_ops = [*config.custom_should_partition_ops, operator]
    return has_graphs and is_cuda


def _backend_name() -> str | None:
    """Returns the name of the backend to which torch.compile is passing a graph, if any."""
    tracing = sys.modules.get("torch._dynamo.symbolic_convert")
    tracer = tracing and getattr(tracing.tls, "current_tx", None)
    return getattr(tracer.output.compiler_fn, "__name__", None) if tracer else None


def use_dispatcher(packet: Any) -> None:
    """Makes a custom operator visible to callbacks. Newer versions of torch call it from Python."""
    for name in packet.overloads():
        if enable := getattr(getattr(packet, name), "_enable_pyobj_dispatch", None):
            enable(False)
