# SPDX-License-Identifier: MIT
"""Compares reductions of 16-bit vectors into float32 with those of the widened vectors."""

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any
from unittest.mock import patch

import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import byzccl
from byzccl._torch.fsdp_groups import ParameterGroup
from byzccl.attack import inject

LAYERS = 3
BFLOAT16 = MixedPrecisionPolicy(torch.bfloat16, torch.float32)


def assert_same_bits(ours: torch.Tensor, theirs: torch.Tensor, case: object = "") -> None:
    assert ours.dtype == theirs.dtype == torch.float32
    assert torch.equal(ours.cpu().view(torch.int32), theirs.cpu().view(torch.int32)), case


def vector_of(rank: int, d: int, dtype: torch.dtype, step: int = 0) -> torch.Tensor:
    """Rank 1 is an outlier. Some columns have a zero of either sign, or a denormal number."""
    x = torch.randn(d, generator=torch.Generator().manual_seed(100 * step + rank))
    x = (x * (-30 if rank == 1 else 1)).to(dtype)
    x[::97] = -0.0
    x[1::97] = torch.finfo(dtype).smallest_normal / 4
    return x


def compare_calls(
    communicator: byzccl.Communicator, x: torch.Tensor, rule: str, filters: Sequence[Any] = ()
) -> tuple[byzccl.Report, byzccl.Report]:
    """Returns the reports for `x` and `x.float()`, whose results and decisions must be equal."""
    outputs, reports = [], []
    for each, history in zip((x, x.float()), filters or (None, None), strict=True):
        out = torch.empty(len(x) // communicator.size, device=x.device)
        call = communicator.reduce_scatter(out, each, rule, history_filter=history)
        reports.append(call.report())
        outputs.append(out)
    assert_same_bits(*outputs, rule)
    for name in ("distances", "norms", "weights", "nan_columns", "failed"):
        ours, theirs = (getattr(report, name) for report in reports)
        torch.testing.assert_close(ours, theirs, rtol=0, atol=0, equal_nan=True, msg=name)
    return reports[0], reports[1]


class Job:
    """A model under FSDP2. A `tamper` function makes this rank's buffers float32, except
    with plans on GPUs."""

    def __init__(
        self,
        rank: int,
        n: int,
        *rule: str,
        device: str = "cpu",
        width: int = 160,
        tamper: Callable[[torch.Tensor], object] | None = None,
        policies: Sequence[MixedPrecisionPolicy] = (BFLOAT16,) * LAYERS,
        reshards: bool = True,
        **options: Any,
    ) -> None:
        torch.manual_seed(3)
        self.model: Any = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in policies))
        mesh = init_device_mesh(device, (n,))
        for layer, policy in zip(self.model, policies, strict=True):
            fully_shard(layer, mesh=mesh, mp_policy=policy, reshard_after_forward=reshards)
        fully_shard(self.model, mesh=mesh)
        with inject(tamper=tamper) if tamper else nullcontext():
            self.robust = byzccl.robustify(self.model, *rule, timeout=100, **options)
        self._width = width
        self._data = torch.Generator().manual_seed(rank)
        self.sent = 0
        """The bytes of the last step."""

    def step(self, batches: int = 1) -> torch.Tensor:
        """Returns this rank's shards of the gradients, which only the last batch synchronizes."""
        before = self.robust.communicators[0].bytes_sent
        self.model.zero_grad()
        for batch in range(1, batches + 1):
            self.model.set_requires_gradient_sync(batch == batches)
            self.model.set_reshard_after_backward(batch == batches)
            x = torch.randn(8, self._width, generator=self._data)
            self.model(x).float().square().sum().backward()
        self.sent = self.robust.communicators[0].bytes_sent - before
        gradients = (each.grad for each in self.model.parameters() if each.requires_grad)
        return torch.cat([each.to_local().flatten() for each in gradients])


def twins(
    *arguments: Any, tamper: Callable[[torch.Tensor], object] | None = None, **options: Any
) -> tuple[Job, Job]:
    """The second job always sends float32."""
    with patch.object(ParameterGroup, "reduces_in_float32", False):
        control = Job(*arguments, tamper=tamper, **options)
    return Job(*arguments, tamper=tamper, **options), control


def compare_step(job: Job, control: Job, batches: int = 1) -> float:
    """Requires equal gradients, and returns the job's bytes as a share of the control's."""
    assert_same_bits(job.step(batches), control.step(batches))
    return job.sent / control.sent
