# SPDX-License-Identifier: MIT
"""The process groups of torch.distributed, with their stores, backends and operators."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import cache, partial
from typing import Any, cast

import torch
import torch.distributed as dist
from torch._C import _distributed_c10d as core
from torch.distributed import distributed_c10d as c10d
from torch.distributed.distributed_c10d import Backend, GroupName

from byzccl.errors import InvalidArgument

AllgatherOptions = core.AllgatherOptions
BackendArguments = core._DistributedBackendOptions
BackendBase = core.Backend
broadcast_coalesced = core._broadcast_coalesced


def resolve_group(name: str) -> dist.ProcessGroup:
    return core._resolve_process_group(GroupName(name))


def all_groups() -> list[dist.ProcessGroup]:
    return list(c10d._world.pg_map)


def restart_group_names() -> None:
    """torch names groups by a count, which it keeps if init_process_group fails."""
    if c10d._world.group_count:
        c10d._world.group_count = 0


def is_fake(group: dist.ProcessGroup) -> bool:
    """Returns whether the group's other ranks do not exist, as in the rehearsal of a large job."""
    backends = str(c10d._world.pg_map.get(group, [""])[0])
    return all(each.rpartition(":")[2] == "fake" for each in backends.split(","))


def store_of(group: dist.ProcessGroup) -> dist.Store:
    """Unlike group.get_group_store(), it also knows that of a group that is written in Python.

    Raises InvalidArgument for a fake group, in whose store no other rank would ever arrive.
    """
    if is_fake(group):
        raise InvalidArgument(
            'the process group has the backend "fake", so byzccl cannot reach its other ranks. '
            "Only byzccl.all_reduce works there: leave other calls of byzccl out of a rehearsal"
        )
    return c10d._get_process_group_store(group)


def store_host_of(group: dist.ProcessGroup) -> int:
    """Returns the rank of `group` that hosts its store; -1 if none does or if it is unknown.

    init_process_group lets rank 0 host the store, unless torchrun's agent hosts it or the caller
    gave a store or a file.
    """
    scheme = str(c10d._default_pg_init_method).partition("://")[0]
    if scheme not in ("env", "tcp") or os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        return -1
    ranks = dist.get_process_group_ranks(group)
    return ranks.index(0) if 0 in ranks else -1


def timeout_of(group: dist.ProcessGroup) -> timedelta:
    """Returns the group's current timeout, or torch's default if no backend has options.

    If the group has backends for several devices, the CPU backend's timeout is used.
    """
    devices = sorted(group._device_types, key=lambda device: device.type != "cpu")
    for device in devices:
        try:
            options = getattr(group._get_backend(device), "options", None)
        except RuntimeError:  # this backend does not implement `options`
            continue
        if options is not None:
            timeout: timedelta = options._timeout
            return timeout
    return c10d.default_pg_timeout


def set_timeout(options: Any, timeout: timedelta) -> None:
    options._timeout = timeout


def make_backend(name: str, opts: BackendArguments) -> core.Backend:
    plugin = Backend._plugins.get(name.upper())  # since torch 2.14 this includes built-in backends
    store, rank, size, timeout = opts.store, opts.group_rank, opts.group_size, opts.timeout
    if plugin is not None:
        arguments = (opts, None) if plugin.extended_api else (store, rank, size, timeout)
        return cast(core.Backend, plugin.creator_fn(*arguments))
    if name == Backend.GLOO:
        gloo = core.ProcessGroupGloo(store, rank, size, timeout)
        gloo.options.global_ranks_in_group = opts.global_ranks_in_group
        gloo.options.group_name = GroupName(opts.group_id)
        return gloo
    if name == Backend.NCCL:
        options = core.ProcessGroupNCCL.Options()
        options._timeout = timeout
        options.global_ranks_in_group = opts.global_ranks_in_group
        options.group_name = GroupName(opts.group_id)
        return core.ProcessGroupNCCL(store, rank, size, options)
    raise InvalidArgument(f"inner must name backends that torch can create here, got {name}")


@cache
def _collectives() -> dict[str, Any]:
    """Returns the operators through which every call of a process group is dispatched."""
    names = torch._C._dispatch_get_all_op_names()
    found = [name.removeprefix("c10d::") for name in names if name.startswith("c10d::")]
    return {name: getattr(torch.ops.c10d, name).default for name in found if "." not in name}


@contextmanager
def before_collectives(call: Callable[[str, dist.ProcessGroup], None]) -> Iterator[None]:
    """Calls `call(name, group)` before each collective of any thread. torch keeps it for good."""

    def kernel(name: str, keys: Any, /, *args: Any, **kwargs: Any) -> Any:
        group = next(arg for arg in args if isinstance(arg, torch.ScriptObject))
        call(name, dist.ProcessGroup.unbox(group))
        below = keys.remove(torch._C.DispatchKey.BackendSelect)
        return _collectives()[name].redispatch(below, *args, **kwargs)

    with torch.library._scoped_library("c10d", "IMPL") as library:
        for name in _collectives():
            library.impl(name, partial(kernel, name), "BackendSelect", with_keyset=True)
        yield
