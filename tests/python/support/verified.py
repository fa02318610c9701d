# SPDX-License-Identifier: MIT
"""A small model with most kinds of operators, and ways to verify it."""

import torch
import torch.nn.functional as F
from torch import nn

import byzccl
from byzccl import _C

BAD = 1


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        self.stem = nn.Sequential(
            nn.Conv2d(3, 16, 3), nn.BatchNorm2d(16), nn.SiLU(inplace=True), nn.GroupNorm(4, 16)
        )
        self.qkv = nn.Sequential(nn.LayerNorm(16), nn.Linear(16, 48))
        self.head = nn.Sequential(nn.GELU(), nn.Dropout(0.1), nn.RMSNorm(16), nn.Linear(16, 24))

    def forward(self, pictures):
        x = self.stem(pictures).flatten(2).transpose(1, 2)
        q, k, v = self.qkv(x).unflatten(2, (3, 2, 8)).permute(2, 0, 3, 1, 4)
        x = x + F.scaled_dot_product_attention(q, k, v).transpose(1, 2).flatten(2)
        return self.head(x.float()).float().log_softmax(-1)[..., 0].mean().neg()


def mixed(device="cpu"):
    torch.manual_seed(0)
    return Mixed().to(device)


def take_steps(model, optimizer, steps, bfloat16=True):
    device = next(model.parameters()).device
    for _ in range(steps):
        optimizer.zero_grad()
        with torch.autocast(device.type, torch.bfloat16, bfloat16):
            loss = model(torch.randn(4, 3, 6, 6, device=device))
        loss.backward()
        optimizer.step()


def state_of(model):
    """Returns the bits of the parameters, the buffers and the CPU's generator."""
    tensors = [*model.state_dict().values(), torch.get_rng_state()]
    local = (x.to_local() if hasattr(x, "to_local") else x for x in tensors)
    return [x.flatten().contiguous().view(torch.uint8).cpu().numpy().tobytes() for x in local]


def verify_once(work, max_bytes=_C.MAX_VERIFIED_BYTES, save=""):
    """Verifies `work()` as one step, and returns the report."""
    core = _C.Verifier(1, max_bytes, str(save))
    core.begin_step(0)
    try:
        work()
    finally:
        core.end_step(True)
    return byzccl.Verified(**core.operators())


def clean_step(owner):
    return owner.metrics()["byzccl/last_clean_step"]


def outcomes(owner):
    return {verdict.rank: verdict.outcome for verdict in owner.verdicts()}
