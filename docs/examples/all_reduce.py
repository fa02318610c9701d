# SPDX-License-Identifier: MIT
"""Five ranks agree on a vector, although one of them brings nonsense.

torchrun --nproc-per-node 5 docs/examples/all_reduce.py
"""

import torch
import torch.distributed as dist

import byzccl


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    x = torch.full((1000,), 1 + rank / 100)
    if rank == 4:
        x *= -1e6

    # This is the rule of against="faults". Every rank gets the same bits, in place.
    byzccl.all_reduce(x, "clipped_mean(f=1,centered=1)")

    if rank == 0:
        print(f"every rank has {x[0]:.2f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
