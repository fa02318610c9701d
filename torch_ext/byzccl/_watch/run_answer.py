# SPDX-License-Identifier: MIT
"""What `top` and `report` say first: which device, on what evidence, since when, and what to do."""

from __future__ import annotations

import time

from byzccl._health.verdict import advice
from byzccl._page import Notice
from byzccl._watch.run_view import Fault, RunView

_MAX_NAMED = 4
_ADVICE = {
    "transient": "Note the host: further errors confirm its device as faulty.",
    "software": "Correct what the evidence names.",
    "data": "Check its data loader.",
}


def date(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(min(max(0, seconds), 2**35)))


def _of_fault(view: RunView, fault: Fault) -> Notice:
    who = f"rank {fault.rank} ({fault.machine.text.strip()})"
    when, evidence = f"step {fault.step}, {date(fault.time)}", f"Evidence: {fault.reason}."
    action = f"To do: Drain {fault.machine.host}. {advice(fault.last_clean_step)}{fault.unit}."
    if fault.run == view.run:
        now = (
            "Its gradient no longer counts." if fault.is_left_out else "Its gradient still counts."
        )
        now += " It still owns a shard, and can destroy the model." * fault.owns_shard
        now = "The job has stopped." if view.has_stopped else now
        return Notice(f"Faulty device: {who}, since {when}", [evidence, now, action], bad=True)
    title = f"Faulty device in run {fault.run}: {who}, at {when}"
    if fault.machine in view.devices:
        what = "It" if fault.machine.gpu else "Its host"
        return Notice(title, [evidence, f"{what} is still in the job.", action], bad=True)
    lines, clean = [evidence], fault.last_clean_step
    if view.devices:
        lines.append("It is no longer in the job.")
    if fault.resumed_at is None:
        return Notice(title, lines)
    is_late = clean is not None and fault.resumed_at > clean
    lines.append(f"The job resumed at step {fault.resumed_at}.")
    if is_late:
        lines.append(f"That checkpoint may be damaged: all ranks last passed at step {clean}.")
    return Notice(title, lines, is_late)


def _of_checks(view: RunView) -> str:
    if view.last_clean_step is None:
        return "No passed check of the devices is on record; verify_every turns checks on."
    return f"All ranks last passed a check at step {view.last_clean_step}."


def answer(view: RunView) -> list[Notice]:
    """Returns a few notices, the most urgent first."""
    notices = [_of_fault(view, fault) for fault in reversed(view.faults)]
    for k, rank in view.worst_first():
        if rank.state and rank.verdict != "device":
            lines = [f"Evidence: {rank.evidence}."] if rank.evidence else []
            lines.append(f"To do: {_ADVICE.get(rank.verdict, 'Check its host and its data.')}")
            title = f"{str(view.kind).capitalize()} {k} ({rank.machine}): {rank.state}"
            notices.append(Notice(title, lines, bad=True))
    if not any(notice.bad for notice in notices):
        title = "No faulty device and no suspect" + " in the newest run" * (view.run > 1)
        notices.insert(0, Notice(title, [_of_checks(view)]))
    notices.sort(key=lambda notice: not notice.bad)
    if rest := notices[_MAX_NAMED:]:
        notices[_MAX_NAMED:] = [Notice(f"{len(rest)} more findings are below", [], rest[0].bad)]
    if gaps := [line for line in (view.ended, view.missed) if line]:
        notices.append(Notice("Checks are missing", gaps, bad=True))
    if view.exceeded:
        notices.append(Notice("Too many suspects", [view.exceeded], bad=True))
    return notices
