# SPDX-License-Identifier: MIT
"""Measures the error of squared distances between count sketches of real gradients, by sketch size.

A small byte-level transformer trains on the sources of Python's library. At several steps, 8 ranks
take gradients on batches of their own, and all their pairwise distances are compared with those of
their sketches. The sketch is written in torch here, so that its size can vary.
"""

from __future__ import annotations

import sysconfig
from collections.abc import Iterator, Sequence
from pathlib import Path

import torch
from torch import Tensor, nn

from benchmarks.harness.results import Row
from benchmarks.harness.training import BUCKET_MEGABYTES

SIZES = (512, 1024, 2048, 4096, 8192)
RANKS = 8
_WIDTH, _CONTEXT, _BATCH = 128, 64, 8


class _Transformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(256, _WIDTH)
        self.positions = nn.Embedding(_CONTEXT, _WIDTH)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(_WIDTH, 4, 4 * _WIDTH, 0, batch_first=True, norm_first=True)
            for _ in range(2)
        )
        self.head = nn.Sequential(nn.LayerNorm(_WIDTH), nn.Linear(_WIDTH, 256))

    def forward(self, text: Tensor) -> Tensor:
        """Returns the loss of predicting each byte of text [batch, context + 1] but the first."""
        x = self.tokens(text[:, :-1]) + self.positions.weight
        mask = nn.Transformer.generate_square_subsequent_mask(_CONTEXT)
        for block in self.blocks:
            x = block(x, mask, is_causal=True)
        return nn.functional.cross_entropy(self.head(x).flatten(0, 1), text[:, 1:].flatten())


def _gradients(steps: Sequence[int]) -> Iterator[Tensor]:
    """Yields the gradients [RANKS, d] after each of these numbers of training steps."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = torch.frombuffer(bytearray().join(map(Path.read_bytes, files)), dtype=torch.uint8)
    windows = text.unfold(0, _CONTEXT + 1, 1)
    model = _Transformer()
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)

    def gradient() -> Tensor:
        model.zero_grad()
        model(windows[torch.randint(len(windows), (_BATCH,))].long()).backward()
        return torch.cat([parameter.grad.flatten() for parameter in model.parameters()])

    for step in range(max(steps) + 1):
        if step in steps:
            yield torch.stack([gradient() for _ in range(RANKS)])
        gradient()
        optimizer.step()


def sketch(x: Tensor, size: int) -> Tensor:
    """Returns count sketches [n, size] of x [n, d], with new random signs and offsets.

    Every element gets a random sign. A vector is cut into rows of `size` columns, each row is
    rotated by a random offset, and the rows are added.
    """
    position = torch.arange(x.shape[1])
    offsets = torch.randint(size, (x.shape[1] // size + 1,))
    columns = (position + offsets[position // size]) % size
    signs = 2.0 * torch.randint(2, position.shape) - 1
    return x.new_zeros(len(x), size).index_add_(1, columns, x * signs)


def sketch_size(steps: Sequence[int], sketches: int) -> Iterator[Row]:
    torch.manual_seed(0)
    torch.set_num_threads(1)
    errors: dict[int, list[Tensor]] = {size: [] for size in SIZES}
    for x in _gradients(steps):
        exact = torch.pdist(x.double()).square()
        for size in SIZES:
            for _ in range(sketches):
                sketched = torch.pdist(sketch(x, size).double()).square()
                errors[size].append((sketched / exact - 1).abs())
    # A ring sends this through each link. Between two hosts, every rank also sends its sketch to
    # every rank of the other host.
    ring_bytes = 2 * (RANKS - 1) * (BUCKET_MEGABYTES << 20) // RANKS
    for size in SIZES:
        error = torch.cat(errors[size])
        yield {
            "variant": f"{size} values",
            "size": size,
            "ranks": RANKS,
            "d": x.shape[1],
            "distances": len(error),
            "mean": error.mean().item(),
            "percentile_99": error.quantile(0.99).item(),
            "worst": error.max().item(),
            "link_bytes": (RANKS // 2) ** 2 * 4 * size,
            "ring_bytes": ring_bytes,
        }
