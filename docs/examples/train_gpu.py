# SPDX-License-Identifier: MIT
"""A complete job for GPUs: DDP or FSDP2, bfloat16, a run log, a file of bad hosts, checkpoints.

    torchrun --nproc-per-node 8 docs/examples/train_gpu.py --out run --report-only
    torchrun --nproc-per-node 8 docs/examples/train_gpu.py --out run --steps 2000

The second command resumes from the checkpoint of the first, and enforces the rule. On several
hosts, add torchrun's --nnodes and --rdzv-endpoint, and put --out on shared storage. With --cpu the
same code runs without GPUs.

If a device is confirmed as faulty or a wrong collective recurs, the enforcing job exits with the
code 86. Remove the cause and run the same command again: it resumes from a clean checkpoint.
"""

import argparse
import os
import sys
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.nn.parallel import DistributedDataParallel

import byzccl

FEATURES, CLASSES, BATCH = 64, 10, 256


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--out", type=Path, required=True, help="the folder of the job's files")
    parser.add_argument("--steps", type=int, default=1000, help="default: %(default)s")
    parser.add_argument("--report-only", action="store_true", help="train with the plain mean")
    parser.add_argument("--cpu", action="store_true", help="use CPUs and Gloo")
    parser.add_argument("--fsdp", action="store_true", help="use FSDP2 instead of DDP")
    parser.add_argument("--verify-every", type=int, default=100, help="default: %(default)s")
    parser.add_argument("--save-every", type=int, default=500, help="default: %(default)s")
    return parser.parse_args()


def batch_of(step: int, device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
    """Stands in for your data loader. Each rank must get other samples of the same distribution."""
    generator = torch.Generator().manual_seed(step * dist.get_world_size() + dist.get_rank())
    x = torch.randn(BATCH, FEATURES, generator=generator).to(device)
    return x, x[:, :CLASSES].argmax(1)


def gathered(state: Any) -> Any:
    """Whole tensors load on any number of ranks. Large models need torch.distributed.checkpoint."""
    if isinstance(state, dict):
        return {key: gathered(value) for key, value in state.items()}
    return state.full_tensor() if isinstance(state, DTensor) else state


def load_optimizer(optimizer: torch.optim.Optimizer, state: dict[str, Any]) -> None:
    optimizer.load_state_dict(state)
    for parameter, own in optimizer.state.items():
        if isinstance(parameter, DTensor):
            for key in ("exp_avg", "exp_avg_sq"):
                own[key] = distribute_tensor(own[key], parameter.device_mesh, parameter.placements)


def main() -> int:
    """Returns the exit code."""
    args = parse()
    device = torch.device("cpu" if args.cpu else f"cuda:{os.environ['LOCAL_RANK']}")
    if not args.cpu:
        torch.cuda.set_device(device)
    dist.init_process_group("gloo" if args.cpu else "nccl")
    args.out.mkdir(parents=True, exist_ok=True)

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(FEATURES, 256), nn.GELU(), nn.Linear(256, CLASSES)).to(device)
    log = args.out / "run.jsonl"
    saved = byzccl.newest_clean_checkpoint(args.out, log, allow_unchecked=True)
    state = torch.load(saved, map_location="cpu") if saved else {}
    if state:
        model.load_state_dict(state["model"])
    if args.fsdp:
        fully_shard(model, mesh=init_device_mesh(device.type, (dist.get_world_size(),)))
    parallel = model if args.fsdp else DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(parallel.parameters(), lr=3e-3)
    robust = byzccl.robustify(
        parallel,
        against="faults",
        verify_every=args.verify_every,
        enforce=not args.report_only,
        log=log,
        exclude_file=args.out / "bad_hosts",
        on_fault="warn" if args.report_only else "raise",
    )
    if state:
        load_optimizer(optimizer, state["optimizer"])
        robust.load_state_dict(state["byzccl"])

    def save(step: int, loss: float) -> None:
        whole = gathered({"model": model.state_dict(), "optimizer": optimizer.state_dict()})
        if dist.get_rank() == 0:
            partial = args.out / f"checkpoint-{step}.partial"
            torch.save(whole | {"byzccl": robust.state_dict(), "step": step}, partial)
            partial.replace(partial.with_suffix(".pt"))  # A crash never leaves half a checkpoint.
            print(f"step {step}: loss {loss:.3f}, altered {robust.altered}", flush=True)

    first, exit_code = state.get("step", 0), 0
    try:
        for step in range(first, args.steps):
            x, y = batch_of(step, device)
            with torch.autocast(device.type, torch.bfloat16):
                loss = nn.functional.cross_entropy(parallel(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            if (step + 1) % args.save_every == 0 or step + 1 == args.steps:
                save(step + 1, loss.item())
    except byzccl.FaultyDeviceError as error:
        exit_code = error.exit_code

    robust.watch.close()  # On a GPU, this reads the reports of the last steps.
    dist.barrier()
    return exit_code


if __name__ == "__main__":
    status = main()
    dist.destroy_process_group()  # Gloo can deadlock if a DDP model outlives this call.
    if status:
        sys.exit(status)
