# SPDX-License-Identifier: MIT
"""A rule of your own trains on Fashion-MNIST over the ring, beside Krum and an attacker.

torchrun --nproc-per-node 5 docs/examples/own_rule.py
"""

import argparse

import torch
import torch.distributed as dist
import torch.nn.functional as F

import byzccl
from byzccl.lab import data


@byzccl.register_rule("central")
def central(distances, f):
    """Averages the n - f vectors that are nearest to the most central one."""
    n = len(distances)
    centre = distances.sqrt().sum(1).argmin()
    nearest = distances[centre].argsort(stable=True)[: n - f]
    weights = torch.zeros(n)
    weights[nearest] = 1
    return weights


@torch.compile(fullgraph=True)
def step(model, x, y, factor, rule, group):
    """One step of SGD for a linear classifier. This rank sends `factor` times its gradient."""
    gradient = factor * torch.func.grad(lambda w: F.cross_entropy(x @ w, y))(model)
    return model - 0.1 * torch.ops.byzccl.all_reduce(gradient, rule, group, algorithm="ring")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=500)
    parser.add_argument("--data", default="fashion-mnist", help="a data set of the lab")
    args = parser.parse_args()
    dist.init_process_group("gloo")
    rank, n, group = dist.get_rank(), dist.get_world_size(), dist.group.WORLD.group_name
    dataset = data.load(args.data)
    x = torch.tensor(dataset.train_images[rank::n]).flatten(1)
    y = torch.tensor(dataset.train_labels[rank::n])
    factor = torch.tensor(-10.0 if rank == n - 1 else 1.0)  # The last rank attacks.

    for rule in ("mean", "krum(f=1)", "central(f=1)"):
        torch.manual_seed(rank)
        model = torch.zeros(x.size(1), dataset.classes)
        for _ in range(args.steps):
            batch = torch.randint(len(x), (32,))
            model = step(model, x[batch], y[batch], factor, rule, group)
        if rank == 0:
            guesses = (torch.tensor(dataset.test_images).flatten(1) @ model).argmax(1)
            print(f"{rule}: accuracy {(guesses.numpy() == dataset.test_labels).mean():.2f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
