# SPDX-License-Identifier: MIT
"""The parameter groups that fully_shard has created in a model, and the ranks that share them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule

from byzccl._torch.fsdp import parameter_groups
from byzccl._torch.requirements import require
from byzccl.errors import InvalidArgument

try:
    from torch.distributed.fsdp._fully_shard._fsdp_api import ReduceScatter as ReduceScatter
except ImportError:
    require(torch, "torch.distributed.fsdp._fully_shard._fsdp_api:ReduceScatter")
    raise


@dataclass(frozen=True, eq=False)
class ParameterGroup:
    """Parameters that FSDP gathers together and whose gradients it reduces together."""

    name: str
    """The name of the group's module in the model; "" for the root. If the module has
    parameters on several meshes, the names of its later groups end in "[1]", "[2]" and so on."""
    module: FSDPModule
    _inner: Any

    @property
    def device(self) -> torch.device:
        """The device on which gradients are computed."""
        device: torch.device = self._inner.device
        return device

    @property
    def parameters(self) -> list[Any]:
        """The parameters, as DTensors that hold this rank's shards."""
        return [parameter.sharded_param for parameter in self._inner.fsdp_params]

    @property
    def padded_shapes(self) -> list[torch.Size]:
        """The shape that each parameter's shard has in the output of the reduce-scatter."""
        return [p.padded_sharded_param_size for p in self._inner.fsdp_params]

    @property
    def buffer_order(self) -> Sequence[int]:
        """The indices of the parameters in that output, which torch 2.16 groups by grad_dtype."""
        in_turn = range(len(self._inner.fsdp_params))
        return getattr(self._inner, "_reduce_scatter_param_indices", in_turn)

    def reduces_if_unused(self, index: int) -> bool:
        """Returns whether the next reduction has zeros for this parameter if it has no gradient."""
        inner, parameter = self._inner, self._inner.fsdp_params[index]
        if not hasattr(parameter, "_unsharded_param"):
            return False
        partial_sum = getattr(inner, "_get_partial_reduce_grad", lambda _: None)(parameter)
        reduces_all = getattr(inner, "reduce_scatter_unused_params", False)
        return partial_sum is not None or (reduces_all and parameter.unsharded_param.requires_grad)

    def unreduced_gradients(self) -> list[torch.Tensor | None]:
        """Returns each parameter's unsharded gradient, or None if it has none."""
        gradients: list[torch.Tensor | None] = []
        for parameter in self._inner.fsdp_params:
            gradient = None
            if hasattr(parameter, "_unsharded_param"):  # FSDP has gathered it at least once
                gradient = parameter.unsharded_accumulated_grad
                if gradient is None:
                    gradient = parameter.unsharded_param.grad
            gradients.append(gradient)
        return gradients

    def gradient_dtypes(self) -> set[torch.dtype]:
        """Returns the types of unreduced_gradients(), or those that they would have."""
        dtypes = {each.dtype for each in self.unreduced_gradients() if each is not None}
        gathered = (getattr(each, "_unsharded_param", None) for each in self._inner.fsdp_params)
        trained = (each for each in gathered if each is not None and each.requires_grad)
        return dtypes or {each.grad_dtype or each.dtype for each in trained}

    @property
    def reduces_in_float32(self) -> bool:
        """Whether the MixedPrecisionPolicy of each parameter has that reduce_dtype."""
        policies = (getattr(each, "mp_policy", None) for each in self._inner.fsdp_params)
        return all(x is not None and x.reduce_dtype == torch.float32 for x in policies)

    @property
    def has_custom_input(self) -> bool:
        """Whether set_reduce_scatter_input_fn() of torch 2.16 has replaced FSDP's plain copy."""
        prepare = getattr(self._inner, "_prepare_reduce_scatter_inputs", None)
        name = getattr(prepare, "__name__", "")
        return prepare is not None and name != "_default_reduce_scatter_input_fn"

    @property
    def has_accumulated(self) -> bool:
        """Whether a backward pass without synchronization has left a gradient in reduce_dtype.

        In torch 2.16, that attribute also has the present pass's gradient, in the parameter's type.
        """
        kept = ((each, each.unsharded_accumulated_grad) for each in self._inner.fsdp_params)
        return any(x is not None and x.dtype != each._unsharded_param.dtype for each, x in kept)

    @property
    def gathers_in_backward(self) -> bool:
        """Whether all ranks gather the parameters again, as with reshard_after_forward=True."""
        return getattr(self._inner, "post_forward_mesh_info", None) is self.mesh

    def places(self) -> Iterator[tuple[torch.nn.Module, str]]:
        """Yields each module and name under which a parameter of the group is registered."""
        for parameter in self._inner.fsdp_params:
            info = parameter._module_info
            yield info.module, info.param_name
            yield from zip(info.shared_modules, info.shared_param_names, strict=True)

    def before_reduction(self, call: Callable[[], None]) -> None:
        """Makes FSDP run `call` before each reduction of this group, whatever performs it."""
        reduce = self._inner.post_backward

        def post_backward(*unused: object) -> None:
            call()
            reduce(*unused)

        self._inner.post_backward = torch.compiler.disable(post_backward)

    def after_reduction(self, call: Callable[[], None]) -> None:
        """Like before_reduction(), once FSDP has created the gradients."""
        reduce = self._inner.post_backward

        def post_backward(*unused: object) -> None:
            reduce(*unused)
            call()

        self._inner.post_backward = torch.compiler.disable(post_backward)

    def before_gather(self, call: Callable[[], None]) -> None:
        """Makes FSDP run `call` before it gathers this group's parameters, or waits for them."""
        inner = self._inner
        require(inner, "is_unsharded unshard")
        gather = inner.unshard

        def unshard(*args: object, **kwargs: object) -> None:
            if not inner.is_unsharded:
                call()
            gather(*args, **kwargs)

        inner.unshard = torch.compiler.disable(unshard)

    @property
    def reduce_scatter(self) -> object:
        """The reduce-scatter implementation, which set_custom_reduce_scatter() replaces."""
        return self._inner._reduce_scatter_comm

    @property
    def all_reduce_hook(self) -> object:
        """The hook that set_all_reduce_hook() has set, or None."""
        return self._inner._all_reduce_hook

    def scatter_with(self, reduction: ReduceScatter) -> None:
        """Like set_custom_reduce_scatter(), which refuses a module with several groups."""
        self._inner._reduce_scatter_comm = reduction

    def all_reduce_with(self, hook: Callable[[torch.Tensor], None]) -> None:
        """Like set_all_reduce_hook(), which refuses a module with several groups."""
        self._inner._all_reduce_hook = hook

    @property
    def mesh(self) -> Any:
        """FSDP's mesh info, which holds the process groups."""
        return self._inner.mesh_info

    @property
    def shard_group(self) -> dist.ProcessGroup | None:
        """The ranks that hold one replica; None if each rank holds a whole replica."""
        return None if self.mesh.shard_mesh_dim is None else self.mesh.shard_process_group

    @property
    def shard_ranks(self) -> list[int]:
        """The global ranks that hold this rank's replica, in the order of its shards."""
        shards = self.shard_group
        return [dist.get_rank()] if shards is None else dist.get_process_group_ranks(shards)

    @property
    def replicate_group(self) -> dist.ProcessGroup | None:
        """The ranks that hold this shard in all replicas; None if there is only one replica."""
        return None if self.mesh.replicate_mesh_dim is None else self.mesh.replicate_process_group

    @property
    def reduces_by_torch(self) -> bool:
        """Whether the gradients still use torch's own reduce-scatter, with no all-reduce hook."""
        is_torchs = type(self.reduce_scatter).__module__.startswith("torch.")
        return is_torchs and self.all_reduce_hook is None

    @property
    def is_split_further(self) -> bool:
        """Whether tensor or expert parallelism has spread a parameter over still more ranks."""
        ranks = ranks_of(self.mesh).numel()
        return any(parameter.device_mesh.size() > ranks for parameter in self.parameters)

    @property
    def divides_sums(self) -> bool:
        """Whether FSDP may divide the output of a reduce-scatter that adds."""
        return getattr(self._inner, "gradient_divide_factor", None) != 1

    @property
    def is_offloaded(self) -> bool:
        """Whether gradients move from an accelerator to the host as soon as they are reduced."""
        moves = any(parameter.offload_to_cpu for parameter in self._inner.fsdp_params)
        return moves and self.device.type != "cpu"


def groups_of(model: object) -> list[ParameterGroup]:
    """Returns the parameter groups in module order; none if fully_shard was not applied."""
    if not isinstance(model, torch.nn.Module):
        return []
    groups: dict[int, ParameterGroup] = {}
    for name, module in model.named_modules():
        if not isinstance(module, FSDPModule):
            continue
        for index, inner in enumerate(parameter_groups(module)):
            require(
                inner, "_all_reduce_hook _reduce_scatter_comm fsdp_params mesh_info post_backward"
            )
            if torch.__version__ >= "2.16":
                require(inner, "_get_partial_reduce_grad _reduce_scatter_param_indices")
            for dimension in ("replicate", "shard"):
                if getattr(inner.mesh_info, f"{dimension}_mesh_dim") is not None:
                    require(inner.mesh_info, f"{dimension}_process_group")
            for parameter in inner.fsdp_params:
                require(
                    parameter, "_module_info offload_to_cpu padded_sharded_param_size sharded_param"
                )
            own = f"{name}[{index}]" if index else name
            groups.setdefault(id(inner), ParameterGroup(own, module, inner))
    return list(groups.values())


def outermost(module: torch.nn.Module) -> Iterator[torch.nn.Module]:
    """Yields the modules under fully_shard that are not nested in another such module."""
    if isinstance(module, FSDPModule):
        yield module
    else:
        for child in module.children():
            yield from outermost(child)


def ranks_of(mesh: Any) -> torch.Tensor:
    """Returns the global ranks [replicas, shards] of a group's mesh info or a 2-D DeviceMesh."""
    if isinstance(mesh, DeviceMesh):
        ranks, dimensions = mesh.mesh, [0, 1]
    else:
        ranks = mesh.mesh.mesh
        dimensions = [d for d in (mesh.replicate_mesh_dim, mesh.shard_mesh_dim) if d is not None]
    if ranks.ndim != len(dimensions):
        raise InvalidArgument(
            f"replicas need a mesh of two dimensions, (replicate, shard), got {ranks.ndim}"
        )
    return ranks.permute(dimensions).reshape(ranks.size(dimensions[0]), -1)
