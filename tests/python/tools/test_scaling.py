# SPDX-License-Identifier: MIT
"""The scaling model's traffic matches the collectives, and the docs contain its tables.

tests/cpp/collective/message_count_test.cpp checks the counts in tests/counted_traffic.json, and
tests/cuda/planned_test.cpp those in tests/counted_launches.json.
"""

from __future__ import annotations

import inspect
import json
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path

import pytest
import torch

import byzccl
from benchmarks import gpu_kernels
from benchmarks.scaling import kernels, overlap, steps, tables, traffic
from benchmarks.scaling.kernels import DEVICES, Device
from benchmarks.scaling.memory import NcclCommunicator
from benchmarks.scaling.seconds import (
    CLUSTERS,
    counted,
    duration,
    nccl_default,
    nccl_groups,
    through_card,
)
from benchmarks.scaling.traffic import ALGORITHMS, BY_NODE, Job
from byzccl._training import setting
from byzccl.options import DdpKeywords

TESTS = Path(__file__).parents[2]
PAGE = TESTS.parent / "benchmarks" / "scaling" / "README.md"
COUNTED = json.loads((TESTS / "counted_traffic.json").read_text())


@pytest.mark.parametrize("row", COUNTED, ids=lambda c: f"{c['algorithm']}-{c['n']}-{c['d']}")
def test_a_rank_sends_what_was_counted(row: dict, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(traffic, "CHUNK", 4 << 20)  # The counts use the chunk size for CPU tensors.
    n = row["n"]
    gpus = row.get("ranks_per_voter", n)
    job = Job(n, 4 * row["d"], gpus, row["rule"].partition("(")[0], planned=False)
    hops = ALGORITHMS[row["algorithm"] + BY_NODE * (gpus < n)](job)
    assert sum(hop.messages for hop in hops) == row["messages"]
    assert sum(hop.total for hop in hops) == row["bytes"]


@pytest.mark.parametrize("name", tables.OVER_NODES)
@pytest.mark.parametrize("ends", [True, False])
def test_a_planned_call_has_the_nccl_groups_that_were_counted(name: str, ends: bool) -> None:
    n, gpus = (6, 2) if BY_NODE in name else (3, 3)
    job = Job(n, 700 * n * 4, gpus, ends=ends)
    assert nccl_groups(name, job) == counted(name, job, "nccl_groups")


def test_a_bucket_against_faults_takes_five_kernels_and_two_nccl_calls() -> None:
    bucket = Job(8, 25e6, 8, ends=False)
    kinds = ("kernels", "copies", "nccl_groups")
    assert [counted("sketched", bucket, kind) for kind in kinds] == [5, 0, 2]


@pytest.mark.parametrize("algorithm", ["sharded", "sketched"])
def test_a_node_of_one_gpu_is_an_ordinary_voter(algorithm: str) -> None:
    cluster = replace(CLUSTERS[0], gpus=1, cards=1)
    job = cluster.job(8, 10**6)
    assert duration(cluster, algorithm + BY_NODE, job) == duration(cluster, algorithm, job)


@pytest.mark.parametrize("algorithm", ["sketched", "sharded" + BY_NODE, "sketched" + BY_NODE])
def test_a_shared_card_carries_about_what_it_carries_in_a_plain_sum(algorithm: str) -> None:
    cluster = CLUSTERS[1]
    job = cluster.job(256, 10**9)
    plain = through_card(cluster, *traffic.nccl_ring_sum(job))
    assert 0.95 < tables.cost(cluster, algorithm, job)["bytes_of_card"] / plain < 1.01


@pytest.mark.parametrize(("mebibytes", "measured_us"), [(1, 25), (8, 76), (64, 316), (128, 561)])
def test_nccl_takes_about_as_long_as_others_have_measured(
    mebibytes: int, measured_us: float
) -> None:
    """The measurements come from vLLM's pull request 42324, probably on 8 H100 GPUs."""
    took = 1e6 * nccl_default(CLUSTERS[0], Job(8, mebibytes * 2**20, 8))
    assert 0.7 < took / measured_us < 1.3


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_bytes_take_longer_for_more_of_them_and_latency_does_not(algorithm: str) -> None:
    for cluster in CLUSTERS:
        n = cluster.gpus * (1 if algorithm.startswith("fused") else 4)
        short, long = (duration(cluster, algorithm, cluster.job(n, d)) for d in (10**4, 10**6))
        assert 0 < short.bytes < long.bytes
        assert short.latency >= long.latency > 0  # A longer transfer hides more of the host's work.


@pytest.mark.parametrize("algorithm", ["sketched", "sharded", "fused sharded"])
def test_a_reduce_scatter_sends_each_foreign_shard_once(algorithm: str) -> None:
    hops = ALGORITHMS[algorithm](Job(8, 8e9, 8, scatters=True))
    assert sum(hop.total for hop in hops) == pytest.approx(7e9, rel=1e-4)


@pytest.mark.parametrize("device", DEVICES.values())
def test_a_long_group_of_fsdp_costs_a_read_of_its_input_and_of_its_shard(device: Device) -> None:
    cluster, step = replace(CLUSTERS[0], device=device), replace(steps.FSDP2, bytes=1e12)
    more = steps.against_faults(cluster, 8, step).seconds - steps.of_nccl(cluster, 8, step)
    assert more == pytest.approx(step.buckets * step.bytes * (1 + 1 / 8) / device.memory, rel=1e-3)


@pytest.mark.parametrize("n", [48, 64, 256])
def test_a_kernel_takes_the_longer_of_its_bytes_and_its_instructions(n: int) -> None:
    device = DEVICES["H100"]
    assert kernels.streaming(device, "distances", 8, 1e9, "float32") == 8e9 / device.memory
    for dtype, element in kernels.ELEMENTS.items():
        arithmetic = n * (n - 1) * 1e9 / element / device.instructions  # two for each pair
        assert 1 < kernels.streaming(device, "distances", n, 1e9, dtype) / arithmetic < 2


def test_sizes_that_were_not_counted_lie_between_and_beyond_the_others() -> None:
    times = [kernels.selecting("select/bulyan", n) for n in (3, 4, 8, 12, 16, 64, 100)]
    assert times == sorted(set(times))


def test_a_ring_uses_all_cards_of_a_node() -> None:
    cluster = CLUSTERS[0]
    job = cluster.job(16, 10**9)
    plain = through_card(cluster, *traffic.nccl_ring_sum(job))
    assert tables.cost(cluster, "ring", job)["bytes_of_card"] == pytest.approx(plain * job.n / 2)


def test_a_reduce_scatter_over_a_ring_takes_three_copies_however_many_ranks_there_are() -> None:
    ring = partial(steps.with_rule, CLUSTERS[0], rule="krum", algorithm="ring")
    step = replace(steps.FSDP2, bytes=4e9)
    assert [ring(n, step).memory for n in (8, 64)] == [12e9, 12e9]
    assert ring(64, replace(step, scatters=False, buckets=1)).memory == 64 * 4e9


@pytest.mark.parametrize("algorithm", ["sharded", "ring"])
def test_narrow_vectors_halve_the_bytes_but_not_the_segments(algorithm: str) -> None:
    job = Job(64, 1e9, 8, "krum", scatters=True)
    wide, narrow = (
        next(hop for hop in ALGORITHMS[algorithm](each) if hop.what == "vectors")
        for each in (job, replace(job, narrow=True))
    )
    assert narrow == replace(wide, bytes=wide.bytes / 2)


def test_krum_needs_no_copy_in_float32_above_16_ranks() -> None:
    step = replace(steps.FSDP2, bytes=1e9, is_widened=True)
    cost = partial(steps.with_rule, CLUSTERS[0], step=step, fused="never")
    assert [cost(n, rule="krum").memory for n in (16, 24)] == [2e9, 1e9]
    assert cost(24, rule="bulyan").memory == 2e9


@pytest.mark.parametrize("blocks", [1, 2])
def test_overlap_hides_all_but_the_last_two_reductions_and_the_kernels(blocks: int) -> None:
    def backward(*reduction):
        model = lambda cluster, group: overlap.Reduction(*reduction)  # noqa: E731
        return overlap.backward_seconds(CLUSTERS[0], model, blocks)

    alone, hidden = backward(0, 0), overlap.BLOCKS // blocks
    assert alone == pytest.approx(overlap.BACKWARD * overlap.LLAMA.gpu_seconds)
    assert backward(1e-3, 0) - alone == pytest.approx(2e-3)
    assert backward(1e-3, 0, 1e-3) - alone == pytest.approx((hidden + 2) * 1e-3)
    assert backward(1e3, 0) == pytest.approx((hidden + 2) * 1e3, rel=1e-4)


def test_fusing_pays_up_to_the_size_that_the_guide_gives() -> None:
    def is_faster(size):
        job = Job(8, size, 8)
        fused, unfused = (duration(CLUSTERS[0], x, job) for x in ("fused sharded", "sharded"))
        return fused.total < unfused.total

    assert is_faster(200e6) and not is_faster(500e6)


def test_a_measured_kernel_is_compared_at_the_rates_of_its_own_device() -> None:
    row = {"name": "weight_pass/bfloat16/n:1/d:3000000/manual_time", "real_time": 60}
    assert gpu_kernels.compared(row, Device(3e11))[1]["of_model"] == 1.5
    row |= {"error_occurred": True, "error_message": "no kernel image"}
    assert gpu_kernels.compared(row, Device(3e11))[1]["error_message"] == "no kernel image"


def test_the_hosts_of_ddp_send_no_more_for_more_buckets_against_attackers(monkeypatch) -> None:
    monkeypatch.setattr(steps, "AUDIT_RATE", 0)  # An audit checks each bucket.

    def of_messages(buckets):
        step, free = replace(steps.DDP, buckets=buckets), replace(CLUSTERS[0], message=0)
        real, ideal = (steps.against_attackers(one, 64, step) for one in (CLUSTERS[0], free))
        return real.seconds - ideal.seconds

    assert 0 < of_messages(4) == pytest.approx(of_messages(40))


@pytest.mark.parametrize("n", [3, 8])
def test_a_record_has_the_size_of_the_filters_state(n: int) -> None:
    history = byzccl.HistoryFilter()
    history.aggregate(torch.eye(n), "median")
    _format, *record = history.state_dict()["history"]
    assert steps.record_bytes(n) == 8 * len(record)


def test_the_page_has_the_tables() -> None:
    page = PAGE.read_text(encoding="utf-8")
    for table in tables.page_tables(CLUSTERS[0]):
        assert table in page, f"print it with python -m benchmarks.scaling:\n{table}"


def test_other_pages_have_their_tables() -> None:
    for page, table in {
        "docs/guide/all_reduce.md": tables.ways_to_select(CLUSTERS[0]),
        "docs/reference/tuning.md": tables.nccl_memory(),
    }.items():
        assert table in (TESTS.parent / page).read_text(encoding="utf-8"), f"{page}:\n{table}"


def test_the_readme_repeats_rows_of_the_usual_jobs() -> None:
    readme = (TESTS.parent / "README.md").read_text(encoding="utf-8")
    shown = readme[readme.index("| estimated") :].split("\n\n")[0].splitlines()
    assert len(shown) > 2 and set(shown) <= set(tables.usual_jobs(CLUSTERS[0]).splitlines())


def test_the_model_has_the_defaults_of_robustify() -> None:
    model = inspect.signature(steps.with_rule).parameters
    _, real, _ = setting.choose(setting.arguments_of("krum(f=1)", DdpKeywords, {}), 8)
    assert all(model[k].default == getattr(real, k) for k in ("algorithm", "fused", "planned"))


@pytest.mark.parametrize("fused", ["auto", "never"])
@pytest.mark.parametrize("algorithm", ["sharded", "ring"])
@pytest.mark.parametrize("rule", steps.RULES.values())
def test_a_rule_without_options_costs_little_more_than_with_plans(rule, algorithm, fused) -> None:
    cost = partial(steps.with_rule, CLUSTERS[0], rule=rule, algorithm=algorithm, fused=fused)
    for n, step in product((8, 16, 64), (steps.DDP, steps.FSDP2, replace(steps.FSDP2, bytes=1e8))):
        assert cost(n, step).seconds <= 1.2 * cost(n, step, planned=True).seconds, (n, step)


@pytest.mark.parametrize("step", [steps.DDP, steps.FSDP2])
def test_slow_hosts_delay_a_step_by_the_agreements_that_were_counted(step: steps.Step) -> None:
    cluster = replace(CLUSTERS[0], message=1000)
    took = steps.with_rule(cluster, 8, step, rule="krum").seconds
    assert took / (2 * steps.round_among(cluster, 8)) == pytest.approx(steps.AGREEMENTS, rel=1e-4)


def test_the_prices_give_what_nccl_allocated_for_release_0_6_0() -> None:
    """These MiB were counted in NCCL 2.28.9's own code, which ran on CPUs for 8 emulated H100s."""
    assert NcclCommunicator().mebibytes() == 518
    assert [NcclCommunicator(k, peers=7).mebibytes() for k in (0, 16, 8)] == [3206, 1670, 838]
    of_ddp = NcclCommunicator(has_large_sums=True), NcclCommunicator(8)
    assert sum(one.mebibytes() for one in of_ddp) == 940


def test_every_figure_is_in_the_json() -> None:
    figures = tables.figures(CLUSTERS)
    assert {figure["algorithm"] for figure in figures} == set(ALGORITHMS)
    assert {figure["n"] for figure in figures} >= {2, 8, 4096}
    assert all(figure["seconds"] > 0 for figure in figures)
