# SPDX-License-Identifier: MIT
"""Prints the tables of README.md, or gives the figures of single calls as JSON.

    python -m benchmarks.scaling
    python -m benchmarks.scaling --cluster 4 2 25    # nodes of 4 GPUs and 2 NICs of 25 GB/s

The page also says how the model works, and how far to trust it.
"""

from __future__ import annotations

import argparse
import json
from dataclasses import replace

from benchmarks.scaling import tables
from benchmarks.scaling.kernels import DEVICES
from benchmarks.scaling.seconds import CLUSTERS, GB, US, Cluster


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scaling")
    parser.add_argument(
        "--cluster", nargs=3, type=float, metavar=("GPUS", "CARDS", "RATE"),
        help="GPUs and network cards of a node, and GB/s of a card, instead of the page's clusters",
    )  # fmt: skip
    parser.add_argument(
        "--message", type=float, metavar="US", help="a processor's time for a small message"
    )
    parser.add_argument("--device", choices=DEVICES, default="H100")
    parser.add_argument("--unplanned", action="store_true", help="without the option planned")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    clusters = CLUSTERS
    if options.cluster:
        gpus, cards, rate = options.cluster
        clusters = (Cluster("yours", int(gpus), int(cards), rate * GB),)
    if options.message is not None:
        clusters = tuple(replace(one, message=options.message * US) for one in clusters)
    clusters = tuple(
        replace(one, planned=not options.unplanned, device=DEVICES[options.device])
        for one in clusters
    )
    if options.json:
        print(json.dumps(tables.figures(clusters)))
    else:
        print("\n\n".join(tables.all_tables(clusters[0])))


if __name__ == "__main__":
    main()
