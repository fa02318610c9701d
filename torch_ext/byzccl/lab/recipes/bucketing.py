# SPDX-License-Identifier: MIT
"""The experiment of the bucketing paper in which the attackers copy one honest worker."""

from __future__ import annotations

from byzccl._cli.views.html import Cell, Table
from byzccl.lab.experiment import Experiment, grid
from byzccl.lab.recipes.recipe import Recipe, rule_of
from byzccl.lab.results import Result, grouped, mean_of

# The paper takes three times as many steps at a third of this learning rate.
BASE = Experiment(workers=25, byzantine=5, attack="mimic", steps=200, lr=0.03, evaluations=1)
PARTITIONS = ["iid", "extreme"]
# The mean and the standard deviation of the accuracy in percent, for each of the partitions. They
# are from outputs/exp2/all/output in github.com/epfml/byzantine-robust-noniid-optimizer (0e27349).
PUBLISHED = {
    "mean": ((93.20, 0.21), (92.73, 0.32)),
    "krum": ((90.36, 0.25), (37.33, 6.78)),
    "median": ((90.80, 0.12), (64.27, 3.70)),
    "geometric_median(iterations=8)": ((92.92, 0.25), (78.93, 9.27)),
    "centered_clipping(tau=10,iterations=3)": ((93.16, 0.22), (91.53, 0.06)),
    "bucketing(s=2)+mean": ((93.17, 0.23), (92.67, 0.27)),
    "bucketing(s=2)+krum": ((91.64, 0.30), (53.15, 3.96)),
    "bucketing(s=2)+median": ((91.91, 0.24), (78.60, 3.15)),
    "bucketing(s=2)+geometric_median(iterations=8)": ((93.00, 0.23), (91.17, 0.51)),
    "bucketing(s=2)+centered_clipping(tau=10,iterations=3)": ((93.17, 0.23), (92.56, 0.21)),
}


def published(rule: str, partition: str) -> str:
    """The paper's accuracy, with the digits that its authors give."""
    mean, deviation = PUBLISHED[rule][PARTITIONS.index(partition)]
    return f"{mean:.2f} ± {deviation:.2f}"


def tables(results: list[Result]) -> list[Table]:
    rows = []
    for rule, mine in grouped(results, rule_of).items():
        runs, row = grouped(mine, lambda r: r.settings["partition"]), [Cell(rule)]
        for partition in PARTITIONS:
            ours = mean_of(runs[partition]).text if partition in runs else "-"
            row += [Cell(ours), Cell(published(rule, partition))]
        rows.append(row)
    head = ["rule", *(f"{name}: {whose}" for name in PARTITIONS for whose in ("lab", "paper"))]
    note = "The paper trains a CNN on MNIST, so compare the order of the rules, not their levels."
    return [Table("Accuracy under mimic, in percent", head, rows, note)]


RECIPE = Recipe(
    name="bucketing",
    title="Bucketing against mimic",
    question="What do attackers gain by copying an honest worker, and does bucketing undo it?",
    runs=grid(BASE, rule=list(PUBLISHED), partition=PARTITIONS),
    tables=tables,
    source="Karimireddy, He, Jaggi, ICLR 2022 (arXiv 2006.09365), as recorded in their repository.",
)
