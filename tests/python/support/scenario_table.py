# SPDX-License-Identifier: MIT
"""Healthy practices and faults, with what byzccl must make of them in Python and in C++."""

from scenario import Event, Outcome, Program, Run, Scenario

LOG = {"log": "run.jsonl"}
CHECKS = LOG | {"verify_every": 5}
UNCHECKED = LOG | {"verify_every": 0}
ATTACKERS = CHECKS | {"against": "attackers", "history_seed": 0}
RING = UNCHECKED | {"rule": "brute(f=1)", "algorithm": "ring"}
WARN = {"on_fault": "warn"}
RAISE = {"on_fault": "raise"}
OBSERVES_AND_STOPS = {"enforce": False, "on_fault": "raise_if_damaged"}
EXCLUDES = {"exclude_file": "bad_hosts"}

ADAM = Program(optimizers=("adam",))
BATCH_NORM = Program(has_batch_norm=True)
FLOAT16 = Program(("sgd", "adam"), autocast="float16", passes=2)
OVERFLOW = Event("scale_loss", 0, until=2, value=1e6)


def run(end, *events, first=0, **outcome):
    return Run(end, events, Outcome(**outcome), first)


def row(name, options, *runs, **others):
    return Scenario(name, options, runs, **others)


def healthy(name, *events, options=CHECKS | RAISE, program=None, clean=10):
    return row(name, options, run(13, *events, clean=clean), program=program or Program())


HEALTHY = [
    row("defaults", LOG, run(103, clean=100)),
    row("defaults-in-bfloat16", LOG, run(13, clean=0), program=Program(dtype="bfloat16")),
    healthy("against-faults"),
    healthy("against-attackers", options=ATTACKERS | RAISE),
    healthy("not-enforced", options=CHECKS | RAISE | {"enforce": False}),
    healthy("accumulation", program=Program(passes=3)),
    healthy(
        "frozen-layer", Event("freeze", 3), Event("unfreeze", 8), program=Program(finds_unused=True)
    ),
    healthy("mask", program=Program(has_mask=True)),
    healthy("clipping", program=Program(max_norm=0.3)),
    healthy("bfloat16", program=Program(dtype="bfloat16")),
    healthy("autocast", program=Program(autocast="bfloat16", max_norm=0.3, has_batch_norm=True)),
    healthy("loss-scale", OVERFLOW, program=FLOAT16),
    healthy("loss-scale-against-attackers", OVERFLOW, options=ATTACKERS | RAISE, program=FLOAT16),
    healthy("batch-norm", program=BATCH_NORM),
    healthy("batch-norm-against-attackers", options=ATTACKERS | RAISE, program=BATCH_NORM),
    healthy("moving-average", program=Program(has_average=True)),
    healthy("two-optimizers", program=Program(optimizers=("sgd", "adam"))),
    healthy("checked-save", Event("check_model", 7), Event("save", 7), program=ADAM),
    healthy("load-in-mid-run", Event("save", 3), Event("load", 7), program=ADAM, clean=5),
    row(
        "resumed",
        CHECKS,
        run(13, Event("save", 12), clean=10),
        run(18, Event("load", 12), first=12, clean=15),
        program=ADAM,
        saved="unchecked",
    ),
]

ATTACKER = Event("scale_loss", 6, (3,), until=99, value=-10)
HIDDEN_BIAS = Event("bias", 0, (3,), until=99, value=0.015)
ODD_BATCH_AND_FAULT = (
    Event("scale_loss", 5, (1,), value=100),
    Event("scale_loss", 15, (3,), until=99, value=-20),
)
NAN_SAMPLE = Event("nan_sample", 7, (0,))
NO_UPDATE = {"non-finite-update": ()}
RESTORED = {"statistics-restored": ()}
OUTLIER = {"outlier-gradient": ()}


def suspect(rank, others=None):
    return {"warnings": {"suspect-rank": (rank,)} | (others or {}), "suspects": (rank,)}


def damaged(step):
    return "DamagedModelError", step


BAD_GRADIENTS = [
    row(
        "nan-batch-on-two-ranks",
        CHECKS,
        run(13, Event("nan_batch", 7, (1, 2)), warnings=NO_UPDATE, clean=10),
    ),
    row(
        "nan-batch-under-a-named-rule",
        LOG | {"rule": "guarded_mean(f=1)"},
        run(13, Event("nan_batch", 7, (1, 2)), warnings=NO_UPDATE, clean=0),
    ),
    row(
        "overflow-on-one-rank",
        CHECKS,
        run(
            13,
            Event("scale_loss", 7, (2,), value=1e6),
            warnings={"non-finite-gradient": (), "overflow-shown": ()},
            excluded={2: 1},
            clean=10,
        ),
        program=FLOAT16,
    ),
    row(
        "nan-after-the-reduction",
        CHECKS,
        run(13, Event("nan_gradient", 7), warnings=NO_UPDATE, clean=10),
    ),
    row(
        "oversized-batch-in-batch-norm",
        ATTACKERS,
        run(13, Event("scale_batch", 7, (0,), value=1e4), warnings=RESTORED, clean=10),
        program=BATCH_NORM,
    ),
    row(
        "nan-sample-in-batch-norm",
        ATTACKERS,
        run(18, NAN_SAMPLE, **suspect(0, RESTORED), excluded={0: 1}, clean=15),
        program=BATCH_NORM,
    ),
    row(
        "nan-sample-with-robust-buffers",
        CHECKS | {"robust_buffers": True},
        run(18, NAN_SAMPLE, **suspect(0, RESTORED), excluded={0: 1}, clean=15),
        program=BATCH_NORM,
    ),
    row(
        "nan-sample-with-own-buffers",
        CHECKS,
        run(18, NAN_SAMPLE, **suspect(0, RESTORED), excluded={0: 1}, clean=15),
        program=BATCH_NORM,
    ),
    row(
        "odd-batch-and-lasting-fault",
        UNCHECKED | {"rule": "clipped_mean(f=1)"},
        run(25, *ODD_BATCH_AND_FAULT, **suspect(3, OUTLIER)),
    ),
    row(
        "odd-batch-excuses-no-fault",
        UNCHECKED,
        run(25, *ODD_BATCH_AND_FAULT, **suspect(3, OUTLIER)),
    ),
    row(
        "attacker-in-the-ring",
        RING,
        run(13, ATTACKER, **suspect(3), excluded={0: 1, 1: 3, 2: 1, 3: 8}),
    ),
    row(
        "attacker-is-only-reported",
        UNCHECKED | {"enforce": False},
        run(13, ATTACKER, **suspect(3), learns=False),
    ),
    row(
        "attacker-has-a-sound-device",
        CHECKS | RAISE,
        run(18, ATTACKER, **suspect(3, OUTLIER), clean=15),
    ),
    row(
        "hidden-bias-after-a-restart",
        UNCHECKED | {"against": "attackers", "history_seed": 0},
        run(21, HIDDEN_BIAS, Event("save", 20), **suspect(3), excluded={3: 13}),
        run(26, HIDDEN_BIAS, Event("load", 20), first=20, excluded={3: 6}),
    ),
    row(
        "unwrapped-backbone",
        CHECKS,
        run(13, warnings={"parameters-outside-model": ()}, clean=10, are_equal=False),
        program=Program(wraps_only_head=True),
    ),
    row(
        "lost-updates",
        UNCHECKED,
        run(
            70,
            Event("nan_batch", 12, until=99),
            warnings=NO_UPDATE | {"non-finite-steps": (), "updates-lost": ()},
            stop=damaged(63),
        ),
    ),
    row(
        "skipped-updates",
        CHECKS,
        run(73, Event("nan_batch", 12, until=68), warnings={"non-finite-steps": ()}, clean=70),
        program=Program(autocast="float16"),
    ),
    row(
        "lost-updates-after-an-optimizer-without-gradients",
        CHECKS,
        run(
            80,
            Event("freeze", 10),
            Event("nan_gradient", 12, until=99),
            warnings=NO_UPDATE | {"updates-lost": ()},
            clean=10,
            stop=damaged(67),
        ),
        program=Program(optimizers=("sgd", "sgd"), finds_unused=True),
    ),
]


def repair_of(rank):
    return {"parameter-jumped": (), "replica-mismatch": (rank,), "repair-held": (rank,)}


def repaired(kind, rank):
    return run(
        24, Event(kind, 7, (rank,)), **suspect(rank, repair_of(rank)), excluded={rank: 3}, clean=20
    )


def ruined(kind, *events, at=7, end=18, warnings=None, **outcome):
    """All ranks get the same damage, so no replica can repair it."""
    if kind == "flip_weight":  # The gradients are huge, but finite.
        usual = {"parameter-jumped": (), "too-many-above-ceiling": ()}
    else:
        usual = NO_UPDATE | {"non-finite-model": ()}
    warnings = usual | (warnings or {})
    return run(end, Event(kind, at), *events, warnings=warnings, learns=False, **outcome)


SHIFTED_REPLICA = run(
    23,
    Event("shift_weight", 7, (1,), value=0.01),
    warnings={"replica-mismatch": (1,), "repair-held": (1,)},
    clean=20,
)
REPEATED = {"repeated-failure": ()}

DAMAGED_MODELS = [
    row("flipped-weight", CHECKS, repaired("flip_weight", 0)),
    row(
        "flipped-weight-without-step",
        CHECKS,
        repaired("flip_weight", 0),
        program=Program(steps_directly=True),
    ),
    row("flipped-state", CHECKS, repaired("flip_state", 1), program=ADAM),
    row(
        "flipped-weight-before-a-save",
        UNCHECKED,
        run(
            13,
            Event("flip_weight", 7, (0,)),
            Event("check_model", 7),
            warnings=repair_of(0),
        ),
    ),
    row("repair-under-a-named-rule", CHECKS | {"rule": "guarded_mean(f=1)"}, SHIFTED_REPLICA),
    row("repair-against-attackers", ATTACKERS, SHIFTED_REPLICA),
    row(
        "split-replicas-stop-nothing",
        LOG,  # With the default period, each check confirms the split again.
        run(
            203,
            Event("shift_weight", 7, value=0.01),
            Event("save", 150),
            warnings={"replicas-split": ()},
            clean=0,
            are_equal=False,
        ),
        saved="unchecked",
    ),
    row(
        "split-replicas",
        CHECKS | RAISE,
        run(
            23,
            Event("shift_weight", 7, value=0.01),
            warnings={"replicas-split": ()},
            clean=5,
            stop=damaged(13),
            stop_in_cpp=damaged(12),  # step() acts on its confirmation; a Python hook defers that.
            are_equal=False,
        ),
    ),
    row(
        "nan-metric-stops-nothing",
        CHECKS,
        run(
            13, Event("nan_metric", 3), Event("save", 7), warnings={"non-finite-model": ()}, clean=0
        ),
        saved="unchecked",
    ),
    row(
        "ruined-on-purpose",
        CHECKS,
        run(
            83,
            Event("save", 6),
            Event("nan_weight", 7),
            Event("allow_damage", 7, until=71),
            Event("restore", 71),
            warnings=NO_UPDATE | {"non-finite-model": (), "non-finite-steps": ()},
            clean=80,
        ),
    ),
    row(
        "flipped-weight-in-a-moving-average",
        CHECKS,
        run(
            33,
            Event("flip_weight", 7, (0,)),
            Event("save", 3),
            **suspect(0, repair_of(0)),
            excluded={0: 3},
            clean=5,
            stop=damaged(12),
        ),
        program=Program(has_average=True),
        saved="clean",
    ),
    row("huge-weight", CHECKS | WARN, ruined("flip_weight", clean=5)),
    row("nan-weight", CHECKS | RAISE, ruined("nan_weight", clean=5, stop=damaged(12))),
    row(
        "huge-weight-without-checks",
        UNCHECKED,
        ruined("flip_weight", stop=damaged(11)),
    ),
    row("nan-weight-without-checks", UNCHECKED, ruined("nan_weight", stop=damaged(11))),
    row(
        "huge-weight-in-the-last-step",
        CHECKS,
        ruined("flip_weight", at=12, end=13, clean=10, stop=damaged(13)),
    ),
    row(
        "ruined-before-a-save",
        CHECKS,
        run(
            13,
            Event("nan_weight", 7),
            Event("check_model", 7),
            warnings={"non-finite-model": ()},
            clean=5,
            stop=damaged(7),
            learns=False,
        ),
    ),
    row(
        "ruined-and-resumed",
        CHECKS,
        ruined("flip_weight", Event("save", 5), clean=5, stop=damaged(12)),
        run(13, Event("load", 5), first=5, clean=10),
    ),
    row(
        "ruined-in-every-attempt",
        CHECKS,
        ruined("nan_weight", clean=5, stop=damaged(12)),
        ruined("nan_weight", warnings=REPEATED, clean=5, stop=damaged(12)),
        # Attempts are compared by their optimizers too, which C++ sees only in step().
        run(18, warnings=REPEATED, stop=damaged(0), stop_in_cpp=damaged(1), learns=False),
    ),
    row(
        "environment",
        {},
        ruined("nan_weight", end=13, clean=4),
        environment={
            "BYZCCL_LOG": "run.jsonl",
            "BYZCCL_VERIFY_EVERY": "4",
            "BYZCCL_ON_FAULT": "warn",
        },
    ),
    row(
        "options-override-the-environment",
        CHECKS | WARN,
        ruined("nan_weight", end=13, clean=5),
        environment={"BYZCCL_VERIFY_EVERY": "4", "BYZCCL_ON_FAULT": "raise"},
    ),
]

BAD_LINK = Event("bad_link", 7, (2,), until=9)
DISCARDED = {"sum-discarded": ()}
STILL_PRESENT = {"faulty-device-present": ()}


def faulty_device(clean=5, **outcome):
    events = Event("save", 5), Event("faulty_device", 7, (2,), until=99)
    warnings = {"transient-error": (2,), "faulty-device": (2,)}
    return run(18, *events, warnings=warnings, clean=clean, **outcome)


BAD_HARDWARE = [
    row("wrong-sums", CHECKS, run(18, BAD_LINK, warnings=DISCARDED, clean=15)),
    row(
        "wrong-sums-raise",
        CHECKS | RAISE,
        run(18, BAD_LINK, warnings=DISCARDED, clean=5, stop=("CollectiveError", 9), learns=False),
    ),
    row(
        "wrong-sum-is-kept",
        CHECKS | OBSERVES_AND_STOPS,
        run(
            18,
            BAD_LINK,
            warnings={"wrong-sum-kept": (), "parameter-jumped": ()},
            clean=5,
            stop=("CollectiveError", 8),
            learns=False,
        ),
    ),
    row(
        "faulty-device-and-restart",
        CHECKS | EXCLUDES,
        faulty_device(clean=15, excluded={2: 3}, left_out=1, listed=("node2",)),
        run(
            13,
            Event("load", 5),
            first=5,
            warnings=STILL_PRESENT | {"excluded-host-present": ()},
            clean=10,
            left_out=1,
            listed=("node2",),
        ),
    ),
    row(
        "faulty-device-is-released",
        CHECKS | RAISE,
        faulty_device(stop=("FaultyDeviceError", 15), left_out=1),
        run(
            13,
            Event("load", 5),
            Event("release", 5, value=2),
            first=5,
            warnings=STILL_PRESENT,
            clean=10,
        ),
    ),
    row(
        "faulty-device-calls-a-function",
        CHECKS | {"on_fault": "function"},
        faulty_device(clean=15, excluded={2: 3}, left_out=1, called_for=(2,)),
    ),
    row(
        "faulty-device-is-only-reported",
        CHECKS | OBSERVES_AND_STOPS | EXCLUDES,
        faulty_device(stop=("FaultyDeviceError", 15)),
    ),
]

TABLE = {each.name: each for each in [*HEALTHY, *BAD_GRADIENTS, *DAMAGED_MODELS, *BAD_HARDWARE]}
