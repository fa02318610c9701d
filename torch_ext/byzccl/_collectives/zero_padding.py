# SPDX-License-Identifier: MIT
"""DeepSpeed's ZeRO-3 pads the shards of gradients with torch.empty, which no rule must measure."""

from collections.abc import Iterable

import torch


def clear_padding(buffer: torch.Tensor, counts: Iterable[int], n: int) -> None:
    """`buffer` has a row for each of n ranks, with a shard of each gradient of these sizes."""
    shards = buffer.view(n, -1)
    begin = 0
    for count in counts:
        width = -(-count // n)
        if count % n:
            full, rest = divmod(count, width)
            shards[full, begin + rest : begin + width] = 0
            shards[full + 1 :, begin : begin + width] = 0
        begin += width
