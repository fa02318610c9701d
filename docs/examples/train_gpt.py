# SPDX-License-Identifier: MIT
"""Trains a small byte-level GPT with DDP or FSDP2 while one rank or its link is faulty.

    torchrun --nproc-per-node 4 docs/examples/train_gpt.py --fault spike
    torchrun --nproc-per-node 4 docs/examples/train_gpt.py --fault spike --rule none
    torchrun --nproc-per-node 4 docs/examples/train_gpt.py --fault kernel --bfloat16
    torchrun --nproc-per-node 4 docs/examples/train_gpt.py --fault flaky-link --fsdp
    torchrun --nproc-per-node 4 docs/examples/train_gpt.py --fault sign-flip --against attackers

The second command is plain DDP. On several hosts, add torchrun's --nnodes and --rdzv-endpoint.
The script trains on GPUs if each rank has one and byzccl was built with CUDA, and else on the CPU.
With BYZCCL_SHARE_GPUS=1, one GPU serves several ranks.
"""

import argparse
import logging
import math
import os
import sys
import sysconfig
import time
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzccl

CONTEXT, WIDTH, HEADS, LAYERS = 32, 64, 4, 2
LEARNING_RATE = 5e-3

FAULTS = {
    "none": "no fault",
    "spike": "one element is 1e6",
    "rare-spike": "one element is 1e6 in every 10th step",
    "bit-30": "bit 30 of one element is flipped",
    "bit-26": "bit 26 of one element is flipped",
    "layer-1000": "one matrix is 1,000 times too large",
    "layer-100": "one matrix is 100 times too large",
    "scale": "the gradient is 1.5 times too large",
    "garbage": "the tokens are random bytes",
    "sign-flip": "the gradient has the wrong sign",
    "zeros": "the gradient is zero",
    "stale": "the gradient is one step old",
    "device": "one activation's gradient is 0.01 % too large",
}
"""Python code causes these. A probe repeats that code, and verification does not see it."""
HARDWARE_FAULTS = {
    "kernel": "one matrix product in 10 has four wrong elements",
    "link": "what the rank sends in a collective arrives as zeros",
    "flaky-link": "in every 10th step, the rank's link flips bits of the gradients' sum",
}
ALL_FAULTS = FAULTS | HARDWARE_FAULTS
FAULTY_MATRIX = "blocks.1.mlp.1.weight"


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.qkv = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.projection = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x: Tensor) -> Tensor:
        q, k, v = self.qkv(x).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        heads = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.projection(heads.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class GPT(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(256, WIDTH)
        self.positions = nn.Parameter(torch.randn(CONTEXT, WIDTH))
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256))
        for parameter in self.parameters():
            if parameter.dim() == 2:
                nn.init.normal_(parameter, std=0.02)

    def forward(self, tokens: Tensor) -> Tensor:
        """Returns the loss, in nats per byte, of predicting each of [batch, CONTEXT + 1] tokens."""
        logits = self.head(self.blocks(self.embedding(tokens[:, :-1]) + self.positions))
        return F.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


class Fault:
    """Corrupts the gradients of one model while it is `active`, before they are reduced."""

    def __init__(self, kind: str, model: nn.Module) -> None:
        self.kind, self.active = kind, False
        self.previous: dict[str, Tensor] = {}
        # FSDP2 computes the gradients of the unsharded parameters, so those need the hooks.
        sharded = [part for part in model.modules() if isinstance(part, FSDPModule)]
        for part in sharded:
            part.unshard()
        for name, parameter in model.named_parameters():
            parameter.register_hook(lambda gradient, name=name: self.corrupt(name, gradient))
        for part in sharded:
            part.reshard()
        if kind == "device":
            model.blocks[1].mlp[1].register_forward_hook(self.corrupt_activation)

    def corrupt_activation(self, module: nn.Module, inputs: object, output: Tensor) -> None:
        if self.active and output.requires_grad:
            output.register_hook(lambda gradient: gradient * 1.0001)

    def corrupt(self, name: str, gradient: Tensor) -> Tensor:
        if not self.active:
            return gradient
        gradient = gradient.clone(memory_format=torch.contiguous_format)
        match self.kind.split("-"):
            case ["spike"] | ["rare", "spike"] if name == FAULTY_MATRIX:
                gradient.view(-1)[torch.randint(gradient.numel(), ())] = 1e6
            case ["bit", bit] if name == FAULTY_MATRIX:
                bits = gradient.view(-1).view(torch.int32)
                bits[torch.randint(gradient.numel(), ())] ^= 1 << int(bit)
            case ["layer", factor] if name == FAULTY_MATRIX:
                gradient *= int(factor)
            case ["scale"]:
                gradient *= 1.5
            case ["sign", "flip"]:
                gradient.neg_()
            case ["zeros"]:
                gradient.zero_()
            case ["stale"]:
                gradient, self.previous[name] = self.previous.get(name, gradient), gradient.clone()
        return gradient


def link_of(fault: str) -> byzccl.attack.DefectiveCollectives:
    """Returns a simulated link that works until its `rate` is set."""
    if fault == "flaky-link":
        sums = ["byzccl", "all_reduce", "reduce_scatter"]
        return byzccl.attack.DefectiveCollectives(0, sums, kind="bit_in_result")
    return byzccl.attack.DefectiveCollectives(0)


def link_fails(args: argparse.Namespace, step: int) -> bool:
    first, period = args.steps // 2 + 1, 10 if args.fault == "flaky-link" else 1
    return dist.get_rank() == args.faulty_rank and step in range(first, args.steps, period)


def read_text(path: Path | None) -> tuple[Tensor, Tensor]:
    """Returns the training set and the validation set as rows of CONTEXT + 1 bytes."""
    files = [path] if path else sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = bytearray(b"".join(file.read_bytes() for file in files))
    if len(text) < 20 * (CONTEXT + 1):
        sys.exit(f"The text has {len(text)} bytes, but at least {20 * (CONTEXT + 1)} are needed.")
    rows = torch.frombuffer(text, dtype=torch.uint8).unfold(0, CONTEXT + 1, CONTEXT + 1)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    held_out = min(512, len(rows) // 20)
    return rows[held_out:], rows[:held_out].long()


def optimizer_of(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95), fused=True)


def update(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, steps: int) -> None:
    warm_up = min(1, 10 * (step + 1) / steps)
    decay = 0.55 + 0.45 * math.cos(math.pi * step / steps)
    optimizer.param_groups[0]["lr"] = LEARNING_RATE * warm_up * decay
    # The usual defenses stay in place: clip the gradient, and skip a step that is not finite.
    if nn.utils.clip_grad_norm_(model.parameters(), 1.0).isfinite():
        optimizer.step()


def build(
    args: argparse.Namespace, device: torch.device
) -> tuple[nn.Module, torch.optim.Optimizer, byzccl.ddp.Robust | byzccl.fsdp.Robust | None]:
    torch.manual_seed(args.seed)
    model = GPT().to(device)
    if args.fsdp:
        mesh = dist.init_device_mesh(device.type, (dist.get_world_size(),))
        for part in (*model.blocks, model):
            fully_shard(part, mesh=mesh)
    else:
        model = DistributedDataParallel(model)
    optimizer = optimizer_of(model)
    if args.rule == "none":
        return model, optimizer, None
    names = ("rule", "algorithm", "ranks_per_voter", "enforce", "probe_every")
    given = {name: value for name in names if (value := getattr(args, name)) is not None}
    # This call is all that byzccl adds. A real job would omit on_fault, and stop for damage.
    robust = byzccl.robustify(
        model, against=args.against, verify_every=args.verify_every, on_fault="warn", **given
    )
    return model, optimizer, robust


def train(
    args: argparse.Namespace,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    rows: Tensor,
    steps: range,
) -> Iterator[tuple[int, Tensor]]:
    """Yields each step with this rank's loss.

    The fault begins after the middle step. With the defaults, it thus just misses a check.
    """
    rank, world_size = dist.get_rank(), dist.get_world_size()
    device = next(model.parameters()).device
    fault = Fault(args.fault, getattr(model, "module", model))
    kernels = byzccl.attack.DefectiveKernels(rate=0.1, device=device, seed=args.seed)
    period = 10 if args.fault == "rare-spike" else 1
    for step in steps:
        fault.active = rank == args.faulty_rank and step > args.steps // 2 and step % period == 0
        torch.default_generator.manual_seed((args.seed * args.steps + step) * world_size + rank)
        tokens = rows[torch.randint(len(rows), (args.batch,))].long()
        if fault.active and fault.kind == "garbage":
            tokens = torch.randint_like(tokens, 256)

        optimizer.zero_grad()
        with kernels if fault.active and fault.kind == "kernel" else nullcontext():
            with torch.autocast(device.type, torch.bfloat16, args.bfloat16):
                loss = model(tokens.to(device))
            loss.backward()
        update(model, optimizer, step, args.steps)
        yield step, loss.detach()


@torch.no_grad()
def validate(model: nn.Module, rows: Tensor) -> float:
    """Under FSDP2, all ranks must call it."""
    return float(getattr(model, "module", model)(rows.to(next(model.parameters()).device)))


def compare_replicas(model: nn.Module) -> str:
    bits = nn.utils.parameters_to_vector(model.parameters()).detach().view(torch.int32)
    replicas = [torch.empty_like(bits) for _ in range(dist.get_world_size())]
    dist.all_gather(replicas, bits)
    return "bitwise identical" if all(map(bits.equal, replicas)) else "different"


def show_progress(done: int, total: int, loss: Tensor) -> None:
    """Redraws one line on a terminal, and prints ten lines to a file."""
    redraw = sys.stdout.isatty() and done < total
    if redraw or 10 * done % total < 10:
        bar = "#" * (30 * done // total)
        line = f"[{bar:.<30}] step {done}/{total}, loss {loss:.3f}"
        print(line, end="\r" if redraw else "\n", flush=True)


def parse(argv: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="faults:\n" + "\n".join(f"  {name:12}{text}" for name, text in ALL_FAULTS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--against", default="faults", choices=("faults", "attackers"), help="default: %(default)s")
    add("--rule", help='replaces the rule that byzccl chooses; "none" is plain DDP')
    add("--algorithm", help="sketched, sharded or ring; default: that of the recipe")
    add("--ranks-per-voter", type=lambda text: text if text == "node" else int(text),
        metavar="N", help='how many consecutive ranks vote as one, or "node"')  # fmt: skip
    add("--verify-every", type=int, metavar="STEPS", help="default: 100, unless probes are chosen")
    add("--probe-every", type=int, metavar="STEPS", help="confirms faults in Python code")
    add("--fsdp", action="store_true", help="shard the model with FSDP2 instead of using DDP")
    add("--bfloat16", action="store_true", help="compute under autocast")
    add("--no-enforce", dest="enforce", action="store_false", help="only report; use the mean")
    add("--fault", default="none", choices=ALL_FAULTS, metavar="FAULT", help="begins halfway")
    add("--faulty-rank", default=1, type=int, metavar="RANK", help="default: %(default)s")
    add("--steps", default=600, type=int, help="default: %(default)s")
    add("--batch", default=16, type=int, help="sequences per rank; default: %(default)s")
    add("--seed", default=0, type=int)
    add("--text", type=Path, metavar="FILE", help="default: the sources of Python's library")
    args = parser.parse_args(argv)
    if "WORLD_SIZE" not in os.environ:
        parser.error("start this script with torchrun")
    if args.fault != "none" and args.faulty_rank not in range(int(os.environ["WORLD_SIZE"])):
        parser.error(f"there is no rank {args.faulty_rank}")
    if min(args.steps, args.batch) < 1:
        parser.error("--steps and --batch must be positive")
    if args.text and not args.text.is_file():
        parser.error(f"{args.text} is not a file")
    if args.verify_every is None and args.probe_every is not None:
        args.verify_every = 0
    return args


def main() -> None:
    args = parse()
    logging.basicConfig(format="%(name)s: %(message)s")
    logging.getLogger("byzccl").setLevel(logging.INFO)
    device = byzccl.choose_device()
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    if dist.get_rank() == 0:
        print(
            f"The job trains on {'the CPU' if device.type == 'cpu' else 'GPUs'}.", file=sys.stderr
        )
    training_rows, validation_rows = read_text(args.text)
    link = link_of(args.fault)
    with link if args.fault.endswith("link") else nullcontext():
        model, optimizer, robust = build(args, device)
        start = time.perf_counter()
        for step, loss in train(args, model, optimizer, training_rows, range(args.steps)):
            if dist.get_rank() == 0:
                show_progress(step + 1, args.steps, loss)
            link.rate = link_fails(args, step + 1)
    seconds = time.perf_counter() - start

    if robust:
        robust.watch.close()  # On a GPU, this reads the reports of the last steps.
    validation_loss = validate(model, validation_rows)
    replicas = None if args.fsdp else compare_replicas(model)
    if dist.get_rank() == 0:
        print(f"validation loss: {validation_loss:.3f} nats per byte")
        print(f"time per step: {1000 * seconds / args.steps:.1f} ms")
        if replicas:
            print("replicas:", replicas)
        if robust:
            suspects = [f"{suspect} {suspect.reason}" for suspect in robust.suspects()]
            print("suspects:", "; ".join(suspects) or "none")
            faulty = [str(rank) for rank in robust.watch.ranks() if rank.verdict == "device"]
            print("faulty devices:", ", ".join(faulty) or "none")
            if robust.metrics()["byzccl/wrong_collectives"]:
                for name in ("wrong_sums", "discarded_sums", "last_clean_step"):
                    print(f"{name.replace('_', ' ')}: {robust.metrics()[f'byzccl/{name}']:.0f}")
            print("altered steps of each rank:", *robust.altered)
    dist.barrier()


if __name__ == "__main__":
    main()
    dist.destroy_process_group()  # Gloo can deadlock if a DDP model outlives this call.
