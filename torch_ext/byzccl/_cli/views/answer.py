# SPDX-License-Identifier: MIT
"""What `top` and `report` say first: the fault, its evidence, since when, and what to do."""

from __future__ import annotations

from datetime import timedelta

from byzccl import _C
from byzccl._cli.views.alarms import Alarm
from byzccl._cli.views.html import Notice
from byzccl._cli.views.run_view import ELSEWHERE, Fault, RunView, WrongCollectives
from byzccl._messages import SELFTEST
from byzccl._monitor.advice import Moment

_MAX_NAMED = 4
_ADVICE = {
    "transient": "Note the host: further errors confirm its device as faulty.",
    "software": "Correct what the evidence names.",
    "data": "Check its data loader.",
}


def _of_fault(view: RunView, fault: Fault) -> Notice:
    who = f"rank {fault.rank} ({fault.machine.text.strip()})"
    when, evidence = f"step {fault.step}, {_C.date_of(fault.time)}", f"Evidence: {fault.reason}."
    # The steps without its gradient are clean again.
    has_recovered = fault.run == view.run and (view.last_clean_step or 0) > fault.step
    restart = _C.restart_advice(_moment(view if has_recovered else fault))
    action = f"To do: Drain {fault.machine.host}. {restart}{fault.unit}{_C.caveat(fault.unseen)}."
    if fault.run == view.run:
        now = (
            "Its gradient no longer counts." if fault.is_left_out else "Its gradient still counts."
        )
        now = "It trains another part of the model." if fault.row == ELSEWHERE else now
        now += " It still owns a shard, and can destroy the model." * fault.owns_shard
        now = "The job has stopped." if view.has_stopped else now
        return Notice(f"Faulty device: {who}, since {when}", [evidence, now, action], bad=True)
    title = f"Faulty device in run {fault.run}: {who}, at {when}"
    if fault.machine in view.devices:
        what = "It" if fault.machine.gpu else "Its host"
        return Notice(title, [evidence, f"{what} is still in the job.", action], bad=True)
    gone = ["It is no longer in the job."] if view.devices else []
    return _of_earlier_run(view, title, [evidence, *gone], fault)


def _of_collectives(view: RunView, wrong: WrongCollectives) -> Notice:
    count = "1 check" if wrong.checks == 1 else f"{wrong.checks} checks"
    when, evidence = f"step {wrong.step}, {_C.date_of(wrong.time)}", f"Evidence: {wrong.reason}."
    if wrong.run != view.run:
        title = f"Wrong collective in run {wrong.run}, at {when}"
        return _of_earlier_run(view, title, [evidence], wrong)
    now = "The job has stopped." if view.has_stopped else "No later step is clean."
    restart = _C.restart_advice(_moment(wrong), has_device=False)
    action = f"To do: {SELFTEST}. {restart}{wrong.unit}{_C.caveat(view.unseen)}."
    lines = [evidence, f"No device is blamed. {now}", action]
    return Notice(f"Wrong collective: in {count} since {when}", lines, bad=True)


def _of_earlier_run(
    view: RunView, title: str, lines: list[str], incident: Fault | WrongCollectives
) -> Notice:
    if incident.resumed_at is None:
        return Notice(title, lines)
    clean = incident.last_clean_step
    is_late = view.began_damaged and clean is not None and incident.resumed_at > clean
    lines.append(f"The job resumed at step {incident.resumed_at}.")
    if is_late:
        lines.append(
            f"That checkpoint may be damaged: all ranks last passed at {_clean(incident)}."
        )
    return Notice(title, lines, is_late)


def _moment(known: RunView | Fault | WrongCollectives) -> Moment | None:
    if known.last_clean_step is None:
        return None
    return Moment(known.last_clean_step, known.last_clean_time, known.last_clean_optimizer_step)


def _clean(known: RunView | Fault | WrongCollectives) -> str:
    time = "" if known.last_clean_time is None else f", {_C.date_of(known.last_clean_time)}"
    return f"{_moment(known)}{time}"


def _of_checks(view: RunView) -> str:
    if view.last_clean_step is None and view.failed_at is not None:
        return "No passed check is on record."
    if view.last_clean_step is None:
        why = _C.caveat(view.unseen) or "; verify_every turns checks on"
        return f"No passed check of the devices is on record{why}."
    return f"All ranks last passed a check at {_clean(view)}{_C.caveat(view.unseen)}."


def _name(view: RunView, job_rank: int) -> str:
    place = view.places.get(job_rank)
    return f"rank {job_rank}" + ("" if place is None else f" ({view.devices[place]})")


def _of_alarm(view: RunView, alarm: Alarm) -> Notice:
    lines = [alarm.said if alarm.step is None else f"step {alarm.step}: {alarm.said}"]
    if alarm.reported_by is not None:
        count = "" if alarm.count == 1 else f"at least {alarm.count:,} times, first "
        by = _name(view, alarm.reported_by)
        lines.append(f"[{alarm.code}] was reported {count}by {by} at {_C.date_of(alarm.time)}.")
    if alarm.event == "discarded":  # Checkpoints keep the total.
        name = "non_finite_updates" if alarm.code == "non-finite-update" else "discarded_sums"
        total = view.metrics.get(f"byzccl/{name}") or alarm.count
        lines += ["The job has stopped."] * view.has_stopped + [_of_checks(view)]
        return Notice(f"{alarm.title}: {total:,.0f}", lines, bad=True)
    names = [_name(view, rank) for rank in alarm.job_ranks[:_MAX_NAMED]]
    rest = len(alarm.job_ranks) - len(names)
    who = f": {', '.join(names)}" * bool(names) + f" and {rest} more" * bool(rest)
    return Notice(alarm.title + who, lines, bad=True)


def state_of(view: RunView) -> str:
    """Returns a sentence that says whether the job is alive."""
    age, last = timedelta(seconds=int(min(view.life.age(), 1e10))), _C.date_of(view.life.last_time)
    return {
        "running": f"The job is running; its last entry is {age} old.",
        "finished": f"The job finished at {last}.",
        "failed": f"The job failed at {last}.",
        "silent": f"The job has written nothing for {age}, since {last}.",
        "unknown": f"The last entry is from {last}, and this log does not say how a job ends.",
    }[view.life.state()]


def _findings(view: RunView) -> list[Notice]:
    notices = [_of_fault(view, fault) for fault in reversed(view.faults)]
    notices += [_of_collectives(view, wrong) for wrong in reversed(view.collectives)]
    if view.wrong_collective_step is not None and not any(notice.bad for notice in notices):
        title = f"The model has values from a wrong collective at step {view.wrong_collective_step}"
        restart = _C.restart_advice(_moment(view), has_device=False)
        notices.append(Notice(title, [f"To do: {restart}."], bad=True))
    for k, rank in view.worst_first():
        if rank.state and rank.verdict != "device":
            lines = [f"Evidence: {rank.evidence}."] if rank.evidence else []
            lines.append(f"To do: {_ADVICE.get(rank.verdict, 'Check its host and its data.')}")
            title = f"{str(view.kind).capitalize()} {k} ({rank.machine}): {rank.state}"
            notices.append(Notice(title, lines, bad=True))
    notices.sort(key=lambda notice: not notice.bad)
    if rest := notices[_MAX_NAMED:]:
        notices[_MAX_NAMED:] = [Notice(f"{len(rest)} more findings are below", [], rest[0].bad)]
    notices += [_of_alarm(view, alarm) for alarm in view.other_alarms()]
    if view.failed_at is not None and not any(notice.bad for notice in notices):
        title = f"The newest check, at step {view.failed_at}, has not passed"
        notices.append(Notice(title, [_of_checks(view)], bad=True))
    return notices


def answer(view: RunView) -> list[Notice]:
    """Returns a few notices, the most urgent first."""
    notices = _findings(view)
    for other in view.others:
        source = f"Run {other.run}" if other.log == view.log else other.log.name
        told = [notice.lines[:1] for notice in notices if other.log == view.log]
        found = (x for x in _findings(other) if x.bad and x.lines[:1] not in told)
        notices += [Notice(f"{source}: {x.title}", x.lines, bad=True) for x in found]
    if (state := view.life.state()) == "silent":
        cause = "It hangs, was killed, or cannot write its log. To do: Ask the scheduler about it."
        lines = [state_of(view), cause, _of_checks(view)]
        notices.append(Notice("The job has gone silent", lines, bad=True))
    elif state == "failed" and not (view.has_stopped and any(notice.bad for notice in notices)):
        notices.append(Notice("The job has failed", [_of_checks(view)], bad=True))
    if not any(notice.bad for notice in notices):
        title = "No faulty device and no suspect" + " in the newest run" * (view.run > 1)
        notices.insert(0, Notice(title, [_of_checks(view)]))
    return sorted(notices + remarks(view), key=lambda notice: not notice.bad)


def remarks(view: RunView) -> list[Notice]:
    """Returns the last notices of answer(), which even a short summary has."""
    notices = []
    if view.gap:
        lines = [f"It counts as a failed check, because {view.gap}."]
        notices.append(Notice("The log has a gap", lines))
    run, earlier = view.earlier_alarms
    if earlier:
        notices.append(Notice(f"Alarms in run {run}", [f"[{x.code}] {x.said}" for x in earlier]))
    return notices
