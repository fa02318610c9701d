# SPDX-License-Identifier: MIT
"""The model's figures, and the tables of README.md."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Any

from benchmarks.harness.tables import table
from benchmarks.scaling import jobs, kernels, memory, overlap, steps
from benchmarks.scaling.seconds import (
    Cluster,
    duration,
    nccl_default,
    nccl_ring,
    through_card,
)
from benchmarks.scaling.steps import DDP, FSDP2, MOST_FUSED, SETTINGS, history_on_sketches, of_nccl
from benchmarks.scaling.traffic import ALGORITHMS, BY_NODE, ELEMENT, Job

MOST_VECTORS = 256
IN_NODE = (
    "sketched", "sharded", "ring", "fused ring", "fused sharded", "fused sharded, in place",
)  # fmt: skip
OVER_NODES = ("sketched", "sharded", "ring", "sketched" + BY_NODE, "sharded" + BY_NODE)
BUCKET = 6_250_000
"""Elements of a DDP bucket of 25 MB."""
RANKS = (16, 64, 256, 1024, 4096)
SIZES = tuple(10**k for k in (5, 6, 7, 8, 9, 12))
"""Elements of a vector."""


def number(value: float) -> str:
    """Formats a number with two significant digits, or all digits before the point."""
    return f"{value:,.0f}" if value >= 10 else f"{value:.1f}" if value >= 1 else f"{value:.2g}"


def percent(share: float) -> str:
    return f"{100 * share:,.0f} %"


def size(count: float) -> str:
    """Formats a number of bytes with its unit."""
    for unit in ("B", "KB", "MB", "GB"):
        if count < 999.5:
            return f"{number(count)} {unit}"
        count /= 1000
    return f"{number(count)} TB"


def is_accepted(algorithm: str, job: Job) -> bool:
    vectors = job.nodes if algorithm.endswith(BY_NODE) else job.n
    return vectors <= (MOST_FUSED if algorithm.startswith("fused") else MOST_VECTORS)


def cost(cluster: Cluster, algorithm: str, job: Job) -> dict[str, Any]:
    hops, took = ALGORITHMS[algorithm](job), duration(cluster, algorithm, job)
    return {
        "cluster": cluster.name, "n": job.n, "d": job.bytes / ELEMENT, "algorithm": algorithm,
        "accepted": is_accepted(algorithm, job), "seconds": took.total,
        "seconds_of_bytes": took.bytes, "seconds_of_latency": took.latency,
        "seconds_of_computing": took.computing,
        "of_nccl": took.total / nccl_default(cluster, job),
        "of_nccl_ring": took.total / nccl_ring(cluster, job),
        "bytes": sum(hop.total for hop in hops), "messages": sum(hop.messages for hop in hops),
        "bytes_of_card": sum(through_card(cluster, hop) for hop in hops),
    }  # fmt: skip


def figures(clusters: Iterable[Cluster]) -> list[dict[str, Any]]:
    return [
        cost(cluster, algorithm, cluster.job(n, d))
        for cluster in clusters for n in (2, 4, 8, *RANKS) for d in sorted((*SIZES, BUCKET))
        for algorithm in (OVER_NODES if n > cluster.gpus else IN_NODE)
    ]  # fmt: skip


def usual_jobs(cluster: Cluster) -> str:
    """Tabulates what each line adds to a step's time and to a GPU's memory."""
    krum, paired = partial(steps.with_rule, rule="krum"), "attackers, or `sharded`"

    def column(job: jobs.TrainingJob) -> dict[str, str]:
        summing = f"faults, {job.step.name}"
        own = steps.against_faults(cluster, job.ranks, job.largest)
        held = jobs.all_memory(cluster, job, summing, own) + jobs.VERIFICATION_BYTES

        def cell(setting: str, *models: Callable[..., steps.Cost | None]) -> str:
            """Gives the largest costs of the models."""
            costs = [model(cluster, job.ranks, job.step) for model in models]
            largest = [model(cluster, job.ranks, job.largest) for model in models]
            added = max(jobs.added_on_gpu(cluster, job, cost) for cost in costs)
            most = max(jobs.all_memory(cluster, job, setting, cost) for cost in largest)
            return f"{percent(added)}, {size(most)}"

        def setting_of(algorithm: str, unfused: str) -> str:
            path = steps.path_of(
                job.largest.job(cluster, job.ranks), job.largest, algorithm, "auto"
            )
            return unfused if path == algorithm else "fused"

        rules = "krum", "mda"
        sketched = [partial(steps.with_rule, rule=rule, algorithm="sketched") for rule in rules]
        filtered = [partial(history_on_sketches, rule=rule) for rule in rules]
        return {
            "assumed precision of the gradients": job.precision,
            "assumed time of a plain step": f"{number(1e3 * job.gpu_seconds)} ms",
            "`robustify(model)`": (
                f"{percent(jobs.faults_if_gpu_limits(cluster, job))}, {size(held)}"
            ),
            "the same, if the host limits the step": (
                f"{percent(jobs.faults_if_host_limits(cluster, job))}, {size(held)}"
            ),
            '`against="attackers"`': cell(paired, steps.against_attackers),
            'Krum or Brute, `algorithm="sketched"`': cell(summing, *sketched),
            "the same, with the filter (`history=True`)": cell(summing, *filtered),
            '`"krum(f=1)"`': cell(setting_of("sharded", paired), krum),
            '`"krum(f=1)", algorithm="ring"`': (
                cell(setting_of("ring", "`ring`"), partial(krum, algorithm="ring"))
            ),
        }

    columns = [column(job) for job in jobs.JOBS]
    head = [f"{job.name}, {job.step.name}, {job.ranks} GPUs" for job in jobs.JOBS]
    rows = [[row, *(cells[row] for cells in columns)] for row in columns[0]]
    return table(["estimated extra time and memory", *head], rows)


def with_overlap(cluster: Cluster) -> str:
    rows = [[name, *map(percent, shares)] for name, shares in overlap.estimates(cluster).items()]
    return table(["estimated extra time of Llama's step", "without overlap", "with overlap"], rows)


def nccl_memory() -> str:
    """Tabulates NCCL's allocations on each of 8 GPUs, for docs/reference/tuning.md."""
    limits = (0, 8, 4)
    rows = [
        [name, *(f"{memory.mebibytes(name, 8, max_channels=limit):,}" for limit in limits)]
        for name in memory.communicators(8)
    ]
    return table(["estimated MiB", "default", *(f"`max_channels={k}`" for k in limits[1:])], rows)


def whole_steps(cluster: Cluster) -> str:
    """Tabulates a step's time in each dtype as a multiple of NCCL's, and its extra memory."""
    sizes = (max(3, cluster.gpus), 8 * cluster.gpus)
    head, baseline = ["modelled step"], ["NCCL"]
    rows = {name: [name] for name in SETTINGS}
    for step in (DDP, FSDP2):
        head += [*(f"{step.name}, {n} GPUs" for n in sizes), "extra memory"]
        baseline += [*(f"{number(1e3 * of_nccl(cluster, n, step))} ms" for n in sizes), "-"]
        for name, setting in SETTINGS.items():
            typed = [replace(step, dtype=dtype) for dtype in kernels.ELEMENTS]
            costs = {
                n: [one for each in typed if (one := setting(cluster, n, each))] for n in sizes
            }
            for n in sizes:
                ratios = (number(one.seconds / of_nccl(cluster, n, step)) for one in costs[n])
                rows[name].append(" / ".join(ratios) or "-")
            held = [one.memory for n in sizes for one in costs[n]]
            rows[name].append(size(max(held)) if held else "-")
    return table(head, [baseline, *rows.values()])


def cost_without_plans(cluster: Cluster) -> str:
    """Tabulates Krum's default against `planned=True`, for steps of several sizes."""
    places = [
        (nodes * cluster.gpus, fused) for nodes, fused in ((1, "auto"), (1, "never"), (8, "auto"))
    ]

    def cell(step: steps.Step, n: int, fused: str) -> str:
        krum = partial(steps.with_rule, cluster, n, step, rule="krum", fused=fused)
        default, planned = krum(), krum(planned=True)
        if default is None or planned is None:
            return "-"
        more = 1e3 * (default.seconds - planned.seconds)
        return f"{default.seconds / planned.seconds:.2f} ({more:+.1f} ms)"

    sized = [replace(DDP, buckets=buckets) for buckets in (4, 20, DDP.buckets)]
    sized += [replace(FSDP2, bytes=count) for count in (4e6, 38e6, 100e6, FSDP2.bytes)]
    rows = [
        [f"{step.name}, {step.buckets} x {size(step.bytes)}", *(cell(step, *at) for at in places)]
        for step in sized
    ]
    head = [f"{n} GPUs" + ', `fused="never"`' * (fused == "never") for n, fused in places]
    return table(["modelled default against plans", *head], rows)


def direct_call(cluster: Cluster) -> str:
    """Tabulates a repeated all-reduce of 1 MiB with Krum, on one node and on eight."""
    rows = []
    for nodes, path in ((1, "fused sharded"), (8, "sharded")):
        job = Job(nodes * cluster.gpus, 2**20, cluster.gpus, "krum")
        ours = (duration(cluster, path, replace(job, planned=has)).total for has in (True, False))
        times = (nccl_default(cluster, job), *ours)
        rows.append([f"{job.n} GPUs", *(number(1e6 * each) for each in times)])
    return table(["modelled µs", "NCCL", "default", "`planned=False`"], rows)


def ways_to_select(cluster: Cluster) -> str:
    """Tabulates DDP's step with Krum, for docs/guide/all_reduce.md."""
    sizes = [nodes * cluster.gpus for nodes in (1, 2, 8)]
    ways = (
        ("sketched", True, "every rank's code", "none"),
        ("sketched", False, "every rank's code", "none"),
        ("sharded", True, "every rank's code", "1"),
        ("sharded", False, "each shard's owner, in part", "1 to 2"),
        ("ring", True, "every rank's code", "n"),
        ("ring", False, "no single rank", "n"),
    )
    checks = {"sketched": "", "sharded": ', integrity="audited"', "ring": ', integrity="checked"'}

    def cell(algorithm: str, is_default: bool, n: int) -> str:
        fused = "auto" if is_default else "never"
        step = steps.with_rule(cluster, n, DDP, rule="krum", algorithm=algorithm, fused=fused)
        if not is_default and algorithm == "sketched":
            step = history_on_sketches(cluster, n, DDP)
        elif not is_default and algorithm == "sharded":
            step = steps.against_attackers(cluster, n, DDP)
        if step is None:
            return "-"
        fuses = steps.path_of(DDP.job(cluster, n), DDP, algorithm, fused) != algorithm
        ratio = step.seconds / of_nccl(cluster, n, DDP)
        if not is_default and algorithm == "ring":  # Each bucket has a header and echoes.
            ratio += 2 * DDP.buckets * steps.round_among(cluster, n) / of_nccl(cluster, n, DDP)
        return f"{'' if is_default else 'over '}{number(ratio)}x{', fused' * fuses}"

    rows = []
    for algorithm, is_default, trusted, copies in ways:
        options = "none" if is_default else f"`history=True{checks[algorithm]}`"
        times = (cell(algorithm, is_default, n) for n in sizes)
        rows.append([f"`{algorithm}`", options, trusted, *times, copies])
    head = ["algorithm", "options", "it trusts", *(f"{n} GPUs" for n in sizes), "extra copies"]
    return table(head, rows, left=(0, 1, 2))


def page_tables(cluster: Cluster) -> list[str]:
    return [
        usual_jobs(cluster),
        with_overlap(cluster),
        whole_steps(cluster),
        cost_without_plans(cluster),
        direct_call(cluster),
    ]


def all_tables(cluster: Cluster) -> list[str]:
    ways = [ways_to_select(cluster)] if cluster.gpus > 1 else []
    return [nccl_memory(), *page_tables(cluster), *ways]
