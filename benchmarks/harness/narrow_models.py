# SPDX-License-Identifier: MIT
"""Jobs with the layers, parameters and buckets of well-known models, but almost no arithmetic.

What remains is the host's work for each operator, which a GPU does not take over. Attention is one
operator, as it is when fused.
"""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

_WIDTH, _CHANNELS, _PIXELS = 16, 4, 3


def _convolution(size: int) -> list[nn.Module]:
    layer = nn.Conv2d(_CHANNELS, _CHANNELS, size, padding=size // 2, bias=False)
    return [layer, nn.BatchNorm2d(_CHANNELS)]


class _Bottleneck(nn.Module):
    def __init__(self, projects: bool) -> None:
        super().__init__()
        relu = nn.ReLU(inplace=True)
        self.main = nn.Sequential(*_convolution(1), relu, *_convolution(3), relu, *_convolution(1))
        self.side = nn.Sequential(*(_convolution(1) if projects else ()))
        nn.init.constant_(self.main[-1].weight, 0.1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return (self.main(x) + self.side(x)).relu_()


class _GptBlock(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.attend = nn.Sequential(nn.LayerNorm(_WIDTH), nn.Linear(_WIDTH, 3 * _WIDTH))
        self.mix = nn.Linear(_WIDTH, _WIDTH)
        up, down = nn.Linear(_WIDTH, 4 * _WIDTH), nn.Linear(4 * _WIDTH, _WIDTH)
        self.feed = nn.Sequential(nn.LayerNorm(_WIDTH), up, nn.GELU(), down)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = x + self.mix(torch.addcmul(*self.attend(x).chunk(3, -1)))
        return x + self.feed(x)


class _LlamaBlock(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.norms = nn.ModuleList(nn.LayerNorm(_WIDTH, bias=False) for _ in range(2))
        self.layers = nn.ModuleList(nn.Linear(_WIDTH, _WIDTH, bias=False) for _ in range(7))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        q, k, v, out, gate, up, down = self.layers
        y = self.norms[0](x)
        x = x + out(torch.addcmul(v(y), q(y) * 0.5, k(y) * 0.5))
        y = self.norms[1](x)
        return x + down(nn.functional.silu(gate(y)) * up(y))


def _replicated(net: nn.Module, buckets: int) -> nn.Module:
    megabytes = sum(each.nbytes for each in net.parameters()) / 2**20
    return nn.parallel.DistributedDataParallel(net, bucket_cap_mb=megabytes / buckets)


def _model(name: str, device: str) -> nn.Module:
    if name == "ResNet-50":
        stages = (_Bottleneck(k in (0, 3, 7, 13)) for k in range(16))
        head = nn.Flatten(), nn.Linear(_CHANNELS * _PIXELS**2, _WIDTH)
        return _replicated(nn.Sequential(*_convolution(3), *stages, *head).to(device), 5)
    block, count = (_GptBlock, 12) if name == "GPT-2" else (_LlamaBlock, 32)
    blocks = [block() for _ in range(count)]
    net = nn.Sequential(nn.Linear(_WIDTH, _WIDTH), *blocks, nn.Linear(_WIDTH, _WIDTH)).to(device)
    if name == "GPT-2":
        return _replicated(net, 13)
    mesh = init_device_mesh(device, (dist.get_world_size(),))
    for each in (*blocks, net):
        fully_shard(each, mesh=mesh)
    return net


class NarrowJob:
    """Trains "ResNet-50" or "GPT-2" under DDP, or "Llama" (8B) under FSDP2."""

    def __init__(self, name: str, device: str) -> None:
        torch.manual_seed(0)
        self.model, self._has_images = _model(name, device), name == "ResNet-50"
        self._parameters = list(self.model.parameters())
        self._optimizer = (
            torch.optim.SGD(self._parameters, 1e-3, 0.9, weight_decay=1e-4, foreach=True)
            if self._has_images
            else torch.optim.AdamW(self._parameters, 1e-4, fused=True)
        )
        self._device, self._data = device, torch.Generator().manual_seed(dist.get_rank())

    def step(self) -> None:
        shape = (4, _CHANNELS, _PIXELS, _PIXELS) if self._has_images else (16, _WIDTH)
        x = torch.randn(shape, generator=self._data).to(self._device, non_blocking=True)
        self._optimizer.zero_grad()
        self.model(x).square().mean().backward()
        if not self._has_images:
            nn.utils.clip_grad_norm_(self._parameters, 1.0, foreach=True)
        self._optimizer.step()
