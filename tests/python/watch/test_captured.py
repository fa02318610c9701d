# SPDX-License-Identifier: MIT
"""What Python does when a CUDA graph captures a step, with a CPU step that poses as the capture.

tests/python/gpu/test_graphs_gpu.py replays graphs.
"""

import queue
import threading
from unittest.mock import patch

import pytest

import byzccl
import replicas
import shards
from byzccl._collectives import capture
from ranks import on_ranks, run
from views import entries_of

RULE = "guarded_mean(f=1)"
both = pytest.mark.parametrize("kind", [replicas, shards], ids=["DDP", "FSDP"])


def capturing():
    return patch.object(capture, "is_capturing", return_value=True)


def robustified(kind, rule=RULE, **options):
    model = shards.sharded() if kind is shards else replicas.model(broadcast_buffers=False)
    return model, byzccl.robustify(model, rule, **{"planned": True, "timeout": 20, **options})


def step(kind, model, factor=1.0):
    model.zero_grad()
    (model(kind.batch(0, 0)).square().mean() * factor).backward()


@both
def test_a_thread_names_the_suspect_and_logs_each_step_once(kind, log):
    def body(rank):
        model, robust = robustified(kind)
        named = queue.SimpleQueue()
        byzccl.watch(
            robust,
            log=log,
            on_exceed="warn",
            on_suspect=lambda record: named.put((record, threading.current_thread())),
        )
        factor = (1, 1.1, 1000)[rank]
        step(kind, model, factor)
        with capturing():
            step(kind, model, factor)
        with patch.object(robust.watch, "look"):  # Replays do not call it.
            for _ in range(2):
                step(kind, model, factor)
        record, thread = named.get(timeout=20)
        assert (record.rank, record.suspect_since, thread.name) == (2, 2, "byzccl-watch")
        robust.watch.close()
        thread.join(20)
        assert not thread.is_alive()

    run(3, body)
    assert [line["step"] for line in entries_of(log, "step")] == [0, 1, 2, 3]


@both
def test_a_callback_neither_repeats_nor_loses_the_other_steps_of_a_batch(kind, log):
    def body(rank):
        model, robust = robustified(kind)
        seen = []

        def on_suspect(record):
            seen.extend(suspect.rank for suspect in robust.suspects())
            raise SystemExit

        watch = byzccl.watch(robust, log=log, on_exceed="warn", k=2, on_suspect=on_suspect)
        factor = (1, 1.1, 1000)[rank]
        with capturing():
            step(kind, model, factor)
        with patch.object(watch, "_take_due"):
            for _ in range(3):
                step(kind, model, factor)
        assert [suspect.rank for suspect in robust.suspects()] == seen == [2]
        watch.close()

    run(3, body)
    assert [line["step"] for line in entries_of(log, "step")] == [0, 1, 2, 3]


@both
@on_ranks(3)
def test_a_new_watch_follows_the_steps_after_a_load(rank, kind):
    model, robust = robustified(kind)
    state = robust.state_dict()
    with capturing():
        for _ in range(3):
            step(kind, model, 1 + rank / 10)
    named = queue.SimpleQueue()
    byzccl.watch(robust, on_exceed="warn", k=1, on_suspect=named.put)
    robust.load_state_dict(state)
    with patch.object(robust.watch, "look"):
        for _ in range(2):
            step(kind, model, (1, 1000, 1.1)[rank])
    assert named.get(timeout=20).rank == 1


@both
@on_ranks(3)
def test_options_that_need_the_host_are_refused_by_name(kind):
    def refused(option, model):
        with capturing(), pytest.raises(byzccl.InvalidArgument, match=option):
            step(kind, model)
        step(kind, model)

    refused("planned", robustified(kind, planned=False)[0])
    with byzccl.attack.inject(tamper=lambda gradient: None):
        refused("tamper", robustified(kind)[0])
    model, robust = robustified(kind)
    if kind is replicas:
        refused("robust_buffers", robustified(kind, robust_buffers=True)[0])
        robust.check_replicas(every=5)
        refused("check_replicas", model)
        robust.check_replicas(every=0)
    watches = {
        "policy": {"policy": "ignore"},
        "on_exceed": {"policy": "warn", "on_exceed": "raise"},
        "measure_every": {"measure_every": 2, "on_exceed": "warn"},
    }
    for option, settings in watches.items():
        byzccl.watch(robust, **settings)
        refused(option, model)

    byzccl.watch(robust, measure_every=0)
    with capturing():
        step(kind, model)
    for option, settings in watches.items():
        with pytest.raises(byzccl.InvalidArgument, match=option):
            byzccl.watch(robust, **settings)
    if kind is replicas:
        with pytest.raises(byzccl.InvalidArgument, match="check_replicas"):
            robust.check_replicas(every=5)
    else:
        robust.rule = RULE
        for option, value in {"rule": "median", "weights": 2, "participating": False}.items():
            with pytest.raises(byzccl.InvalidArgument, match=f"{option}.* cannot change"):
                setattr(robust, option, value)
