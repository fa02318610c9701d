# SPDX-License-Identifier: MIT
"""The model's figures, and the tables of docs/internals/scaling.md."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from benchmarks.harness.results import STORED, read
from benchmarks.harness.tables import table
from benchmarks.scaling import jobs, kernels, memory, steps
from benchmarks.scaling.seconds import (
    Cluster,
    duration,
    nccl_default,
    nccl_ring,
    seconds,
    through_card,
)
from benchmarks.scaling.steps import DDP, FSDP2, MOST_FUSED, SETTINGS, history_on_sketches, of_nccl
from benchmarks.scaling.traffic import ALGORITHMS, BY_NODE, ELEMENT, Job

MOST_VECTORS = 256
MOST_LEFT_OUT = 31  # the largest f of mda
IN_NODE = (
    "sketched", "sharded", "ring", "fused ring", "fused sharded", "fused sharded, in place",
)  # fmt: skip
OVER_NODES = ("sketched", "sharded", "ring", "sketched" + BY_NODE, "sharded" + BY_NODE)
BUCKET, GRADIENT = 6_250_000, 10**9
"""Elements of a DDP bucket of 25 MB, and of a gradient of 4 GB."""
RANKS = (16, 64, 256, 1024, 4096)
SIZES = tuple(10**k for k in (5, 6, 7, 8, 9, 12))
"""Elements of a vector."""


def number(value: float) -> str:
    """Formats a number with two significant digits, or all digits before the point."""
    return f"{value:,.0f}" if value >= 10 else f"{value:.1f}" if value >= 1 else f"{value:.2g}"


def size(count: float) -> str:
    """Formats a number of bytes with its unit."""
    for unit in ("B", "KB", "MB", "GB"):
        if count < 999.5:
            return f"{number(count)} {unit}"
        count /= 1000
    return f"{number(count)} TB"


def power(d: float) -> str:
    return f"{d:.2e}".replace(".00", "").replace("+0", "").replace("+", "")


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
    """Tabulates for the README what each line adds to a step's time and to a GPU's memory."""
    krum, paired = partial(steps.with_rule, rule="krum"), "attackers, or `sharded`"

    def percent(share: float) -> str:
        return f"{100 * share:,.0f} %"

    def column(job: jobs.TrainingJob) -> dict[str, str]:
        own = steps.against_faults(cluster, job.ranks, job.largest)
        held = jobs.all_memory(cluster, job, f"faults, {job.step.name}", own)
        held += jobs.VERIFICATION_BYTES
        cells = {
            "assumed time of a plain step": f"{number(1e3 * job.gpu_seconds)} ms",
            '`against="faults", verify_every=100`': (
                f"{percent(jobs.faults_if_gpu_limits(cluster, job))}, {size(held)}"
            ),
            "the same, if the host limits the step": (
                f"{percent(jobs.faults_if_host_limits(cluster, job))}, {size(held)}"
            ),
        }

        def setting_of(algorithm: str, unfused: str) -> str:
            path = steps.path_of(
                job.largest.job(cluster, job.ranks), job.largest, algorithm, "auto"
            )
            return unfused if path == algorithm else "fused"

        ring = partial(krum, algorithm="ring")
        for name, model, setting in (
            ('`against="attackers"`', partial(steps.against_attackers), paired),
            ('`"krum(f=1)"`', krum, setting_of("sharded", paired)),
            ('`"krum(f=1)", algorithm="ring"`', ring, setting_of("ring", "`ring`")),
        ):
            added = jobs.added_on_gpu(cluster, job, model(cluster, job.ranks, job.step))
            held = jobs.all_memory(cluster, job, setting, model(cluster, job.ranks, job.largest))
            cells[name] = f"{percent(added)}, {size(held)}"
        return cells

    columns = [column(job) for job in jobs.JOBS]
    head = [f"{job.name}, {job.step.name}, {job.ranks} GPUs" for job in jobs.JOBS]
    rows = [[name, *(cells[name] for cells in columns)] for name in columns[0]]
    return table(["estimated extra time and memory", *head], rows)


def nccl_memory() -> str:
    """Tabulates NCCL's allocations on each of 8 GPUs, for docs/reference/gpu.md."""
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


def kernel_times(cluster: Cluster) -> str:
    """Tabulates microseconds for a bucket's bytes. Those that instructions limit are bold."""
    sizes = (1, 8, 16, 32, 64)

    def time(step: str, n: int, dtype: str) -> str:
        moving, issuing = kernels.bounds(cluster.device, step, n, DDP.bytes / n, dtype)
        return f"**{number(1e6 * issuing)}**" if issuing > moving else number(1e6 * moving)

    def cell(step: str, n: int) -> str:
        if (n == 1) != (step in kernels.OF_ONE_VECTOR):
            return "-"
        if step in kernels.SELECTORS:
            return f"**{number(1e6 * kernels.selecting(step, n))}**"
        return " / ".join(time(step, n, dtype) for dtype in kernels.ELEMENTS)

    rows = [[f"`{step}`", *(cell(step, n) for n in sizes)] for step in kernels.KERNELS]
    return table(["modelled kernel, µs", *(f"n = {n}" for n in sizes)], rows)


def in_a_node(cluster: Cluster) -> str:
    """Tabulates times as multiples of NCCL's default sum and, in brackets, of its ring."""
    rows = []
    for d in sorted((*SIZES, BUCKET)):
        job = cluster.job(cluster.gpus, d)
        row = [f"{power(d)}, {size(job.bytes)}", number(1e3 * nccl_default(cluster, job))]
        for algorithm in IN_NODE:
            one = cost(cluster, algorithm, job)
            text = f"{number(one['of_nccl'])} ({number(one['of_nccl_ring'])})"
            row.append(text if one["accepted"] else f"*{text}*")
        rows.append(row)
    return table([f"NVLink, {cluster.gpus} ranks", "NCCL, ms", *IN_NODE], rows)


def overview(clusters: Sequence[Cluster]) -> str:
    """Tabulates multiples of NCCL's default sum, for a whole gradient and for a step's bucket."""
    first = clusters[0]
    places = [("NVLink", first, first.gpus)] if first.gpus > 1 else []
    places += [(cluster.name, cluster, n) for cluster in clusters for n in RANKS[:3]]
    algorithms = [algorithm for algorithm in OVER_NODES if algorithm != "ring"]
    unplanned = ("sketched", "sharded")
    rows = []
    for d in (GRADIENT, BUCKET):
        for name, cluster, n in places:
            job = cluster.job(n, d, ends=d == GRADIENT)
            plain = nccl_default(cluster, job)
            cells = [
                f"{seconds(cluster, algorithm, job) / plain:.2f}"
                if job.far or algorithm in IN_NODE
                else "-"
                for algorithm in algorithms
            ]
            agreed = replace(job, planned=False)
            cells += [number(seconds(cluster, one, agreed) / plain) for one in unplanned]
            rows.append([f"{size(job.bytes)}, {name}, {n} ranks", number(1e3 * plain), *cells])
    columns = [*algorithms, *(f"{one}, not planned" for one in unplanned)]
    return table(["modelled call", "NCCL, ms", *columns], rows)


def pays_from(cluster: Cluster, n: int, one: str, other: str) -> str:
    """Returns the vector size from which, or up to which, `one` is faster than `other`."""
    sizes = [digit * 10**k for k in range(3, 13) for digit in (1, 2, 5)]
    jobs = [cluster.job(n, count / ELEMENT) for count in sizes]
    slower = [seconds(cluster, one, job) >= seconds(cluster, other, job) for job in jobs]
    if not any(slower):
        return "always"
    first = slower.index(True)
    if first > 0 and all(slower[first:]):
        return f"up to {size(sizes[first - 1])}"
    last = max(k for k, is_slower in enumerate(slower) if is_slower)
    return "never" if last + 1 == len(sizes) else size(sizes[last + 1])


def where_it_pays(clusters: Sequence[Cluster]) -> str:
    pairs = (
        ("sharded", "ring"), ("fused sharded", "sharded"), ("fused ring", "ring"),
        ("sketched", "sharded"), ("sharded" + BY_NODE, "sharded"),
        ("sketched" + BY_NODE, "sketched"),
    )  # fmt: skip
    places = [("NVLink", clusters[0], n) for n in (2, 8) if n <= clusters[0].gpus]
    places += [(cluster.name, cluster, n) for cluster in clusters for n in (16, 64, 256)]
    rows = []
    for one, other in pairs:
        row = [f"{one} before {other}"]
        for _, cluster, n in places:
            possible = OVER_NODES if n > cluster.gpus else IN_NODE
            both = one in possible and other in possible
            row.append(pays_from(cluster, n, one, other) if both else "-")
        rows.append(row)
    return table(["", *(f"{name}, {n}" for name, _, n in places)], rows)


def selecting(rule: str, n: int) -> str:
    """Returns the measured ms, or extrapolates as n^2 log n, since each row of D is sorted."""
    found = {
        int(name[1]): row["real_time"] / 1e3  # from microseconds
        for row in read(STORED / "kernels.json").rows
        if (name := re.match(rf"select/{rule}/float32/n:(\d+)/", row["name"]))
    }
    most = max(found)
    if n in found:
        return number(found[n])
    grown = found[most] * (n / most) ** 2 * math.log(n) / math.log(most)
    return f"about {number(float(f'{grown:.2g}'))}"


def selection(cluster: Cluster) -> str:
    rows = []
    for n in (8, 64, 256, 1024, 4096):
        job = Job(n, 0, n)
        sums = job.sums * (n - 1)
        rows.append([
            f"{n:,}" if n <= MOST_VECTORS else f"*{n:,}*", size(8 * n * n), size(sums),
            power(float(f"{n * sums / (2 * ELEMENT * (n - 1)):.0e}")), selecting("krum", n),
            selecting("mda", n), str(min(MOST_LEFT_OUT, (n - 1) // 2)),
            number(2e3 * (n - 1) * cluster.message),
        ])  # fmt: skip
    return table(
        ["n", "D", "sums sent by a rank", "as much as its vector at d", "krum decides, ms",
         "mda decides, ms", "largest f of mda", "headers and echoes, ms"], rows,
    )  # fmt: skip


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


def page_tables(clusters: Sequence[Cluster]) -> list[str]:
    first = clusters[0]
    return [
        whole_steps(first),
        cost_without_plans(first),
        overview(clusters),
        kernel_times(first),
        selection(first),
    ]


def all_tables(clusters: Sequence[Cluster]) -> list[str]:
    first = clusters[0]
    within = [in_a_node(first), ways_to_select(first)] if first.gpus > 1 else []
    return [
        usual_jobs(first),
        nccl_memory(),
        *page_tables(clusters),
        *within,
        where_it_pays(clusters),
    ]
