# SPDX-License-Identifier: MIT
"""A complete job for GPUs: DDP or FSDP2, bfloat16, a run log, a file of bad hosts, checkpoints.

    torchrun --nproc-per-node 8 docs/examples/train_gpu.py --out run --report-only
    torchrun --nproc-per-node 8 docs/examples/train_gpu.py --out run --steps 2000

The second command resumes from the checkpoint of the first, and enforces the rule. On several
hosts, add torchrun's --nnodes and --rdzv-endpoint, and put --out on shared storage. With --cpu, or
without a GPU for each rank or a CUDA build of byzccl, the same code runs on the CPU. With
BYZCCL_SHARE_GPUS=1, one GPU serves several ranks.

The enforcing job trains on while its model is intact or can be repaired. Otherwise it exits with
the code 86, and its next run resumes from a clean checkpoint. torchrun can start that run itself:

    export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1
    torchrun --standalone --max-restarts 3 --nproc-per-node 8 docs/examples/train_gpu.py --out run
"""

import argparse
import shutil
import sys
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, fully_shard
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
    parser.add_argument(
        "--on-fault", choices=("raise_if_damaged", "raise"), default="raise_if_damaged"
    )
    parser.add_argument("--report-only", action="store_true", help="train with the plain mean")
    parser.add_argument("--cpu", action="store_true", help="use CPUs and Gloo")
    parser.add_argument("--fsdp", action="store_true", help="use FSDP2 instead of DDP")
    parser.add_argument("--verify-every", type=int, default=100, help="default: %(default)s")
    parser.add_argument("--save-every", type=int, default=500, help="default: %(default)s")
    parser.add_argument("--keep", type=int, default=3, help="newest checkpoints; default: 3")
    return parser.parse_args()


def batch_of(step: int, device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
    """Stands in for your data loader. Each rank must get other samples of the same distribution."""
    generator = torch.Generator().manual_seed(step * dist.get_world_size() + dist.get_rank())
    x = torch.randn(BATCH, FEATURES, generator=generator).to(device)
    return x, x[:, :CLASSES].argmax(1)


def sharded_state(model: nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))


def save(
    path: Path, model: nn.Module, optimizer: torch.optim.Optimizer, robust: Any, step: int
) -> None:
    """Saves a file, or a folder of shards. A crash never leaves half a checkpoint under `path`."""
    with robust.saving(path, all_ranks=True) as new:
        rest = {"byzccl": robust.state_dict(), "step": step}
        if isinstance(model, FSDPModule):
            dcp.save(sharded_state(model, optimizer) | rest, checkpoint_id=new)
        elif dist.get_rank() == 0:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
            torch.save(state | rest, new)


def delete_old(folder: Path, log: Path, keep: int) -> None:
    for old in byzccl.deletable_checkpoints(folder, log, pattern="checkpoint-*", keep=keep):
        shutil.rmtree(old) if old.is_dir() else old.unlink()


def load(
    path: Path, model: nn.Module, optimizer: torch.optim.Optimizer, rest: dict[str, Any]
) -> dict[str, Any]:
    """Loads either form on any number of ranks. The result has the saved values for `rest`."""
    if path.is_dir():
        dcp.load(state := sharded_state(model, optimizer) | rest, checkpoint_id=path)
        set_state_dict(
            model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
        )
        return state
    state = torch.load(path, map_location="cpu")
    for index, (name, own) in enumerate(model.named_parameters()):
        if isinstance(own, DTensor):  # A file has whole tensors.
            adam = state["optimizer"]["state"][index]
            for whole, key in (state["model"], name), (adam, "exp_avg"), (adam, "exp_avg_sq"):
                whole[key] = distribute_tensor(whole[key], own.device_mesh, own.placements)
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    return state


def main() -> int:
    """Returns the exit code."""
    args = parse()
    device = torch.device("cpu") if args.cpu else byzccl.choose_device()
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    if dist.get_rank() == 0:
        print(
            f"The job trains on {'the CPU' if device.type == 'cpu' else 'GPUs'}.", file=sys.stderr
        )
    args.out.mkdir(parents=True, exist_ok=True)

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(FEATURES, 256), nn.GELU(), nn.Linear(256, CLASSES)).to(device)
    log = args.out / "run.jsonl"
    saved = byzccl.newest_clean_checkpoint(args.out, log, allow_unchecked=True)
    if saved is None and byzccl.list_checkpoints(args.out, log):
        raise SystemExit("All checkpoints may be damaged. Use another --out to start from scratch.")
    if args.fsdp:
        fully_shard(model, mesh=init_device_mesh(device.type, (dist.get_world_size(),)))
    parallel = model if args.fsdp else DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(parallel.parameters(), lr=3e-3)
    robust = byzccl.robustify(
        parallel,
        enforce=not args.report_only,
        log=log,
        exclude_file=args.out / "bad_hosts",
        verify_every=args.verify_every,
        on_fault=None if args.report_only else args.on_fault,
    )

    first, exit_code = 0, 0
    try:
        if saved:
            state = load(saved, model, optimizer, {"byzccl": robust.state_dict(), "step": 0})
            robust.load_state_dict(state["byzccl"])
            first = state["step"]
        for step in range(first, args.steps):
            x, y = batch_of(step, device)
            with torch.autocast(device.type, torch.bfloat16):
                loss = nn.functional.cross_entropy(parallel(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            if (done := step + 1) % args.save_every == 0 or done == args.steps:
                path = args.out / f"checkpoint-{done}{'' if args.fsdp else '.pt'}"
                save(path, model, optimizer, robust, done)
                if dist.get_rank() == 0:
                    delete_old(args.out, log, args.keep)
                    print(f"step {done}: loss {loss:.3f}, altered {robust.altered}", flush=True)
        robust.watch.close()  # It reads the last reports, and inspects the model once more.
    except byzccl.FaultyDeviceError as error:
        exit_code = error.exit_code
        robust.watch.close()

    dist.barrier()
    return exit_code


if __name__ == "__main__":
    status = main()
    dist.destroy_process_group()  # Gloo can deadlock if a DDP model outlives this call.
    if status:
        sys.exit(status)
