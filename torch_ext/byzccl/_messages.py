# SPDX-License-Identifier: MIT
"""The table of log messages. docs/reference/messages.py generates their reference page from it.

A code is stable across releases, whereas the wording may change. A message takes one line, so that
it stays whole among the output of many ranks.
"""

from __future__ import annotations

import logging
import threading
import warnings
import weakref
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from enum import Enum
from logging import ERROR, INFO, WARNING
from typing import Any, NamedTuple, Protocol

from byzccl.errors import DriftError, FaultyDeviceError, TransportError


class Repeat(Enum):
    """Which occurrences of a message the monitor logs."""

    ALWAYS = "always"
    ONCE = "once"
    TENFOLD = "the 1st, 10th, 100th, ... time"

    def is_due(self, count: int) -> bool:
        if self is Repeat.TENFOLD:
            return str(count).rstrip("0") == "1"
        return self is Repeat.ALWAYS or count == 1


class Message(NamedTuple):
    """The texts are format strings. From a mapping, the value `case` selects one.

    The monitor supplies `restart`, which says from which checkpoint to restart.
    """

    seen: str
    action: str | Mapping[str, str] = ""
    advice: str | Mapping[str, str] = ""
    event: str = ""
    """The `event` of its entry in the run log. Without one, a warning has the event "warning"."""
    level: int = WARNING
    repeat: Repeat = Repeat.ALWAYS
    alarm: str = ""
    """The title under which `top` and `report` show it. It is empty unless the model, the hardware
    or the protection needs an operator's attention, so a healthy job has no alarm."""

    def text(self, values: Mapping[str, Any]) -> str:
        parts = {"": self.seen, "Action taken: ": self.action, "What to do: ": self.advice}
        chosen = {
            k: x if isinstance(x, str) else x[values.get("case", "")] for k, x in parts.items()
        }
        return " ".join(f"{label}{x.format_map(values)}." for label, x in chosen.items() if x)


SELFTEST = "Run `byzccl doctor --selftest` on the same hosts, under the same launcher"
_CONTINUES = "Training continues"
_NOT_CLEAN = "byzccl will not recommend the checkpoints that are saved while this lasts"
_RETRIES = "The write is tried again in each step"
_REPAIR_STORAGE = "Free some space, or correct the path or its permissions"
_DECLARE = "If the parameter should differ between ranks, pass it to may_differ= or --may-differ"
_FREEZE = "Freeze parameters that you do not train"
MISSING_STATE = (
    "A restarted process probably lacks state that take_step uses, such as a GradScaler or a "
    "second optimizer. Pass it to Rendezvous.train() as `state`"
)
_RELEASE = (
    "Remove the host. If it was repaired, remove it from any exclude file, and call "
    "robust.watch.release() or Verifier.release() with its rank, or start a new run log"
)
_DAMAGE_ADVICE = {
    "lasting": "Stop the job. {restart}. If the damage recurs, look for its cause in the data, the "
    "learning rate, the precision or the host",
    "replica": "Discard the checkpoints that this rank saves until byzccl has repaired its "
    "replica. Another warning follows if the damage lasts",
    "buffer": "Wait for the next check, because DDP may overwrite the buffer with that of rank 0. "
    "Another warning follows if the damage lasts",
    "mask": "If the program has written these values of -inf as a mask, let it do so before the "
    "first step. Otherwise stop the job. {restart}",
}
_DIFFER = "the replicas differ in the values of the parameter {parameter} (ranks {groups})"
_DEVICE = '{who} has a faulty device (verdict "device"). Evidence: {reason}'
_DEVICE_ACTIONS = {
    "excluded": "Its gradient is excluded from now on, but later checkpoints may be damaged",
    "kept": "None, because the rule can exclude no more ranks. Its gradient is still used",
    "observed": "None, so the rank stays in the job, and later checkpoints may be damaged",
    "elsewhere": "Its own group of ranks decides whether to exclude its gradient. Later "
    "checkpoints may be damaged",
}

_DEVICES = {
    "faulty-device": Message(
        _DEVICE, _DEVICE_ACTIONS, "Remove its host. {restart}", "verdict", alarm="Faulty device"
    ),
    "faulty-shard-owner": Message(
        _DEVICE,
        _DEVICE_ACTIONS,
        "Stop the job now, because the device still owns a shard of the parameters and can destroy "
        "the model. Remove its host. {restart}",
        "verdict",
        alarm="Faulty device",
    ),
    "transient-error": Message(
        '{who} computed a wrong result (verdict "transient"). Evidence: {reason}',
        "Training continues with this rank's gradient, which may be wrong too. Further errors "
        "will confirm the device as faulty",
        "Note the host, and keep your older checkpoints, which you will need if that happens",
        "verdict",
        alarm="Wrong result",
    ),
    "software-error": Message(
        'results on {who} differ because of software (verdict "software"). Evidence: {reason}',
        "No device is blamed",
        "Correct the kernel, the code or the setting that the evidence identifies",
        "verdict",
        alarm="Software differs",
    ),
    "unusual-data": Message(
        '{who} has unusual gradients but a sound device (verdict "data"). Evidence: {reason}',
        _CONTINUES,
        "Inspect the rank's data loader",
        "verdict",
    ),
    "inconclusive-check": Message(
        'a check of {who} proves nothing (verdict "inconclusive"). Evidence: {reason}',
        "No device is blamed",
        "If this recurs, run the same work on another device",
        "verdict",
    ),
    "healthy-device": Message(
        '{who} passed a check (verdict "healthy"). Evidence: {reason}', event="verdict", level=INFO
    ),
    "device-cleared": Message(
        "{who} is not faulty after all, because the same kernel fails on other ranks",
        "Its gradient is used again",
        "Remove its host from any exclude file",
    ),
    "unshared-errors": Message(
        "{who} has found {count} of its results wrong: {evidence}",
        "None, because the ranks have not compared enough checks to confirm a fault",
        "Note the host, and run the job's next checks with save_operands",
        repeat=Repeat.ONCE,
        alarm="Wrong result",
    ),
    "faulty-device-present": Message(
        "{machine} was confirmed as faulty at step {since}, and is still in this job, running "
        "{who}",
        "No step is clean until it is released. Where byzccl can tell its rank and exclude a "
        "gradient, it does so after the first check",
        _RELEASE,
        repeat=Repeat.ONCE,
        alarm="Faulty host in the job",
    ),
    "distrusted-device": Message(
        "an earlier run has confirmed a faulty device on the host of {who}, and its errors would "
        "reach the model",
        _NOT_CLEAN,
        _RELEASE,
        "unsound",
        alarm="Faulty host in the job",
    ),
    "excluded-host-present": Message(
        "{hosts} is still in this job, although {path} lists it as faulty",
        "No step is clean until it is released",
        "Remove the host from the job or, if it was repaired, from the file",
        alarm="Faulty host in the job",
    ),
    "probe-summary": Message("a probe finds {healthy} of {count} ranks healthy", level=INFO),
}

_COLLECTIVES = {
    "other-group-link": Message(
        "{who}, with another part of the model, keep getting wrong sums. Evidence: {reason}",
        "Those sums were discarded, so they have not harmed the model",
        SELFTEST,
        repeat=Repeat.ONCE,
        alarm="Wrong sums",
    ),
    "wrong-collective": Message(
        "a collective gave a wrong result. Evidence: {reason}",
        {
            "": 'The verdict is "collective". No device is blamed, and later checkpoints may be '
            "damaged",
            "improbable": "Only the statistical limit for rounding is exceeded, so there is no "
            "verdict, and training continues. This check makes no step clean",
        },
        {
            "": SELFTEST + ". {restart}",
            "improbable": SELFTEST + ". Reduce in float32 to get a verdict",
        },
        "collective",
        repeat=Repeat.ONCE,
        alarm="Wrong collective",
    ),
    "wrong-collective-again": Message(
        'a collective gave a wrong result again (verdict "collective"). Evidence: {reason}',
        "No device is blamed, and later checkpoints may be damaged",
        SELFTEST + ". {restart}",
        "collective",
        repeat=Repeat.ONCE,
        alarm="Wrong collective",
    ),
    "sum-discarded": Message(
        "the reduction of the gradients was wrong: {reason} (wrong sums so far: {wrong_sums})",
        "All ranks gave the optimizer zeros instead, so the model is intact and training continues",
        SELFTEST + ", to find the faulty link",
        "discarded",
        repeat=Repeat.TENFOLD,
        alarm="Discarded sums",
    ),
    "wrong-sum-kept": Message(
        "the reduction of the gradients was wrong: {reason} (wrong sums so far: {wrong_sums})",
        {
            "small": "The optimizer got this result, because byzccl discards only errors that are "
            "larger than the norm of the terms. Later checkpoints may be damaged",
            "observed": "The optimizer got this result, because enforce is False. Later "
            "checkpoints may be damaged",
        },
        SELFTEST + ". {restart}",
        "collective",
        repeat=Repeat.TENFOLD,
        alarm="Wrong collective",
    ),
    "non-finite-discarded": Message(
        "too many ranks had a gradient that is not finite (discarded sums so far: "
        "{discarded_sums})",
        "The result was replaced by zeros, as discard_non_finite=True asks",
        "If this recurs, check the data and the learning rate",
        "discarded",
        repeat=Repeat.TENFOLD,
        alarm="Discarded sums",
    ),
    "non-finite-update": Message(
        "a gradient on {who} was not finite when the optimizer was about to apply it (such "
        "updates so far: {count})",
        {
            "enforced": "Each rank with such a gradient gave the optimizer zeros instead, and "
            "training continues",
            "observed": "The optimizer got this gradient, because enforce is False",
        },
        "If this recurs, check the data and the learning rate, and test the hosts with `byzccl "
        "doctor --selftest`",
        "discarded",
        alarm="Gradients that are not finite",
    ),
    "lasting-non-finite": Message(
        "the gradient of {parameters} has not been finite in several updates in a row",
        {
            "isolated": "The other gradients are reduced without it, so they keep their updates "
            "and their protection. Their reduction is slower while this lasts",
            "rule": "None. The rule that you chose fails closed, so the other gradients of the "
            "same reduction are NaN too",
            "observed": "None, because enforce is False. The rule sees nothing else in the same "
            "reduction",
        },
        "If you do not train a parameter, set its requires_grad to False before you wrap the "
        "model, because nothing else clears its gradient. Otherwise, find the operation that "
        "gives NaN",
    ),
    "not-learning": Message(
        "the job is not learning: {discarded} of the last {steps} steps had a discarded gradient",
        "Training continues, but the optimizer applies only its momentum and weight decay there",
        "Stop the job, and correct the cause that the earlier warnings give",
        "not_learning",
        alarm="The job is not learning",
    ),
}

_MODEL = {
    "non-finite-model": Message(
        "the model is not finite on {who}: there is NaN or infinity in {tensors}",
        _NOT_CLEAN,
        _DAMAGE_ADVICE,
        "unsound",
        alarm="The model is not finite",
    ),
    "parameter-jumped": Message(
        "the model is damaged on {who}: the largest value has jumped to {size:.2g} in {tensors}",
        _NOT_CLEAN,
        {case: _DAMAGE_ADVICE[case] for case in ("lasting", "replica")},
        "unsound",
        alarm="The model is damaged",
    ),
    "updates-lost": Message(
        "the gradient was discarded or not finite in {count} updates in a row",
        "byzccl will recommend no checkpoint that was saved since they began",
        "Stop the job, and correct the cause that the earlier warnings give. {restart}",
        "unsound",
        alarm="The job is not learning",
    ),
    "repeated-failure": Message(
        "the job has stopped twice for damage in step {at}, from the same checkpoint and on the "
        "same hosts, so the cause is not transient",
        {
            "second": "A third attempt will stop at its start",
            "third": "This attempt stops at its start",
        },
        "Inspect the data and the learning rate before that step, or replace the hosts. To try "
        'the same checkpoint there again, set on_fault="raise" for one run',
        alarm="Restarts do not help",
    ),
    "other-group-failed": Message(
        "{who}, with another part of the model, failed the check of {source}",
        _NOT_CLEAN,
        "Read the warning that the first of them has logged. {restart}",
        "unsound",
        alarm="A check has failed",
    ),
    "replica-mismatch": Message(
        "the replica of {who} differs from most in the values of the parameter {parameter}",
        {
            "healed": "byzccl will overwrite it with the majority's copy, and training continues",
            "kept": _NOT_CLEAN,
        },
        {
            "healed": "Discard the checkpoints that this rank has saved since the last check that "
            "passed. " + _DECLARE,
            "kept": _DECLARE + ". Otherwise repair it with byzccl.check_replicas(), or stop the "
            "job. {restart}",
        },
        "damaged",
        alarm="Damaged replica",
    ),
    "replica-changed": Message(
        _DIFFER,
        "It is left alone, because the first of these ranks has begun with or loaded other values, "
        "changes it, does not train it, or has taken other steps, as under Join. Its copy may be "
        f"the right one. {_NOT_CLEAN}",
        _DECLARE + ". Otherwise make sure that all ranks find and load the same checkpoint, or "
        "correct the program. {restart}",
        "differs",
        repeat=Repeat.ONCE,
        alarm="The replicas differ",
    ),
    "replicas-split": Message(
        _DIFFER,
        f"No majority agrees, so nothing is overwritten. {_NOT_CLEAN}",
        _DECLARE + ". Otherwise make sure that the ranks start from the same values, all-reduce "
        "its gradient and have the same settings. {restart}",
        "tie",
        repeat=Repeat.ONCE,
        alarm="The replicas differ",
    ),
    "replica-rounding": Message(
        _DIFFER + ". The difference is within rounding",
        "Steps still count as clean",
        _DECLARE,
        "rounding",
        repeat=Repeat.ONCE,
    ),
    "replica-repaired": Message(
        "check_replicas() has repaired {place} on {who}",
        event="damaged",
        level=INFO,
        alarm="Damaged replica",
    ),
    "repair-failed": Message(
        "this rank's replica stays damaged until the next check: {error}",
        "That check will try the repair again",
        "Discard the checkpoints that this rank saves until then",
        alarm="Damaged replica",
    ),
    "unmatched-declaration": Message(
        "{keyword} has {entry}, which matches none of this rank's parameters, such as {example}",
        "The entry is ignored",
        "Correct it",
        "unmatched",
        repeat=Repeat.ONCE,
    ),
}

_OUTLIER = "{rule} has {done} the gradient of {who}{place} as an outlier"
_EXCESS = "{count} {kind}s are suspects, and {rule} tolerates {tolerated}: {evidence}"

_GRADIENTS = {
    "suspect-rank": Message(
        "{who} {reason}",
        {
            "reported": "Training continues, and the rank is now a suspect. The rule clips or "
            "excludes its gradient in each step in which it is an outlier",
            "ignored": "Its gradient is excluded until it is released",
            "weak": "None, because either it is faulty, or its data differ",
            "excess": "None; {count} are suspects now, which is more than {rule} tolerates",
            "unenforced": "None; {rule} would have {done} its gradient, but is not enforced",
        },
        "Unless a check finds its device faulty, inspect its data",
        "suspect",
        alarm="Suspect",
    ),
    "too-many-suspects": Message(
        _EXCESS,
        {"warn": "The training continues", "raise": "All ranks raise SuspectError"},
        {
            "warn": "Replace their hosts or correct their data, and resume from a checkpoint",
            "raise": 'Replace their hosts or correct their data. To train on, add on_exceed="warn" '
            "to byzccl.watch(robust, ...) on every rank",
        },
        "exceeded",
        alarm="Too many suspects",
    ),
    "outlier-gradient": Message(
        _OUTLIER,
        "The outlier was clipped or excluded before it reached the model. Further outliers are "
        "only counted, in robust.altered",
        {
            "centered": "Nothing. Another warning follows if one rank is often an outlier",
            "uncentered": "If you accumulate gradients without no_sync(), give the rule "
            "centered=1: it otherwise shrinks the earlier passes too",
        },
        "altered",
    ),
    "non-finite-gradient": Message(
        "{rule} has excluded the gradient of {who}, which is not finite",
        "The step uses the other ranks' gradients",
        "If it recurs, inspect the rank's data and host",
        "altered",
    ),
    "non-finite-steps": Message(
        "the gradient was not finite in the last {count} steps, which a GradScaler's overflows do "
        "not explain, so the job is not learning",
        "None, because byzccl cannot exclude the cause",
        "Stop the job, and look for the cause in its data, its learning rate or its precision",
        "stalled",
        alarm="The job is not learning",
    ),
    "frequent-outliers": Message(
        "{rule} has altered {altered} of {steps} steps{place}, for outliers of {who}",
        _CONTINUES,
        "If these ranks are healthy, set robust.weights to each rank's number of tokens, use "
        "larger batches, or raise the rule's threshold",
        "altered",
    ),
    "equal-gradients": Message(
        "{who} have sent the same gradient {times} times in a row",
        _CONTINUES,
        "Check whether they read the same data",
        "equal",
    ),
    "limit-widened": Message(
        "the limit of {rule} has widened {factor:.1f}-fold, because several ranks have been "
        "outliers in turn, which points to rare samples and not to a fault",
        event="widened",
        level=INFO,
    ),
    "filter-widened": Message(
        "the history filter's limit has widened to {factor:.1f} times the usual distance, because "
        "several ranks keep sending outliers. Rare samples need that, but corrupt batches and "
        "attackers of that size now count too",
        advice="Clip the gradient's norm in your training loop, which limits their harm",
        event="widened",
        level=INFO,
    ),
    "filter-inactive": Message(
        "the history filter was inactive in {count} of the last {steps} steps{where}: the "
        "ranks' data differ, or more ranks deviate than it can exclude",
        "In those steps, {rule} still stopped large attacks, but it would have missed a small "
        "bias that hides in the noise",
        "Shuffle the data across the ranks. If they are shuffled already, inspect the ranks. If "
        "they cannot be shuffled and you train with SGD under DDP, try byzccl's momentum=0.9",
        "unfiltered",
    ),
    "too-many-above-ceiling": Message(
        "the gradients were {factor:.2g} times as far apart as usual, so more ranks have exceeded "
        "the ceiling for rare samples in one step than the {f} that the rule can outvote",
        "None. These gradients have reached the result, and may have harmed the model",
        "Look at the loss after this step, and for corrupt batches. Clip the gradient's norm, as "
        "with clip_grad_norm_, to limit the harm of such a step",
        repeat=Repeat.TENFOLD,
    ),
    "above-ceiling": Message(
        "{who} have each sent a gradient so large that it exceeds the ceiling for rare samples. "
        "With so many ranks, the data are the likely cause, but byzccl cannot tell corrupt batches "
        "from very rare samples with a large weight in the loss",
        {
            "enforced": "Such gradients are clipped or excluded unless too many ranks have one in "
            "the same step, so the model does not learn from them",
            "observed": "None, because of enforce=False. They would be clipped or excluded",
        },
        "If your data have such rare samples, restart with a higher ceiling, as in "
        "robustify(..., ceiling=1e6). Otherwise, look for corrupt batches",
        "altered",
    ),
}

_COVERAGE = {
    "check-summary": Message("{summary}", event="verified", level=INFO, repeat=Repeat.ONCE),
    "not-covered": Message(
        "the checks do not cover {what}", event="verified", level=INFO, repeat=Repeat.ONCE
    ),
    "ranks-not-covered": Message(
        "not every rank has stepped an optimizer under verification: no check covers {who}",
        "The other ranks are checked, and advice on checkpoints lists these as not covered",
        "If they train, verify them too, with manual_steps=True if they have no optimizer",
        "verified",
    ),
    "replicas-unknown": Message(
        "{names} began equal on several ranks and diverged at the first change, as experts and "
        "shards do, but also replicas whose gradients are not reduced",
        "They are compared only where they stayed equal, and are listed as not covered",
        "If they should be equal, pass them to must_match= or --must-match",
        "verified",
        INFO,
        Repeat.ONCE,
    ),
    "updates-differ": Message(
        "the ranks took their checksums after different updates, so no replicas are compared",
        event="verified",
        level=INFO,
    ),
    "operators-not-covered": Message(
        "verification covers {share} of {who}: it has not seen {unseen}. Of what it has seen, "
        "{summary}",
        {
            "clean": "Advice on checkpoints lists this as not covered",
            "unclean": "Such a check does not make a step clean",
        },
        "{remedies}",
        "verified",
    ),
    "collectives-not-covered": Message(
        "no collective was verified in the last {checks} checks ({reason})",
        "Steps still count as clean, but that says nothing about this job's links",
        "Test the links with `byzccl doctor --selftest`",
        "verified",
        repeat=Repeat.ONCE,
    ),
    "check-missed": Message(
        "{checks} missed, because {reason}",
        "Training continues unchanged. byzccl recommends no newer checkpoint until a check passes",
        {
            "late": "If it recurs, look for a straggler, or a rank that counts other steps",
            "store": "If it recurs, look for an overloaded or unreachable rendezvous store",
            "inspection": "If it recurs, remove that cause. If memory is short, lower the batch "
            "size or free some memory",
            "no step": "Call the wrapped model in training mode before each backward pass, or use "
            "byzccl.verify(), which follows the optimizer instead",
            "messages": "Give all groups the same verify_every, and evaluate in no step that "
            "precedes a check",
        },
        "missed",
        alarm="Checks are missing",
    ),
    "nothing-inspected": Message(
        "a check has found no parameter or buffer that it can read, on any rank",
        "Such a check does not make a step clean",
        "Train dense floating-point tensors with a torch.optim.Optimizer, or pass the module as "
        "byzccl.verify(model=...)",
        "verified",
        repeat=Repeat.ONCE,
    ),
    "checks-resumed": Message("the devices are checked again", level=INFO),
    "no-steps": Message(
        "verification completes no check, because {cause}",
        "Training continues, and no step is clean",
        "See docs/reference/verification.md for how steps are counted",
        alarm="Checks are missing",
    ),
    "further-optimizer": Message("the updates of a further {optimizer} {effect}", level=INFO),
    "watch-closed": Message(
        "no more steps are verified, because the watch is closed",
        _CONTINUES,
        "Keep the watch open, or open another with byzccl.watch()",
        "ended",
        repeat=Repeat.ONCE,
        alarm="Checks are missing",
    ),
    "graph-not-verified": Message(
        "no more steps are verified, because a CUDA graph replays them",
        _CONTINUES,
        "Use byzccl.verify() instead of verify_every, and run a step without the graph whenever "
        "its verifies_next_step is true",
        "ended",
        repeat=Repeat.ONCE,
        alarm="Checks are missing",
    ),
    "probes-unscheduled": Message(
        "probe_every has no effect from now on, because {reason}",
        _CONTINUES,
        "Call robust.probe(loss, batch) on all ranks between two steps instead",
        "ended",
        repeat=Repeat.ONCE,
        alarm="Checks are missing",
    ),
    "probes-ended": Message(
        "no more probes run, because {reason}",
        _CONTINUES,
        "Remove that cause, or use verify_every",
        "ended",
        repeat=Repeat.ONCE,
        alarm="Checks are missing",
    ),
    "probes-need-replicas": Message(
        "probe_every has no effect with fewer than three replicas",
        _CONTINUES,
        "Use verify_every, which works on any number of ranks",
    ),
    "watch-error": Message(
        "an error occurred while the watch processed a step",
        "The watch goes on with the next steps",
        "Report the traceback as a bug",
        level=ERROR,
        alarm="Error in the watch",
    ),
    "callback-error": Message(
        "on_suspect has raised, which cannot stop the replays of a graph",
        _CONTINUES,
        "Let the function set a flag that your loop reads",
        level=ERROR,
        alarm="Error in the watch",
    ),
}

_FILES = {
    "saving-after-fault": Message(
        "the checkpoint that {who} is saving may be damaged, because it has values from a {cause}",
        "It is saved all the same",
        "Keep the older ones. {restart}",
    ),
    "loading-after-fault": Message(
        "this checkpoint may be damaged, because it was saved after a device of {hosts} was "
        "confirmed as faulty",
        "It is loaded all the same",
        "{restart}",
        alarm="The loaded checkpoint may be damaged",
    ),
    "loading-after-wrong-collective": Message(
        "this checkpoint may be damaged, because it was saved after a collective was wrong at step "
        "{since}",
        "It is loaded, but no step of this run is clean",
        "{restart}",
        alarm="The loaded checkpoint may be damaged",
    ),
    "state-absent": Message(
        "{checkpoint} holds no state of byzccl{place}",
        "Only the rest is loaded, and byzccl counts its steps from 0 again",
        "Choose this run's checkpoints by their time",
    ),
    "state-unusable": Message(
        "byzccl restarts its state: {reason}",
        "It counts its steps from 0 again",
        "Choose this run's checkpoints by their time",
    ),
    "state-resized": Message(
        "byzccl restarts its state, because it was saved by {saved} ranks and not by {size}",
        "Only the step and the health of the devices are loaded",
        "Nothing, if you have changed the number of ranks",
    ),
    "momentum-absent": Message(
        "the state holds no momentum of rank {rank}",
        "That momentum restarts from its next gradient",
        "To keep it, let every rank save and load its own state_dict()",
    ),
    "momentum-of-unknown-rank": Message(
        "rank {rank} loads momentum from a state of byzccl 0.2.0, which does not record its rank",
        "It is loaded all the same",
        'If another rank saved it, delete the entry "momentum" before you load it',
    ),
    "checkpoint-skipped": Message(
        "the newest checkpoint, {newest}, {status}",
        "{chosen} is chosen{remarks}",
        "Run `byzccl report` on the run log for the reason",
    ),
    "checkpoint-chosen": Message("the newest checkpoint, {chosen}, is chosen{remarks}", level=INFO),
    "log-shared": Message(
        "another model or group of ranks writes {shared}, so this one writes {own}",
        level=INFO,
    ),
    "log-empty": Message(
        "no checkpoint is known to be clean, because {path} has no run",
        "All checkpoints count as unchecked",
        "Give all runs of the job this file as log=",
    ),
    "log-not-written": Message("{path} cannot be written: {error}", _RETRIES, _REPAIR_STORAGE),
    "host-not-listed": Message(
        "{hosts} could not be added to {path}: {error}",
        _RETRIES,
        _REPAIR_STORAGE,
        alarm="The exclude file lacks a faulty host",
    ),
    "exclude-file-unusable": Message(
        "the exclude file {path} cannot be {problem}",
        _CONTINUES,
        "Correct the path or its permissions",
    ),
    "host-list-invalid": Message(
        "the exclude file {path} has the entry {entry}, which is no valid list of hosts",
        "The entry is ignored",
        "Write it as Slurm does, such as `node-[1-3,7]`",
    ),
    "variable-differs": Message(
        "the environment variable {name} is {here}, but {there}",
        "Each rank follows its own value, so checks may not complete, and ranks may stall or fail",
        "Set it to the same value on all ranks. With mpirun, pass it by -x",
    ),
    "node-name-unknown": Message(
        "{path} would get the names of pods, which no scheduler can exclude",
        _CONTINUES,
        "Set BYZCCL_NODE_NAME from spec.nodeName",
    ),
}

_UNPROTECTED = "{where}: this sum may be a gradient, but byzccl does not protect it, because "
_PLAIN_SUM = "It is computed without the rule"

_PROTECTION = {
    "update-not-guarded": Message(
        "byzccl cannot read {count} of the optimizer's gradients, such as 8-bit or subclassed ones",
        "The optimizer applies those even if they are not finite",
        "Let the loop skip a step whose gradient has a norm that is not finite",
    ),
    "replays-not-stopped": Message(
        "on_fault cannot stop the replays of a CUDA graph, because they run no Python",
        "The job stops only at its next step without the graph",
        "Call robust.watch.suspects() and then robust.watch.look() on all ranks from time to time",
    ),
    "python-warning": Message(
        "{text}",
        "It was issued through Python's module `warnings`, and has this code only in the run log",
        "Follow its text",
    ),
    "environment-ignored": Message(
        "BYZCCL_LOG and BYZCCL_VERIFY_EVERY do not apply to a model whose parameters are sharded "
        "over different groups of ranks",
        "robustify neither logs nor verifies this model",
        "Call byzccl.verify() too, which reads these variables",
    ),
    "optimizer-unseen": Message(
        "an optimizer's step is compiled without graph breaks, so byzccl cannot see it",
        "Its updates are not counted, and it applies gradients even if they are not finite",
        "Compile that step without fullgraph=True",
    ),
    "rule-chosen": Message("{threat} uses {setting}", level=INFO),
    "too-few-voters": Message(
        "{threat} uses the plain mean, and cannot identify an outlier",
        _CONTINUES,
        "To exclude outliers, use at least {least}, so that a majority can outvote a bad one",
    ),
    "guarded-share": Message(
        "a rule guards {share} of the trainable parameters of this model with experts: {parts}. If "
        "a rank becomes faulty, an all-to-all carries its errors into the gradients of its peers",
        {
            "enough": "Each expert is reduced among the ranks that hold its replicas",
            "too few": "Parameters with fewer than three voters get the plain mean, outliers "
            "included",
        },
        {
            "enough": "Use verify_every, which identifies the faulty device itself",
            "too few": "Lower the degree of expert parallelism until each expert has three voters, "
            "or rely on verify_every, which checks every device",
        },
    ),
    "expert-outlier": Message(
        "{who} sent an outlier as the gradient of the experts in {place} (such steps among their "
        "replicas so far: {steps})",
        {
            "enforced": "The rule clipped or excluded it. No rank becomes a suspect for this, "
            "because the tokens may have come from another",
            "observed": "None, because enforce is False",
        },
        "If this recurs, inspect that rank and those that send tokens to it. If it comes from many "
        "ranks, and your data have rare samples with a large weight, restart with ceiling=1e6",
        repeat=Repeat.TENFOLD,
    ),
    "expert-sum": Message(
        "a reduction of experts' gradients failed its check: {reason}",
        {
            "discarded": "These ranks gave the optimizer zeros instead",
            "kept": "The optimizer got this result, so later checkpoints may be damaged",
        },
        SELFTEST + ". With verify_every, the next verified step says which checkpoint to trust",
        repeat=Repeat.TENFOLD,
        alarm="Wrong sums",
    ),
    "unguarded-parameters": Message(
        "no rule guards the gradients of {names}",
        "None. Unless other code reduces these gradients, training them makes the replicas differ",
        {
            "torch": "Call robustify on every DDP or fully_shard part of the model, after the last "
            "fully_shard. DDP reduces only the parameters that were trainable when it was built, "
            f"so unfreeze them before that. {_FREEZE}",
            "deepspeed": "DeepSpeed reduces only the parameters that its optimizer trained from "
            f"the start, so unfreeze and add them before deepspeed.initialize(). {_FREEZE}",
            "megatron": "Megatron reduces only the parameters that were trainable when its DDP was "
            f"built, so unfreeze them before that. {_FREEZE}",
        },
        alarm="Gradients bypass the rule",
    ),
    "parameters-outside-model": Message(
        "{optimizer} also steps parameters outside every robustified model, so no rule guards "
        "their gradients: {names}",
        _CONTINUES,
        "Move them into the model, or call robustify on the part that holds them. If each rank is "
        "meant to train its own copy, give them a separate optimizer",
    ),
    "gradients-replaced": Message(
        "{optimizer} gets gradients that {by} has written after byzccl's reduction. No rule has "
        "seen them, so nothing protects the model from a bad rank, even if other messages say that "
        "its gradient is excluded",
        "None. The update stays",
        "Remove the second all-reduce, or make it with byzccl.all_reduce(). If a library makes it, "
        "use byzccl.verify() in place of robustify",
        repeat=Repeat.ONCE,
        alarm="Gradients bypass the rule",
    ),
    "reduction-bypassed": Message(
        "{optimizer} has updated the model although no rule has run since the previous step. "
        "These gradients did not pass through byzccl's all-reduce, so nothing protects the model "
        "from a bad rank",
        "None. The update stays. Unless other code averages the gradients or the parameters, the "
        "replicas now differ, and only earlier checkpoints are sound",
        {
            "torch": "Call the wrapped model and not its `module`, use backward() and not "
            "autograd.grad(), and run the last backward pass of each step outside no_sync(). If "
            "the ranks average their parameters instead, use "
            "byzccl.integrations.local_sgd.RobustModelAverager, or RobustLocalSGD of "
            "byzccl.integrations.accelerate",
            "torchft": "With torchft, call the wrapped model and not its `module`, or average the "
            "gradients with manager.allreduce()",
        },
        alarm="Gradients bypass the rule",
    ),
    "late-backward-pass": Message(
        "a backward pass under no_sync() has followed the last reduction of a step, so no rule has "
        "seen its gradients, and the replicas will differ",
        _CONTINUES,
        "Run the last backward pass of each step outside no_sync()",
        alarm="Gradients bypass the rule",
    ),
    "unguarded-hook": Message(
        'an all-reduce hook was set on "{module}" after robustify, and no rule guards what it adds '
        "to the gradients",
        _CONTINUES,
        "To reduce over replicas, give robustify the whole mesh",
    ),
    "unguarded-all-reduce": Message(
        'the custom all-reduce of "{module}" did not use the process group that FSDP passed to it. '
        "If it averages the gradients in another way, the rule cannot exclude a bad one",
        _CONTINUES,
        "Remove the call of set_custom_all_reduce(), because byzccl reduces over the replicas",
    ),
    "separate-selections": Message(
        "HSDP selects separately for the parameter group {group!r} and others like it, not once "
        "for the whole model, because {reason}",
        "The rule decides for each such group, as it does under FSDP",
        "Nothing, unless you need one decision for each step",
    ),
    "shards-trusted": Message(
        'against="attackers" guards only the gradients under FSDP: any rank can rewrite its shard '
        "of the parameters, which other ranks gather unchecked",
        _CONTINUES,
        "If a rank may run altered code, use DDP, which has no such shards",
    ),
    "buffers-trusted": Message(
        'against="attackers" trusts rank 0 with the buffers, because {obstacle}',
        _CONTINUES,
        "Build DDP with broadcast_buffers=False, or pass robust_buffers=False to accept that",
    ),
    "buffers-unguarded": Message(
        "robust_buffers does not cover {example} or any other buffer outside of the "
        "DistributedDataParallel module",
        "Each rank keeps its own",
        "If the ranks should share them, move them into that module",
    ),
    "sum-of-unknown-kind": Message(
        "{where}: byzccl cannot tell whether this sum is a gradient",
        "It applies the group's rule, which may exclude ranks or alter their values",
        "If it is a metric or a sum of partial results, the result can be wrong: use a group from "
        "dist.new_group(pg_options=byzccl.Options(None)). If it is a gradient, "
        "byzccl.Options(rule, assume_gradients=True) turns this warning off",
    ),
    "partial-sum-unguarded": Message(
        "{where}: if the parts of this Partial DTensor are the gradients of data-parallel ranks, "
        "they are not protected",
        "byzccl adds them exactly, without the group's rule",
        "For gradients, use byzccl.Options(rule, assume_gradients=True). Otherwise use a group "
        "with byzccl.Options(None), which does not warn",
    ),
    "sum-not-selected": Message(
        _UNPROTECTED + "the group's option `collectives` does not include this collective",
        _PLAIN_SUM,
        "If it is a gradient, add the collective to that option",
    ),
    "sum-too-small": Message(
        _UNPROTECTED + "it has fewer than min_numel elements",
        _PLAIN_SUM,
        "Use byzccl.Options(rule, min_numel=1) for gradients, and a group with "
        "byzccl.Options(None) for losses",
    ),
    "sum-is-sparse": Message(
        _UNPROTECTED + "it is sparse",
        _PLAIN_SUM,
        "Use dense gradients, as with nn.Embedding(sparse=False)",
    ),
    "uneven-tokens": Message(
        "only {voters} of {size} ranks have tokens in a step, which is too few for {rule}",
        {
            "zeros": "The ranks without tokens contribute zeros, which may shrink the update to "
            "zero. Later cases are not reported",
            "replaced": "That step uses {replacement}. Later cases are not reported",
        },
        "Pack the texts into batches of similar length",
    ),
    "sum-taken-for-gradient": Message(
        "byzccl takes a floating-point sum of more than {most} elements for a gradient",
        "The rule is applied to this one of shape {shape}",
        "If it holds counts, use an integer dtype. If it is a gradient, ReduceOp.AVG turns this "
        "warning off",
    ),
}

_MEMBERS = {
    "step-failed": Message(
        "{error}",
        "The exception was raised in the program",
        "Inspect the hosts and the output of the ranks that it names, and restart the job if it "
        "has ended",
        alarm="A step has failed",
    ),
    "rejoining": Message(
        "rejoining at step {at}: {error}",
        "The remaining processes form a new group",
        "Restart any process that has ended",
    ),
    "group-incomplete": Message(
        "the new group lacks {who} of the job",
        _CONTINUES,
        "Inspect their hosts, and restart any process that has ended",
        alarm="Lost ranks",
    ),
    "step-differs": Message(
        "process {process} was at step {own}, but most of the job is at step {agreed}",
        "It continues with the others",
        "If its step came from a checkpoint, stop the job and give that to all processes",
    ),
    "state-missing-after-rejoin": Message(
        "replicas differ again at step {at}, after a rejoin",
        "They are repaired whenever they differ, which is slow",
        MISSING_STATE,
        alarm="The replicas differ",
    ),
    "statistics-not-shared": Message(
        "each rank keeps running statistics of its own, so a restarted process does not get them "
        "from the others",
        _CONTINUES,
        "Pass robust_buffers=True to share them",
    ),
    "client-failed": Message(
        "round {round}: node {node}: {fault}",
        "The round goes on without it",
        "If it recurs, inspect that client",
    ),
    "clients-missing": Message(
        "round {round}: missing clients count against f, so the {count} others are combined by "
        "{rule}",
        _CONTINUES,
        "If it recurs, sample more clients",
    ),
    "round-without-result": Message(
        "round {round} leaves the model unchanged: {reason}",
        "The next round begins",
        "If it recurs, inspect the clients",
    ),
}

_TEST_LINKS = "If it recurs, test the links with `byzccl doctor --selftest`"

_LIBRARY = {
    "late-rank": Message(
        "a rank has kept another waiting for a large part of the timeout",
        "The call goes on waiting",
        "If it recurs, inspect that rank's data loader and host",
    ),
    "message-resent": Message(
        "a link has altered a message",
        "The damaged copy is not used",
        _TEST_LINKS,
        alarm="Altered messages",
    ),
    "result-resent": Message(
        "a part of the result was not the same on all ranks",
        "That part is repaired",
        _TEST_LINKS,
        alarm="Altered messages",
    ),
    "check-damaged": Message(
        "a link has altered the check of a result",
        "The ranks check each all-reduce with redundant messages, and have used the intact ones. "
        "This damage does not affect the model",
        _TEST_LINKS,
        alarm="Altered messages",
    ),
    "replicas-healed": Message(
        "check_replicas() has found replicas that differ",
        "They were overwritten with the majority's copy",
        "Discard the checkpoints that those ranks have saved since the last check that passed",
        alarm="Damaged replica",
    ),
    "ranks-lost": Message(
        "ranks are lost under survive=True", _CONTINUES, "Inspect their hosts", alarm="Lost ranks"
    ),
    "reconnected": Message(
        "a connection between live ranks broke under survive=True",
        "The ranks have reconnected, and no step is lost",
        "If it recurs, inspect the network between those hosts",
    ),
    "too-many-lost": Message(
        "more ranks are lost than the rule tolerates",
        _CONTINUES,
        "Resume from a checkpoint, unless you know that they have only crashed",
        alarm="Lost ranks",
    ),
    "meeting-repeated": Message(
        "a process was lost while the job formed a new group",
        "The others try again",
        "Restart any process that has ended",
    ),
    "planned-call-failed": Message(
        "a planned call has failed on the device",
        "Its result is NaN and later calls raise, but further replays of a graph may hang",
        "Remove the cause, and resume from a checkpoint",
        alarm="A reduction has failed",
    ),
    "replays-missed": Message(
        "the host has fallen behind the replays of a CUDA graph",
        "The rule has guarded all of them, but the counts and the watch may miss some",
        "Wait for the device at least once in 100 replays",
    ),
    "group-ended": Message(
        "a process group has ended before all its ranks had met for a robust sum",
        "That sum fails",
        "Let all ranks wait for their sums before they destroy the group",
    ),
    "filter-shared": Message(
        "one history filter gets vectors of changing sizes, so it cannot find a steady bias",
        "The filter and the rule still exclude the outliers of each call",
        "Give each tensor its own filter, or reduce all tensors in one exchange",
    ),
    "mixed-weights": Message(
        "only some ranks have given a weight",
        "The majority decides whether weights are used",
        "Give a weight on all ranks or on none",
    ),
    "no-tolerance": Message(
        "there are too few voters to outvote a bad one",
        "The rule runs all the same",
        "Lower ranks_per_voter, or use more ranks",
    ),
    "not-fused": Message(
        "the fused kernels cannot be used on these devices",
        "The reduction runs over NCCL, which may be slower",
        "Remove the cause if you need their speed",
    ),
    "blocking-nccl": Message(
        "NCCL_COMM_BLOCKING=1 keeps the timeout from applying to NCCL's calls",
        _CONTINUES,
        "Start the job without that variable",
    ),
    "timeout-kept": Message(
        "the timeout has changed after the first planned sum",
        "Robust sums ignore the new one",
        "Set the timeout before the first sum",
    ),
}
"""The C++ library says in its own words what it has seen, with the details."""

SECTIONS = {
    "Devices": _DEVICES,
    "Collectives": _COLLECTIVES,
    "The model and its replicas": _MODEL,
    "Gradients": _GRADIENTS,
    "What the checks cover": _COVERAGE,
    "What the rule protects": _PROTECTION,
    "Checkpoints and files": _FILES,
    "Lost processes and clients": _MEMBERS,
    "Communication": _LIBRARY,
}
MESSAGES = {code: message for section in SECTIONS.values() for code, message in section.items()}


def line(code: str, step: int | None, text: str) -> str:
    return f"[{code}] {text}" if step is None else f"[{code}] step {step}: {text}"


def emit(code: str, step: int | None, text: str, level: int) -> None:
    """The record gets the attribute `code`, and at the level ERROR the current traceback."""
    logger, said = logging.getLogger("byzccl"), line(code, step, text)
    logger.log(level, "%s", said, extra={"code": code}, exc_info=level >= ERROR or None)


class Logged(NamedTuple):
    """A warning or an error that other ranks may not have seen."""

    code: str
    step: int | None
    said: str
    seen: str
    job_ranks: Sequence[int] = ()
    """The ranks that it is about."""


class Recorder(Protocol):
    def record_warning(self, warning: Logged) -> None:
        """Any thread may call it."""


recorders: weakref.WeakValueDictionary[int, Recorder] = weakref.WeakValueDictionary()
"""The open monitors of this process, by their id()."""
unrecorded: deque[Logged] = deque(maxlen=16)
"""The next monitor takes these warnings, which were logged while its job was set up."""
_muted: set[int] = set()


def _record(warning: Logged) -> None:
    held = _give_to_recorders(warning)
    # These may be the last references to a communicator, whose own thread must not destroy it.
    if held and threading.get_ident() != threading.main_thread().ident:
        with suppress(RuntimeError):  # Python starts no thread while it exits.
            threading.Thread(target=held.clear, name="byzccl-release", daemon=False).start()


def _give_to_recorders(warning: Logged) -> list[Recorder]:
    found = [each for weak in recorders.valuerefs() if (each := weak()) is not None]
    for recorder in found:
        recorder.record_warning(warning)
    if not found and not MESSAGES[warning.code].alarm:  # An alarm belongs to an earlier job.
        unrecorded.append(warning)
    return found


def say(
    code: str,
    step: int | None = None,
    level: int = 0,
    /,
    *,
    job_ranks: Sequence[Any] = (),
    **values: object,
) -> None:
    """Logs a message on this rank, and gives a warning to the monitors, for their run logs.

    Its entry blames the `job_ranks`. A source of the monitor yields a Notice instead.
    """
    message = MESSAGES[code]
    emit(code, step, said := message.text(values), level := level or message.level)
    if level >= WARNING:
        _record(Logged(code, step, said, message.seen.format_map(values), job_ranks))


def warn_in_python(text: str, category: type[Warning], stacklevel: int) -> None:
    """Like warnings.warn(), for the warnings that programs filter that way. The run log gets it."""
    _record(Logged("python-warning", None, text, text))
    warnings.warn(text, category, stacklevel=stacklevel + 1)


def relay(code: str, seen: str, job_ranks: Sequence[int] = ()) -> None:
    """Like say(), for a warning of a communicator, which says in its own words what it has seen."""
    if threading.get_ident() in _muted:
        return
    said = _LIBRARY[code]._replace(seen="{seen}").text({"seen": seen})
    emit(code, None, said, WARNING)
    _record(Logged(code, None, said, seen, sorted(set(job_ranks))))


@contextmanager
def library_muted() -> Iterator[None]:
    """Drops the warnings and failures that the C++ library gives in this thread."""
    _muted.add(thread := threading.get_ident())
    try:
        yield
    finally:
        _muted.discard(thread)


def _in_job(ranks: Sequence[int], job_ranks: Sequence[int]) -> list[int]:
    return [job_ranks[rank] for rank in sorted(set(ranks)) if 0 <= rank < len(job_ranks)]


def failure(error: BaseException, job_ranks: Sequence[int] = ()) -> Logged:
    """Describes an exception. `job_ranks` are those of the communicator that has raised it."""
    ranks: Sequence[int] = error.suspects if isinstance(error, TransportError) else ()
    if isinstance(error, DriftError):
        ranks = [each.rank for each in error.drifts]
    seen = " ".join(f"{type(error).__name__}: {error}".split()).rstrip(".:")
    said = MESSAGES["step-failed"].text({"error": seen})
    return Logged("step-failed", None, said, seen, _in_job(ranks, job_ranks))


def record_failure(error: BaseException, job_ranks: Sequence[int] = ()) -> None:
    """Gives the monitors an exception that is about to reach the program."""
    if threading.get_ident() not in _muted and not isinstance(error, FaultyDeviceError):
        _record(failure(error, job_ranks))
