# SPDX-License-Identifier: MIT
"""The only package that uses private names of torch, or patches it.

Each module covers one subsystem. The names below are needed for the import or by every job. Those
of one feature are checked when that is set up, so that their absence affects no other feature.
"""

import torch

from byzccl._torch.requirements import require

require(
    torch,
    """_C._are_functorch_transforms_active _C._current_autograd_node _C._current_graph_task_id
    _C._distributed_c10d.AllgatherOptions _C._distributed_c10d.Backend
    _C._distributed_c10d._DistributedBackendOptions _C._distributed_c10d._broadcast_coalesced
    _C._distributed_c10d._register_comm_hook _C._distributed_c10d._resolve_process_group
    _C._functorch.is_functorch_wrapped_tensor _C.DisableTorchFunctionSubclass
    torch._compile:_disable_dynamo _foreach_copy_ torch._library.effects:EffectType
    autograd.Variable._execution_engine autograd.grad_mode._unsafe_preserve_version_counter
    distributed.Backend._plugins distributed.ProcessGroup._device_types
    distributed.ProcessGroup._get_backend distributed.distributed_c10d._default_pg_init_method
    distributed.distributed_c10d._get_process_group_store distributed.distributed_c10d._world
    library._register_effectful_op nn.parallel.distributed._BufferCommHookLocation
    Tensor._backward_hooks Tensor._post_accumulate_grad_hooks Tensor._version
    utils._pytree.SUPPORTED_NODES torch.distributed._composable.replicate:DDP
    torch.distributed.utils:_to_kwargs torch.optim.optimizer:_global_optimizer_pre_hooks
    torch.optim.optimizer:_global_optimizer_post_hooks""",
)
