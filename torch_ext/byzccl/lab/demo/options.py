# SPDX-License-Identifier: MIT
"""The demo's command line."""

from __future__ import annotations

import argparse

from byzccl import attack as adversaries
from byzccl._base.user_input import user_path
from byzccl.lab import model, spelling
from byzccl.lab.adversary import LABEL_FLIP
from byzccl.lab.demo.runs import DemoSettings
from byzccl.lab.experiment import ALL_REDUCES

RULES = [
    "mean",
    "krum",
    "multi_krum",
    "mda",
    "median",
    "trimmed_mean",
    "geometric_median",
    "guarded_mean",
    "bulyan",
]
ATTACKS = ["none", "sign_flip(scale=10)", "alie(z=1.5)", "nan"]
TOUR = {
    "workers": 7,  # Bulyan needs seven ranks for one attacker.
    "byzantine": 1,
    "rules": ["mean", "krum", "brute", "bulyan", "attackers"],
    "attack": ["none", "sign_flip(scale=10)"],
    "algorithm": "ring",
}


class Tour(argparse.Action):
    """Stands for the flags of TOUR, so that later flags override them."""

    def __call__(self, parser: object, namespace: object, *_: object, **__: object) -> None:
        vars(namespace).update(TOUR, tour=True)


class Help(argparse.ArgumentDefaultsHelpFormatter, argparse.RawDescriptionHelpFormatter):
    """Shows each option's default and keeps the formatting of the list of attacks."""


def known_attacks() -> list[tuple[str, str]]:
    """Every attack as it may be written, with its description."""
    listed = [(info.signature, info.description) for info in adversaries.attacks()]
    return [*listed, (LABEL_FLIP, "honest gradients of labels 9 - y: poisoned data")]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Adds the demo's flags."""
    d = DemoSettings()
    parser.formatter_class = Help
    parser.epilog = "attacks, with their defaults (formulas: docs/reference/attacks.md):\n"
    parser.epilog += "\n".join(f"  {name:36} {text}" for name, text in known_attacks())
    add = parser.add_argument

    def choice(flag: str, known: tuple[str, ...], default: str) -> None:
        add(flag, type=lambda text: spelling.one_of(text, known), choices=known, default=default)

    add(
        "--tour",
        action=Tour,
        nargs=0,
        default=False,
        help="what `make demo` runs: Krum, Brute, Bulyan and the attackers' recipe on 7 ranks, and "
        "then a faulty device and link; give it before the flags that change it",
    )
    add("--workers", type=int, default=d.workers, help="processes, one rank each")
    add("--byzantine", type=int, default=d.byzantine, help="how many of them, the last ranks, lie")
    add(
        "--attack",
        nargs="+",
        type=spelling.attack,
        default=ATTACKS,
        metavar="ATTACK",
        help="text such as alie(z=1.5); see the list below",
    )
    add(
        "--rules",
        nargs="+",
        type=spelling.rule,
        default=RULES,
        metavar="RULE",
        help="names, text such as krum(f=1), or a recipe (faults, attackers); mean is plain DDP",
    )
    choice("--algorithm", ALL_REDUCES, d.algorithm)
    add("--steps", type=int, default=d.steps, help="training steps in each run")
    add("--batch", type=int, default=d.batch, help="pictures for each rank and step")
    add("--lr", type=float, default=d.lr, help="initial learning rate")
    add("--momentum", type=float, default=d.momentum)
    choice("--model", model.MODELS, d.model)
    choice("--data", ("auto", "fashion-mnist", "digits", "synthetic"), d.data)
    add("--data-folder", type=user_path, help="the files of Fashion-MNIST, instead of Debian's")
    choice("--device", ("cpu", "cuda"), d.device)
    add("--seed", type=int, default=d.seed)
    add("--out", type=user_path, default="demo-out", help="folder for the results")
    add("--json", action="store_true", help="print results.json, and the rest to standard error")
