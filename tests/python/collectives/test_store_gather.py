# SPDX-License-Identifier: MIT
"""The gather over the store and its users: bounds by counts, and groups with only three readers."""

import json
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

import byzccl
from benchmarks.harness.start_up import cost_of_meeting, cost_of_verify
from byzccl import _C
from byzccl._base.machine import Machine
from byzccl._collectives.store_meeting import CountedPosts, Rounds, timed
from byzccl._monitor.operators.group_posts import GroupPosts
from byzccl._monitor.verifier.machines import Machines
from ranks import on_ranks

LARGE, MIB = _C.MOST_READERS + 1, 2**20
in_a_new_process = on_ranks(1, init=False, limit=120)  # The ranks are its threads.


class CountingStore(dist.Store):
    def __init__(self):
        super().__init__()
        self.values, self.reads, self.lock = {}, Counter(), threading.RLock()
        self.keys_used = self.most_keys = self.longest = 0
        self.is_down = False

    def note(self, keys=1):
        if self.is_down:
            raise RuntimeError("the store is down")
        with self.lock:
            self.keys_used, self.most_keys = self.keys_used + keys, max(self.most_keys, keys)

    def set(self, key, value):
        with self.lock:
            self.note()
            self.values[key], self.longest = value, max(self.longest, len(value))

    def get(self, key):
        with self.lock:
            self.note()
            self.reads[key] += 1
            return self.values[key]

    def check(self, keys):
        self.note(len(keys))
        return all(key in self.values for key in keys)

    def compare_set(self, key, expected, value):
        with self.lock:
            self.set(key, self.values.get(key, value))
            return self.values[key]

    def add(self, key, number):
        with self.lock:
            self.set(key, b"%d" % (total := int(self.values.get(key, 0)) + number))
            return total

    def delete_key(self, key):
        self.note()
        return self.values.pop(key, None) is not None

    deleteKey = delete_key  # Some versions of torch call it by this name.


def gathers(store, size):
    return [_C.StoreGather(timed(store, 60), "topic", rank, size) for rank in range(size)]


def on_threads(ranks, body):
    """Returns each rank's result or exception."""
    with ThreadPoolExecutor(len(ranks)) as pool:
        futures = [pool.submit(body, rank) for rank in ranks]
    return [future.exception() or future.result() for future in futures]


def meet(store, rank, size, seconds=60, device="cpu", **options):
    return _C.meet(store, rank, size, 1000 * seconds, torch.device(device), **options)[0]


def test_one_reader_serves_all_ranks_in_batches():
    ranks = gathers(store := CountingStore(), 200)
    for rank, gather in enumerate(ranks):
        assert ranks[100].poll(json.dumps) is None
        gather.post(str(rank))
    assert ranks[1].poll(json.dumps) is None
    assert json.loads(merged := ranks[100].poll(json.dumps)) == list(map(str, range(200)))
    assert {gather.poll(json.dumps) for gather in ranks} == {merged}
    assert store.most_keys == 64 and store.reads["topic/7"] == 1


@pytest.mark.parametrize("absent", [[], [70], [0, 100, 199]])
def test_one_rank_finds_the_missing_ones_although_no_reader_polls(absent):
    ranks = gathers(store := CountingStore(), 200)
    present = [gather for rank, gather in enumerate(ranks) if rank not in absent]
    for gather in present:
        gather.post("x")
    assert ranks[1].conclude("".join) == absent
    before = store.keys_used
    assert all(gather.conclude("".join) == absent for gather in present)
    assert store.keys_used - before <= 3 * len(present)
    assert ranks[2].poll("".join) == (None if absent else 200 * "x")


def test_another_rank_takes_over_from_one_that_fails_to_compute():
    first, second, third = gathers(dist.HashStore(), 3)
    with pytest.raises(ZeroDivisionError):
        first.compute_once(lambda: 1 / 0, 0.0)
    assert second.compute_once(lambda: "", 0.0) == third.compute_once(lambda: "late", 0.0) == ""


def test_long_texts_are_split_and_leave_no_parts():
    first, second = gathers(store := CountingStore(), 2)
    long = "abc" * MIB + "d"
    for text, keys in (long, 5), (long, 5), (long[1:], 4), ("\1parts 1 2", 2), ("", 1), (long, 5):
        first.post(text)
        assert second.read([1, 0]) == [None, text] and len(store.values) == keys
    assert first.publish(long) == second.publish(long[1:]) == second.result() == long
    second.remove([0])
    second.remove_result()
    assert store.longest == MIB and not store.values


def test_waiting_ranks_poll_at_a_bounded_rate():
    for size in 1, 64, 16_384:
        assert size / _C.poll_pause(size, 0.0).total_seconds() <= 8192
        assert _C.poll_pause(size, 1e6).total_seconds() <= 2


@in_a_new_process
def test_a_tcp_store_tells_an_empty_value_from_a_missing_key(port):
    store = timed(dist.TCPStore("127.0.0.1", port), 60)
    store.put("empty", "")
    assert (store.get("empty"), store.get("none"), store.has(["none"])) == (b"", None, False)


@in_a_new_process
def test_only_the_readers_read_each_arrival_and_address():
    store = CountingStore()
    cost_of_meeting(store, lambda: 0, 1024, sample=16)
    posts = [n for key, n in store.reads.items() if key[-3:] == "/70"]
    assert set(posts) == {1} and store.most_keys <= 64
    assert store.longest < 100 * 128  # The 128 addresses of a column have over 1 kB each.


@in_a_new_process
def test_the_start_of_verify_costs_the_same_for_each_rank_in_any_job():
    for size in 64, 1024:
        store = CountingStore()
        assert cost_of_verify(store, lambda store=store: store.keys_used, size, 4) < 20 * size
        assert store.most_keys <= 64


@pytest.mark.parametrize(
    "rows", [{}, {"ranks_per_voter": 3}, {"row_length": 6}, {"row_length": 4}], ids=str
)
@in_a_new_process
def test_a_large_group_connects_and_learns_its_machines_in_each_attempt(rows):
    store = dist.HashStore()
    for attempt, keys in ("a", 2), ("b", 6):
        names = [attempt * rank for rank in range(18)]
        met = on_threads(range(18), lambda k, x=names: meet(store, k, 18, machine=x[k], **rows))
        assert [each[2:] for each in met] == 18 * [(names, rows.get("ranks_per_voter", 1))]
        assert store.num_keys() == keys


@in_a_new_process
def test_all_ranks_of_a_large_group_get_the_same_mismatch():
    store, devices = dist.HashStore(), {5: "cuda"}
    for error in on_threads(
        range(LARGE), lambda k: meet(store, k, LARGE, 60, devices.get(k, "cpu"))
    ):
        assert isinstance(error, byzccl.MismatchError) and "cuda on [5]" in str(error)


@pytest.mark.nightly
@in_a_new_process
def test_a_large_group_names_its_missing_readers():
    store, readers = dist.HashStore(), (0, LARGE // 2, LARGE - 1)
    errors = on_threads(set(range(LARGE)) - set(readers), lambda k: meet(store, k, LARGE, 6))
    assert {error.suspects for error in errors} == {readers}


@pytest.mark.parametrize("size", [3, LARGE])
@in_a_new_process
def test_rounds_keep_only_their_last_keys_and_name_late_ranks(size):
    store = dist.HashStore()

    def body(rank):
        rounds = Rounds(store, "rounds", rank, size, timedelta(seconds=60))
        return [rounds.exchange(f"{k} {rank}") for k in range(3)]

    expected = [[f"{k} {rank}" for rank in range(size)] for k in range(3)]
    assert on_threads(range(size), body) == size * [expected] and store.num_keys() <= size + 1
    alone = Rounds(store, "alone", 1, size, timedelta(seconds=60))
    alone._seconds = 0
    with pytest.raises(byzccl.Error, match=r"ranks 0, 2.* did not answer"):
        alone.exchange("")


def test_counted_posts_are_merged_once_for_each_count():
    store = CountingStore()
    ranks = [CountedPosts(timed(store, 60), "topic", rank, LARGE) for rank in range(LARGE)]
    for count in 1, 2:
        ranks[count].post(str(count))
        for posts in ranks:
            assert posts.merged(lambda texts: [int(x) for x in texts if x]) == [1, 2][:count]
        assert ranks[0].count() == store.reads["topic/1"] == count


def test_a_failed_post_is_repeated_and_counts_once():
    posts = CountedPosts(timed(store := CountingStore(), 60), "topic", 0, 2)
    store.is_down = True
    with pytest.raises(byzccl.Error):
        posts.post("x")
    store.is_down = False
    for _ in range(2):
        posts.repeat_failed_post()
        assert posts.count() == 1


@pytest.mark.parametrize("fails_to_read", [True, False])
def test_machines_are_posted_and_read_once_the_store_is_back(fails_to_read):
    store, expected = CountingStore(), [Machine(f"node-{rank}", "GPU-1") for rank in range(3)]
    store.is_down = True
    ranks = [Machines(timed(store, 60), rank, 4, own) for rank, own in enumerate(expected)]
    store.is_down = fails_to_read
    ranks[0].read_all(expected=[] if fails_to_read else range(3))
    assert ranks[1][2].host == "unknown host"
    store.is_down = False
    for machines in ranks:
        assert not ranks[0].recover(absent=[3])
        machines.post()
    assert ranks[1][2] == expected[2]
    assert ranks[0].recover(absent=[3]) and not ranks[0].recover(absent=[3])
    store.is_down = True
    assert list(ranks[0]) == [*expected, Machine("unknown host")]


def test_groups_find_each_other_without_a_key_for_each_rank():
    store, size = CountingStore(), 16_384
    layout = {0: [0, 1, 2, 7, 9], 10: range(10, size, 2), 11: range(11, size, 2)}
    for run in "ab":
        groups = {first: GroupPosts(timed(store, 60), x, size) for first, x in layout.items()}
        groups[10].ignore_present()
        assert groups[10].search() == {}
        for first, group in groups.items():
            group.post(f"{run}{first}")
        assert groups[10].search() == {0: f"{run}0", 11: f"{run}11"}
        assert groups[10].ranks_of(layout) == {first: set(x) for first, x in layout.items()}
        assert len(store.values) == 10
    assert store.keys_used < 200 and store.longest < 50
