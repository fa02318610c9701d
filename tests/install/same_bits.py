# SPDX-License-Identifier: MIT
"""Prints the processor's name, then exact results, which must be identical on every processor.

Section 1 of docs/rules.md promises this for coordinate-wise rules and for rules that select
vectors. The last bits of a distance may differ, but that changes no selection here.
"""

import hashlib

import torch

import byzccl

RULES = ("krum(f=2)", "multi_krum(f=2)", "mda(f=2)", "median", "trimmed_mean(f=2)", "meamed(f=2)")

print(f"byzccl {byzccl.__version__}, torch {torch.__version__}: {byzccl._C.build_info()['kind']}")
# Not randn(), whose own last bits depend on the processor.
x = torch.rand(7, 100, generator=torch.Generator().manual_seed(1)) * 2 - 1
for rule in RULES:
    for dtype in (torch.float32, torch.float64, torch.bfloat16):
        result = byzccl.aggregate(x.to(dtype), rule)
        digest = hashlib.sha256(bytes(result.view(torch.uint8).tolist())).hexdigest()
        print(f"{rule} {str(dtype).removeprefix('torch.')}: {digest[:16]}")
