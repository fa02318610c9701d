# SPDX-License-Identifier: MIT
"""A complete job for GPUs: DDP, bfloat16, a run log, a file of faulty hosts and checkpoints.

    torchrun --nproc-per-node 8 docs/examples/train_gpu.py --out run --report-only
    torchrun --nproc-per-node 8 docs/examples/train_gpu.py --out run --steps 2000

The second command resumes from the checkpoint of the first, and enforces the rule. On several
hosts, add torchrun's --nnodes and --rdzv-endpoint, and put --out on shared storage. With --cpu the
same code runs without GPUs.
"""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import byzccl

FEATURES, CLASSES, BATCH = 64, 10, 256
SAVE_EVERY = 500


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--out", type=Path, required=True, help="the folder of the job's files")
    parser.add_argument("--steps", type=int, default=1000, help="default: %(default)s")
    parser.add_argument("--report-only", action="store_true", help="train with the plain mean")
    parser.add_argument("--cpu", action="store_true", help="use CPUs and Gloo")
    return parser.parse_args()


def batch_of(step: int, device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
    """Stands in for your data loader. Each rank must get other samples of the same distribution."""
    generator = torch.Generator().manual_seed(step * dist.get_world_size() + dist.get_rank())
    x = torch.randn(BATCH, FEATURES, generator=generator).to(device)
    return x, x[:, :CLASSES].argmax(1)


def main() -> None:
    args = parse()
    device = torch.device("cpu" if args.cpu else f"cuda:{os.environ['LOCAL_RANK']}")
    if not args.cpu:
        torch.cuda.set_device(device)
    dist.init_process_group("gloo" if args.cpu else "nccl")
    args.out.mkdir(parents=True, exist_ok=True)

    model = nn.Sequential(nn.Linear(FEATURES, 256), nn.GELU(), nn.Linear(256, CLASSES)).to(device)
    ddp = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(ddp.parameters(), lr=3e-3)
    robust = byzccl.robustify(
        ddp,
        against="faults",
        probe_every=100,
        enforce=not args.report_only,
        exclude_file=args.out / "bad_hosts",
    )
    byzccl.watch(robust, log=args.out / "run.jsonl", on_exceed="warn")

    checkpoint, first = args.out / "checkpoint.pt", 0
    if checkpoint.exists():
        state = torch.load(checkpoint, map_location="cpu")
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        if state["ranks"] == dist.get_world_size():  # It has a count for each rank.
            robust.load_state_dict(state["byzccl"])
        first = state["step"]

    for step in range(first, args.steps):
        x, y = batch_of(step, device)
        with torch.autocast(device.type, torch.bfloat16):
            loss = nn.functional.cross_entropy(ddp(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

        done = step + 1
        if dist.get_rank() == 0 and (done % SAVE_EVERY == 0 or done == args.steps):
            state = {
                "model": model.state_dict(),
                "optimizer": optimizer.state_dict(),
                "byzccl": robust.state_dict(),
                "ranks": dist.get_world_size(),
                "step": done,
            }
            partial = checkpoint.with_suffix(".partial")
            torch.save(state, partial)
            partial.replace(checkpoint)  # A crash never leaves half a checkpoint.
            print(f"step {done}: loss {loss.item():.3f}, altered {robust.altered}", flush=True)

    robust.watch.close()  # On a GPU, this reads the reports of the last steps.
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
