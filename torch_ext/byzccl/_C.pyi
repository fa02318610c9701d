# SPDX-License-Identifier: MIT
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, Final

from torch import Tensor, device, dtype
from torch._C._distributed_c10d import Backend, ProcessGroup, Reducer, Store

from byzccl._distributed.reduction_sequence import ReductionSequence
from byzccl._elastic.replica_parts import Part
from byzccl.errors import Drift

version: str
healed_piece: int
most_vectors: int
ranks_of_node: int

# Name, meaning, bound, default, and whether it may be a fraction.
_Parameter = tuple[str, str, str, str, bool]
# Name, bound, advice, summary, details, parameters.
_Row = tuple[str, str, str, str, str, list[_Parameter]]

# The result of a rendezvous: the backend, the rank that hosts the store or -1, the machine of each
# rank as text, and the number of ranks per voter.
_Met = tuple[Backend, int, list[str], int]

class Rule:
    def __init__(self, text: str) -> None: ...
    text: Final[str]
    terms: Final[list[tuple[str, dict[str, Any]]]]
    max_cpu_vectors: Final[int]
    def takes_weights(self, n: int) -> bool: ...
    def check_ranks(self, ranks: int, options: CommunicatorOptions) -> None: ...
    def plan(self, n: int) -> tuple[bool, bool]: ...
    def needs_previous(self, n: int) -> bool: ...

def setting_against(
    threat: str,
    ranks: int,
    has_gpus: bool = False,
    ranks_per_node: int = 1,
    ranks_per_voter: int = 0,
) -> dict[str, Any]: ...
def rule_against(threat: str, voters: int) -> str: ...

class BucketReport:
    d: Final[int]
    typical_reach: Final[float]
    reach: Final[list[float]]
    norms: Final[list[float]]
    flagged: Final[list[int]]

class CheckedResult:
    finding: Final[str]
    wrong: Final[bool]
    reason: Final[str]
    discarded: Final[bool]
    error: Final[float]
    limit: Final[float]
    terms: Final[float]
    differing_ranks: Final[list[int]]

class Report:
    check: Final[CheckedResult]
    buckets: Final[list[BucketReport]]
    step_reach: Final[list[float]]
    typical_step_reach: Final[float]
    widening: Final[float]
    rule: Final[str]
    algorithm: Final[str]
    fused: Final[bool]
    n: Final[int]
    participating: Final[list[int]]
    d: Final[int]
    step: Final[int]
    failed: Final[bool]
    failure: Final[str]
    typical_reach: Final[float]
    weights: Final[list[float]]
    previous_weight: Final[float]
    scores: Final[list[float]]
    reach: Final[list[float]]
    distances: Final[list[float]]
    distance_tensor: Final[Tensor]
    broken: Final[list[int]]
    flagged: Final[list[int]]
    enforced: Final[bool]
    planned: Final[bool]
    ranks_per_voter: Final[int]
    norms: Final[list[float]]
    zeros: Final[list[int]]
    filtered: Final[list[int]]
    above_ceiling: Final[list[int]]
    filter_limit: Final[float]
    filter_stood_aside: Final[bool]
    nan_columns: Final[int]
    healed: Final[list[tuple[int, list[int]]]]
    bytes_sent: Final[int]
    waits: Final[list[float]]
    phases: Final[dict[str, float]]
    spans: Final[list[tuple[str, int, float, float]]]

class StepSights:
    is_measured: bool
    unusual: list[int]
    absent: list[int]
    zeros: list[int]
    def __init__(self, reports: list[object], threshold: float) -> None: ...
    def __len__(self) -> int: ...
    def sight(
        self, rank: int
    ) -> tuple[bool, bool, float, float, float, bool, bool, bool | None]: ...
    def ratios(self) -> list[float]: ...
    def exclusions(self) -> list[bool]: ...

def worst_reduction(reports: list[object], rank: int) -> int: ...
def equal_pairs(reports: list[object]) -> list[tuple[int, int]] | None: ...
def total_waits(reports: list[object]) -> list[float]: ...

class OrderTest:
    def __init__(self, ranks: int, threshold: float) -> None: ...
    def observe(self, reports: Sequence[Report]) -> None: ...
    def findings(self) -> list[tuple[int, int, int]]: ...
    def forget(self, rank: int) -> None: ...

class Explained:
    def read(self) -> Report: ...

class Pending:
    def wait(self, records_stream: bool = True) -> None: ...
    def wait_for(self, ms: int) -> bool: ...
    def done(self) -> bool: ...
    def report(self) -> Report: ...

class Exchange:
    def add(self, tensor: Tensor, previous: Tensor | None = None) -> None: ...
    def add_in_call_order(self, tensor: Tensor) -> None: ...
    def refuse(self, mistake: str) -> None: ...
    def finish(self) -> Pending: ...

class HistoryFilter:
    def __init__(self, seed: int | None) -> None: ...
    def aggregate(self, stack: Tensor, rule: Rule, step: int) -> tuple[Tensor, Report]: ...
    def state(self) -> list[float]: ...
    def load(self, state: Sequence[float]) -> None: ...

def keeps_history(options: CommunicatorOptions, momentum: float) -> bool: ...
def check_history(options: CommunicatorOptions) -> None: ...

class StepBudget:
    def __init__(self) -> None: ...
    def begin_step(self) -> None: ...
    def history(self) -> tuple[list[float], list[int], float, list[int], list[int], int, float]: ...
    def load(
        self,
        typical_reach: Sequence[float],
        exceeded: Sequence[int],
        squared_norm: float,
        peaks: Sequence[int] = (),
        counts: Sequence[int] = (),
        steps: int = 0,
        lasting_reach: float = 0.0,
    ) -> None: ...

class Ballot:
    def __init__(
        self,
        participates: bool = True,
        weight: float | None = None,
        weight_cap: float = 2.0,
        enforce: bool = True,
        exact: bool = False,
        finds_zeros: bool = False,
        ignored: Sequence[int] = (),
        lowers_f: bool = False,
        budget: StepBudget | None = None,
        widens: bool = False,
        history: HistoryFilter | None = None,
    ) -> None: ...
    def set_layout(self, shapes: Sequence[tuple[int, dtype]]) -> None: ...
    discards_input: bool
    checks_result: bool
    discards_non_finite: bool
    ceiling: float | None

ceiling_range: Final[tuple[float, float]]

class Wire:
    def __init__(
        self,
        delay_ms: int = 0,
        deceit: str = "none",
        before_message: Callable[[int], object] | None = None,
        deceit_if: Callable[[], bool] | None = None,
    ) -> None: ...
    def set_defect(
        self,
        strikes: Callable[[int], bool],
        alter: Callable[[memoryview, str], None],
        alters_results: bool,
        captured_byte: int | None,
    ) -> None: ...

class Adversary:
    def __init__(self, attack: str) -> None: ...
    def craft(
        self,
        honest: Tensor,
        n: int,
        f: int,
        rank: int,
        step: int,
        rule: str | None,
        receiver: int,
        weights: list[float],
    ) -> Tensor: ...

def descriptors(size: int) -> list[int] | None: ...

class ReplicaVote:
    def __init__(self) -> None: ...
    def remember(self, unequal: dict[str, bool], split: set[str]) -> None: ...
    def judge(
        self, reports: dict[int, Any], faulty: set[int], unequal: dict[str, bool]
    ) -> tuple[
        list[tuple[str, list[list[int]], str]],
        list[tuple[list[int], list[tuple[int, list[str]]]]],
        dict[str, bool],
        set[str],
        dict[str, set[str]],
    ]: ...

def sketches(tensors: list[Tensor]) -> list[list[float]]: ...
def is_rounding(own: Sequence[float], usual: Sequence[float]) -> bool: ...
def count_non_finite(tensors: list[Tensor]) -> list[list[int]]: ...
def digests(tensors: list[Tensor]) -> Tensor: ...
def next_store(group: ProcessGroup, store: Store, prefix: str) -> Store: ...
def meet(
    store: Store,
    rank: int,
    size: int,
    timeout_ms: int,
    device: device,
    what: str = "communicator",
    store_host: int = -1,
    machine: str = "",
    ranks_per_voter: int = 1,
    global_rank: int = -1,
    row_length: int = 1,
    mock_gloo: Callable[[Store, int, int], None] | None = None,
    job_ranks: Sequence[int] = ...,
) -> tuple[_Met, Store]: ...

class TimedStore:
    def __init__(self, store: Store, limit_ms: int, may_connect: bool = True) -> None: ...
    def put(self, key: str, value: str | bytes) -> None: ...
    def get(self, key: str) -> bytes | None: ...
    def get_all(self, keys: list[str]) -> list[str | None]: ...
    def put_first(self, key: str, value: str) -> str: ...
    def has(self, keys: list[str]) -> bool: ...
    def remove(self, keys: list[str]) -> None: ...
    def increment(self, key: str) -> int: ...

MOST_READERS: int

class StoreGather:
    def __init__(self, store: TimedStore, topic: str, rank: int, size: int) -> None: ...
    def post(self, text: str, confirm: bool = True) -> None: ...
    def read(self, ranks: Sequence[int]) -> list[str | None]: ...
    def is_complete(self) -> bool: ...
    def missing(self, ranks: Sequence[int]) -> list[int]: ...
    def publish(self, text: str) -> str: ...
    def result(self) -> str | None: ...
    def compute_once(self, compute: Callable[[], str], patience: float) -> str: ...
    def poll(self, merge: Callable[[list[str]], str] | None) -> str | None: ...
    def conclude(self, merge: Callable[[list[str]], str] | None) -> list[int]: ...
    def remove(self, ranks: Sequence[int]) -> None: ...
    def remove_result(self) -> None: ...

def poll_pause(size: int, waited: float) -> timedelta: ...

MAX_VERIFIED_BYTES: int
MOST_WAITING_RANKS: int
WITHIN_ROUNDING: str

def declare_pure(
    name: str, results: Sequence[int] = ..., arguments: Sequence[str] = ...
) -> None: ...
def judge_shared_messages(
    records: bytes, read: Callable[[int], bytes]
) -> tuple[
    dict[str, int],
    dict[str, int],
    int,
    bool,
    bool,
    WrongCollective | None,
    WrongCollective | None,
    set[int],
]: ...
def groups_that_summed(tensors: list[Tensor]) -> set[str]: ...
def is_observed() -> bool: ...
def note_unseen(kind: str) -> None: ...
def is_verifiable(name: str, overload: str) -> bool: ...

class WrongCollective:
    step: int
    name: str
    group: str
    dtype: str
    elements: int
    job_ranks: list[int]
    reason: str
    recurs: bool
    sender: int | None

class VerifierResults:
    verdicts: list[tuple[int, str, str, str]]
    step: int | None
    passed: bool
    problem: str
    collectives: list[WrongCollective]
    attachments: list[tuple[int, str]]
    improbable_sums: list[WrongCollective]
    own_messages: dict[int, bytes]

class Verifier:
    def __init__(
        self,
        every: int,
        max_bytes: int,
        save_operands: str,
        extra_seconds: float = ...,
        most_waiting_ranks: int = ...,
    ) -> None: ...
    def connect(
        self, store: Store, rank: int, size: int, job_ranks: Sequence[int] = ...
    ) -> None: ...
    def begin_step(self, step: int) -> bool: ...
    def is_due(self, step: int) -> bool: ...
    def verify_rest(self) -> None: ...
    def attach(self, text: str, details: str) -> None: ...
    def end_step(self, wait: bool) -> None: ...
    def pause(self, paused: bool) -> None: ...
    def collect(
        self,
        step: int,
        lost: Sequence[int],
        merge: Callable[[int, dict[int, str], Callable[[int], bytes | None]], str] | None = ...,
        share: Callable[[int, bytes], None] | None = ...,
    ) -> VerifierResults: ...
    def follow_suspect(self) -> None: ...
    def release(self, rank: int) -> None: ...
    def restart(self) -> None: ...
    def collectives_in_part(self) -> int: ...
    def collectives_not_finite(self) -> int: ...
    def current(self) -> dict[str, Any]: ...
    def operators(self) -> dict[str, Any]: ...

class Connections:
    def __init__(self, met: _Met, store: Store, timeout_ms: int) -> None: ...
    def exchange(self, sends: dict[int, Tensor], receives: dict[int, Tensor]) -> None: ...

class Node:
    def __init__(
        self,
        met: _Met,
        store: Store,
        count: int,
        dtype: dtype,
        kinds: int,
        kept: int,
        unsent: int,
        job_ranks: Sequence[int],
    ) -> None: ...
    def publish(self, kind: int, step: int, tensor: Tensor, to: list[int], copy: bool) -> None: ...
    def collect(
        self, kind: int, step: int, q: int, sources: list[int], timeout_ms: int, own: Tensor | None
    ) -> tuple[list[int], list[Tensor]]: ...
    def flush(self, timeout_ms: int) -> bool: ...
    def accounts(self) -> list[tuple[bool, str, int, int]]: ...
    bytes_sent: Final[int]
    bytes_received: Final[int]
    def close(self) -> None: ...

class Job:
    ranks: Final[list[int]]

class JobGroup:
    def __init__(self, job: Job) -> None: ...
    job: Final[Job]

def set_job(group: ProcessGroup, link: JobGroup) -> None: ...
def job_of(group: ProcessGroup) -> JobGroup | None: ...

class Membership:
    def __init__(self, store: Store, rank: int, size: int, least: int, timeout_ms: int) -> None: ...
    ranks: Final[list[int]]
    def use_voters(self, ranks_per_voter: int) -> None: ...
    def add_voters(self, ranks_per_voter: int) -> None: ...
    def whole_voters(self, processes: set[int]) -> set[int]: ...
    def join(
        self,
        left: Sequence[int],
        waiting: Sequence[int],
        step: int,
        leave: Callable[[], None],
        enter: Callable[[Store, int, int, Job, bool], int],
    ) -> int: ...

class Newcomers:
    def __init__(self, job: Job, limit_ms: int) -> None: ...
    def look(self, left: Sequence[int]) -> Tensor: ...

def gather(exchanges: ReductionSequence, own: Tensor) -> tuple[Tensor, list[int]]: ...
def majority(exchanges: ReductionSequence, own: Tensor) -> tuple[Tensor, Tensor]: ...
def check_replicas(
    exchanges: ReductionSequence, parts: Sequence[Part], heal: bool, piece: int
) -> list[Drift]: ...
def catch_up(
    exchanges: ReductionSequence,
    step: int,
    has_state: Sequence[bool],
    match: Callable[[list[bool]], Sequence[Part]],
) -> int: ...

class CommunicatorOptions:
    def __init__(
        self,
        algorithm: str,
        timeout_ms: int | None,
        integrity: str,
        audit_rate: float | None,
        sketch_seed: int | None,
        ranks_per_voter: int,
        chunk_bytes: int,
        fused: str,
        parts: int,
        planned: bool,
    ) -> None: ...
    planned: Final[bool]
    expects_reduce_scatter: bool
    job_ranks: Sequence[int]
    max_channels: int

class Communicator:
    def __init__(
        self,
        met: _Met,
        store: Store,
        options: CommunicatorOptions,
        wire: Wire = ...,
        device: device = ...,
    ) -> None: ...
    rank: Final[int]
    size: Final[int]
    bytes_sent: Final[int]
    bytes_received: Final[int]
    def all_reduce(
        self, tensor: Tensor, rule: Rule, previous: Tensor | None = None, ballot: Ballot = ...
    ) -> Pending: ...
    def reduce(self, tensor: Tensor, rule: Rule, root: int) -> Pending: ...
    def reduce_scatter(
        self, output: Tensor, input: Tensor, rule: Rule, ballot: Ballot = ...
    ) -> Pending: ...
    def begin(self, rule: Rule, ballot: Ballot = ...) -> Exchange: ...
    def empty_like(self, tensor: Tensor) -> Tensor: ...
    def refuse(self, mistake: str) -> None: ...
    def check_capture(self) -> None: ...
    def poll(self) -> None: ...
    def abort(self, reason: str) -> None: ...
    def survive(self, store: Store, job: Job | None = None) -> None: ...
    left: Final[list[int]]
    waiting: Final[list[int]]

class GuardCounts:
    non_finite: Final[int]
    run: Final[int]
    is_non_finite: Final[int]
    is_zero: Final[int]

class UpdateGuard:
    def __init__(self) -> None: ...
    def apply(
        self,
        gradients: list[Tensor],
        enforce: bool,
        begins_update: bool,
        found_inf: Tensor | None = None,
    ) -> int: ...
    def counts(self) -> GuardCounts: ...

class NonFiniteGradients:
    def __init__(self) -> None: ...
    is_on: Final[bool]
    isolates: Final[bool]
    def begin_step(
        self,
        statistics: StepStatistics,
        communicator: Communicator,
        rule: Rule,
        ballot: Ballot,
        may_isolate: bool,
    ) -> None: ...
    def look(self, parameters: list[Tensor], gradients: list[Tensor]) -> None: ...
    def set_aside(
        self,
        communicator: Communicator,
        ballot: Ballot,
        parameters: list[Tensor],
        gradients: list[Tensor],
    ) -> Tensor: ...
    def restore(self, aside: Tensor, results: list[Tensor]) -> None: ...
    def end_update(self, was_applied: bool) -> list[Tensor]: ...

def largest_magnitudes(tensors: list[Tensor]) -> list[float]: ...

class BlockingReduction:
    def __init__(
        self,
        communicator: Communicator,
        rule: Rule,
        tensors: list[Tensor],
        ballot: Ballot = ...,
    ) -> None: ...
    def run(self) -> None: ...
    def is_done(self) -> bool: ...

def advance_momentum(last: Tensor, gradient: Tensor, beta: float, is_first: bool) -> Tensor: ...
def with_distances(report: Report, measured: Report) -> Report: ...

class StepCounts:
    def __init__(
        self,
        steps: int,
        excluded: list[int],
        broken: list[int],
        altered: list[int],
        unguarded: int,
        passes: int,
    ) -> None: ...
    steps: Final[int]
    excluded: Final[list[int]]
    broken: Final[list[int]]
    altered: Final[list[int]]
    unguarded: Final[int]
    passes: Final[int]

class NotFinite:
    bucket: Final[int | None]
    parameter: Final[str]
    parameters: Final[int]

class StepReport:
    step: Final[int]
    report: Final[Report]
    bucket_names: Final[list[str]]
    own: Final[NotFinite | None]
    deviating_parameter: Final[str]

class ReducerHook:
    def __init__(
        self,
        reducer: Reducer,
        communicator: Communicator,
        rule: Rule,
        parameters: list[tuple[str, Tensor]],
        buckets_may_be_skipped: bool = False,
        tamper: Callable[[Tensor], None] | None = None,
        compress: dtype | None = None,
        weight_cap: float = 2.0,
        momentum: float = 0.0,
        enforce: bool = True,
        keeps_launch_order: bool = False,
        lowers_f: bool = False,
        widens: bool = False,
        history: HistoryFilter | None = None,
        checks_result: bool = False,
        discards_non_finite: bool = False,
        ceiling: float | None = None,
        isolates_non_finite: bool = False,
    ) -> None: ...
    budget: Final[StepBudget]
    non_finite_gradients: Final[NonFiniteGradients]
    begun: Final[int]
    unread: Final[int]
    def use_rule(self, rule: Rule) -> None: ...
    def use_vote(self, participates: bool, weight: float | None) -> None: ...
    def error(self) -> BaseException | None: ...
    def report(self) -> Report | None: ...
    def counts(self) -> StepCounts: ...
    def watch(self, on: bool) -> None: ...
    def steps(self, first: int, all: bool = False) -> list[StepReport]: ...
    def measure(self, every: int, rule: Rule) -> None: ...
    def ignore(self, ranks: Sequence[int]) -> None: ...
    def previous_outputs(self) -> list[tuple[str, Tensor]]: ...
    def momentum(self) -> list[tuple[str, Tensor]]: ...
    def load(
        self,
        counts: StepCounts,
        previous_outputs: list[tuple[str, Tensor]],
        momentum: list[tuple[str, Tensor]],
    ) -> None: ...
    def read_reports_late(self, late: bool) -> None: ...

class WatchSchedule:
    def __init__(self, every: int = 0, first: int = 0) -> None: ...
    def measures(self, step: int) -> bool: ...

class StepStatistics:
    def __init__(self, ranks: int) -> None: ...
    def add(
        self,
        pending: Pending,
        measured: Pending | None,
        module: str,
        voter: int,
        begins_step: bool,
        is_late: bool,
    ) -> None: ...
    def follow_replays(self, communicator: Communicator) -> None: ...
    def late_error(self) -> Exception | None: ...
    def watch(self, on: bool) -> None: ...
    def steps(self, first: int, all: bool) -> list[StepReport]: ...
    def last(self) -> Report | None: ...
    def counts(self) -> StepCounts: ...
    def load(self, counts: StepCounts) -> None: ...

class BackendOptions(Backend.Options):
    def __init__(
        self,
        rule: Rule | None,
        min_numel: int,
        collectives: list[str],
        communicator: CommunicatorOptions,
        assume_gradients: bool,
    ) -> None: ...
    communicator: Final[CommunicatorOptions]
    rule: Final[str | None]
    min_numel: Final[int]
    collectives: Final[list[str]]
    assume_gradients: Final[bool]

class RobustBackend(Backend):
    options: Final[BackendOptions]

def make_backend(
    store: Store,
    rank: int,
    size: int,
    inner: list[tuple[str, Backend]],
    options: BackendOptions,
) -> RobustBackend: ...
def explain(
    stack: Tensor,
    rule: Rule,
    own: int = -1,
    step: int = 0,
    previous: Tensor | None = None,
    weights: list[float] = ...,
    participating: list[int] | None = None,
    weight_cap: float = 2.0,
) -> Explained: ...
def explain_entries(
    rows: list[Tensor],
    n: int,
    rule: Rule,
    own: int,
    step: int,
    previous: list[Tensor],
    weights: list[float],
    participating: list[int] | None,
    weight_cap: float,
) -> Report: ...
def aggregate_serialized(
    arrays: list[tuple[bytes, list[bytes], int, int]],
    rule: Rule,
    step: int,
    weights: list[float],
    weight_cap: float,
) -> tuple[list[bytes], Report]: ...
def check_training(
    rule: Rule | None = None,
    voters: int = 0,
    has_voters: bool = False,
    enforces: bool = True,
    has_previous: bool = False,
    survives: bool = False,
    **features: bool,
) -> None: ...
def describe_refusal(features: Sequence[str]) -> str: ...
def count_subgroups(options: CommunicatorOptions, ranks: int) -> int: ...
def describe_host_work(option: str) -> str: ...
def excluded_combinations() -> list[tuple[str, list[str]]]: ...
def rule_table() -> list[_Row]: ...
def pre_aggregation_table() -> list[_Row]: ...
def build_info() -> dict[str, Any]: ...
def automatic_fused() -> str: ...
def attack_table() -> list[tuple[str, str, bool, bool, list[tuple[str, str]]]]: ...
def canonical_attack(attack: str) -> str: ...
