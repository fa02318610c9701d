# SPDX-License-Identifier: MIT
"""What the sources tell the monitor. All ranks must yield the same findings at the same step.

Most of these classes convert to the structs of csrc/health/findings.hpp, which have their names.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from byzccl._base.machine import Machine
from byzccl._base.verdict import Diagnosis
from byzccl._monitor.advice import Moment


@dataclass(frozen=True)
class Notice:
    """A message of the table, for the logger and the run log."""

    code: str
    step: int | None
    values: Mapping[str, Any] = field(default_factory=dict)
    """They fill in the message's texts."""
    fields: Mapping[str, Any] = field(default_factory=dict)
    """They go into its entry. With any, an entry is written even if the message is not due."""
    key: Hashable = None
    """The occurrences of a message are counted separately for each key."""
    level: int | None = None
    """It replaces the table's. NOTSET keeps the message from the logger."""
    is_local: bool = False
    """Whether no other rank may know of it, so that this one logs it."""
    is_only_warning: bool = False
    """Whether its entry has the event "warning", and not the table's."""
    job_ranks: Sequence[int] = ()
    """The ranks that its entry blames."""


@dataclass(frozen=True)
class Entry:
    """An entry of the run log that has no message."""

    event: str
    fields: Mapping[str, Any]


@dataclass(frozen=True)
class Passed:
    """The source has evidence that the model was sound before this step."""

    step: int


@dataclass(frozen=True)
class Failed:
    """The model may be damaged. No step is clean until the same source has passed again."""

    step: int
    notice: Notice | None = None
    ranks: Sequence[int] = ()
    """If one of these is confirmed as faulty later, its errors began here at the latest."""
    is_proof: bool = True
    """If False, a healthy program may have caused it, so the checkpoints are only unchecked."""


@dataclass(frozen=True)
class Damaged:
    """Like Failed, but only a checkpoint can help, so the policies that raise stop the job.

    The notice is logged unless the same source has reported damage since it last passed.
    """

    step: int
    notice: Notice
    is_logged: bool = False
    """Whether another finding logs the notice."""
    source: str = ""
    """The source that can show that the damage has gone, if it is another."""


@dataclass(frozen=True)
class Distrusted:
    """An earlier run has confirmed a faulty device among these ranks."""

    step: int
    ranks: Sequence[int]
    identified: Sequence[int]
    """Those that run on the device itself, and not merely on its host."""


@dataclass(frozen=True)
class NotCovered:
    """The source has no evidence about something."""

    what: str = ""
    """A noun phrase, which all later advice on checkpoints lists."""
    notice: Notice | None = None
    blocks: bool = False
    """Whether no step is clean until the same source has passed again."""
    key: str = ""
    """If given, `what` replaces that of the source's earlier finding with this key."""


@dataclass(frozen=True)
class CleanUntil:
    """The last clean steps of the job's other groups of ranks. No later step is clean."""

    moments: Sequence[Moment | None]


@dataclass(frozen=True)
class Revoked:
    """The check of this step has not passed after all, so an earlier one is the last clean step."""

    step: int


@dataclass(frozen=True)
class WrongCollective:
    """A failure that gives the verdict "collective"."""

    step: int
    operator: str
    reason: str
    notice: Notice
    job_ranks: Sequence[int] = ()
    """As Verdict.differing_ranks."""
    is_contained: bool = False
    """Whether the result never reached the model. Otherwise no later step is clean, also in a run
    that loads a later checkpoint."""
    stops: bool = False
    """Whether `on_fault="raise"` raises CollectiveError even if the result is contained."""


@dataclass(frozen=True)
class CheckArrived:
    """All ranks have reported a verified step. Its findings follow, and then CheckEnded."""

    step: int
    has_error: bool


@dataclass(frozen=True)
class DiagnosedElsewhere:
    """What another group of the job has found about one of its devices."""

    step: int
    job_rank: int
    rank: int
    """The rank within that group."""
    machine: Machine
    diagnosis: Diagnosis


@dataclass(frozen=True)
class Withdrawn:
    """The other group no longer has a verdict on this rank."""

    step: int
    job_rank: int


@dataclass(frozen=True)
class CheckEnded:
    step: int
    devices: Passed | Failed | NotCovered


@dataclass(frozen=True)
class Missed:
    """A check did not run. `case` selects the advice of the message "check-missed"."""

    step: int
    reason: str
    case: str


@dataclass(frozen=True)
class StepBegins:
    """The ranks are about to train, and nothing is being verified, so the model can be repaired."""

    step: int


Finding: TypeAlias = (
    CheckArrived
    | DiagnosedElsewhere
    | Withdrawn
    | CheckEnded
    | Missed
    | StepBegins
    | Passed
    | Failed
    | Damaged
    | Distrusted
    | NotCovered
    | CleanUntil
    | Revoked
    | WrongCollective
    | Notice
    | Entry
)
