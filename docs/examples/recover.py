# SPDX-License-Identifier: MIT
"""Training that continues when processes are killed, and takes them back when they restart.

python docs/examples/recover.py --store & store=$!
for rank in 0 1 2 3 4; do
  (until python docs/examples/recover.py --rank $rank; do sleep 1; done) & workers="$workers $!"
done
wait $workers; kill $store
"""

import argparse
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl


def parse(arguments: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    role = parser.add_mutually_exclusive_group(required=True)
    role.add_argument("--store", action="store_true", help="host the store, and do not train")
    role.add_argument("--rank", type=int)
    parser.add_argument("--size", type=int, default=5)
    parser.add_argument("--host", default="127.0.0.1", help="of the store")
    parser.add_argument("--port", type=int, default=29500)
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--timeout", type=float, default=60, help="in seconds")
    parser.add_argument(
        "--checkpoint", type=Path, default="checkpoint.pt", help="on shared storage"
    )
    return parser.parse_args(arguments)


def train(args: argparse.Namespace) -> None:
    torch.manual_seed(0)  # the same start, and the same answer to learn, in every process
    model = torch.nn.Linear(8, 1)
    answer = torch.randn(8, 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.steps)

    def save(step: int) -> None:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
        partial = args.checkpoint.with_suffix(f".{args.rank}")
        torch.save(state, partial)
        partial.replace(args.checkpoint)  # a kill never leaves half a checkpoint

    first = 0
    if args.checkpoint.exists():  # it matters only if no process has survived
        state = torch.load(args.checkpoint)
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        first = state["step"]
    if first >= args.steps:
        return

    robust: byzccl.ddp.Robust
    may_save = True

    def on_join(joined: byzccl.ddp.Robust, step: int) -> None:
        nonlocal robust
        robust = joined

    def is_sound() -> bool:
        try:
            return robust.check_model(args.timeout)
        except byzccl.Error:  # a process has failed, which the next collective reports
            return False

    def take_step(
        ddp: DistributedDataParallel, optimizer: torch.optim.Optimizer, step: int
    ) -> None:
        nonlocal may_save
        data = torch.Generator().manual_seed(step * args.size + args.rank)
        x = torch.randn(32, 8, generator=data)
        loss = (ddp(x) - x @ answer).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if (step + 1) % 5 == 0:
            total = loss.detach().clone()
            dist.all_reduce(total)
            if dist.get_rank() == 0:
                print(f"step {step + 1}: loss {total / dist.get_world_size():.4f}", flush=True)
        if (step + 1) % 10 == 0 or step + 1 == args.steps:
            may_save = is_sound()
            if may_save and dist.get_rank() == 0 and step + 1 < args.steps:
                save(step + 1)
            dist.barrier()

    store = dist.TCPStore(args.host, args.port)
    rendezvous = byzccl.Rendezvous(store, args.rank, args.size, args.timeout)
    rendezvous.train(
        model, optimizer, take_step, args.steps,
        step=first, scheduler=scheduler, on_join=on_join,
    )  # fmt: skip
    if may_save:
        save(args.steps)
    dist.destroy_process_group()


def main() -> None:
    args = parse()
    if args.store:
        _store = dist.TCPStore(args.host, args.port, is_master=True, wait_for_workers=False)
        signal.pause()
    else:
        train(args)


if __name__ == "__main__":
    main()
