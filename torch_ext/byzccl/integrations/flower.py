# SPDX-License-Identifier: MIT
"""A Flower strategy that combines the clients' models by a rule."""

from __future__ import annotations

import copy
import inspect
import logging
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, NoReturn

import torch

from byzccl import _C
from byzccl._base import votes
from byzccl._base.arguments import text_of
from byzccl._base.user_input import error_line
from byzccl._messages import say
from byzccl._rules.local import explain
from byzccl._rules.rule import RuleLike, core_rule
from byzccl._torch.requirements import require
from byzccl.errors import InvalidArgument
from byzccl.integrations._needs import needs
from byzccl.options import LEAST_MAJORITY

with needs("flwr"):
    from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
    from flwr.serverapp import Grid
    from flwr.serverapp.strategy import (
        DifferentialPrivacyClientSideAdaptiveClipping,
        DifferentialPrivacyClientSideFixedClipping,
        DifferentialPrivacyServerSideAdaptiveClipping,
        DifferentialPrivacyServerSideFixedClipping,
        FedAvg,
        QFedAvg,
    )

    from byzccl.integrations import _flower_arrays as arrays_of


_PATIENCE = 10
"""The seconds that the first round waits for the next node, while too few are connected."""
_CLIPPING = {"clipped_mean", "centered_clipping", "clip", "arc"}
_CENTRAL_PRIVACY = (
    DifferentialPrivacyClientSideAdaptiveClipping,
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideAdaptiveClipping,
    DifferentialPrivacyServerSideFixedClipping,
)


class _Replies(NamedTuple):
    """The replies of one round. The lists describe the valid ones, by ascending node ID."""

    layouts: dict[str, arrays_of.Layout]
    valid: list[Message]
    clients: list[dict[str, bytes]]
    weights: list[float]
    malformed: dict[int, str]
    """What is wrong with the reply of each of these nodes."""


class RobustStrategy(FedAvg):
    """Flower's FedAvg with the robust aggregate of `rule` in place of the mean.

        result = RobustStrategy().start(grid, initial_arrays, num_rounds=10)

    The rule combines the clients' differences from the global model, in float32 or wider, and the
    result is added to that model. Clients vote in the order of their node IDs. The result depends
    on no earlier round, so centered_clipping starts from the global model each time. Integer and
    boolean arrays get the clients' lower median. An element that is not finite in the global model
    and in most replies, as in an attention mask, stays so. The new model has the arrays that most
    clients return, which may be only the shared layers.

    Each round samples at least as many clients as the rule needs. A client that fails, stays silent
    or sends a malformed reply is left out with a warning, and counts against f if too few remain.
    The training metric "excluded-node-ids" lists these clients and those that the rule gave no
    weight. Rules that clip add "clipped-node-ids", empty after bucketing. The other metrics
    cover the clients that are not excluded; no rule protects them. If more than f of the needed
    clients are missing, or the result is not finite, the round logs a warning and leaves the model
    unchanged. Where the global model has no finite value, differences are taken from the clients'
    median, so an array that starts infinite is updated once most clients send a number.

    For a server optimizer, derive from both classes, in this order:

        class RobustFedAdam(RobustStrategy, FedAdam): ...

    Args:
        rule: any rule but monna, which needs a vector of the server's own. Without it and
            `against`, the strategy uses the recipe against faults.
        against: "faults" or "attackers". Unless `rule` is given, each round uses the rule that
            byzccl.robustify chooses for as many ranks as it has sampled clients. Against faults,
            too few clients give their plain mean. No momentum is applied (docs/guide/flower.md).
        weight_cap: as in byzccl.aggregate; with None, "mean" equals FedAvg up to rounding. If the
            rule takes no weights (docs/rules.md, section 6), all clients count equally.
        rescale: as in byzccl.aggregate: arrays on different scales, such as BatchNorm's statistics
            and the weights, get equal shares of the distances.
        options: keywords for FedAvg or the second base class, such as `min_train_nodes`.

    Raises InvalidArgument

    - for an unknown rule or threat, monna, an invalid `weight_cap`, and QFedAvg as a base class
    - inside Flower's wrappers for central differential privacy, unless the rule is "mean", for
      which they size their noise
    - before there is a first model, if fewer nodes connect than the rule needs, if no sampled
      client can train, or if most replies are malformed
    - in a round with more valid replies than the rule takes: 4,096 or 256, as in byzccl.aggregate
    """

    min_train_nodes: int

    def __init__(
        self,
        rule: RuleLike | None = None,
        *,
        against: str | None = None,
        weight_cap: float | None = votes.WEIGHT_CAP,
        rescale: bool = True,
        **options: Any,
    ) -> None:
        threat = "faults" if against is None else text_of(against, "against")
        recipe = _C.rule_against(threat, LEAST_MAJORITY)
        core = core_rule(recipe if rule is None else rule)
        if core.terms[-1][0] == "monna":
            raise InvalidArgument("monna needs the caller's own vector, and a server has none")
        if isinstance(self, QFedAvg):
            raise InvalidArgument("QFedAvg weights each client by its loss, so it takes no rule")
        explain(torch.empty(1, 0, device="cpu"), "mean", weights=[1], weight_cap=weight_cap)
        require(FedAvg, "_check_and_log_replies", "flwr")
        super().__init__(**options)
        self._against = threat if rule is None else None
        self._lowers_f = "faults" in (against, self._against)
        self._rule = core.text
        self._least = _least_clients(core)
        _, _, self._weight_cap = votes.of_vectors(0, None, None, weight_cap)
        self._rescale = votes.flag_of(rescale, "rescale")
        self._global: ArrayRecord | None = None
        self._sampled: set[int] = set()
        self._has_model = False

    def summary(self) -> None:
        """Logs the rule and FedAvg's settings."""
        rule = f"against {self._against}" if self._against else self._rule
        logging.getLogger("flwr").info("\t├──> Rule: %s", rule)
        super().summary()

    def initialize_parameters(self, client_manager: object) -> NoReturn:
        """Raises InvalidArgument. Only Flower's legacy Server calls this."""
        raise InvalidArgument(
            "RobustStrategy needs Flower's Message API: call strategy.start(grid, arrays) in a "
            "ServerApp. In a legacy strategy, call byzccl.aggregate from aggregate_fit"
        )

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Remembers the global model, and samples as FedAvg does, but enough for the rule."""
        self._refuse_central_privacy()
        wanted = self.min_train_nodes
        is_first = self._global is None
        if is_first and self.fraction_train and not self._lowers_f:
            self._await_nodes(grid)
        self._global = arrays
        # Flower would wait for ever for a node that has left. Such a node counts against f.
        available = max(len(list(grid.get_node_ids())), self.min_available_nodes)
        self.min_train_nodes = max(wanted, min(self._least, available))
        try:
            messages = list(super().configure_train(server_round, arrays, config, grid))
        finally:
            self.min_train_nodes = wanted
        self._sampled = {message.metadata.dst_node_id for message in messages}
        if self._against and messages:
            self._choose_rule(self._against, len(messages), is_first)
        return messages

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Returns the new global model, or None if it stays unchanged, and the round's metrics."""
        self._refuse_central_privacy()
        answered, failed = self._check_and_log_replies(replies, is_train=True, validate=False)
        if not answered and not self._sampled:
            return None, None
        if self._global is None:
            raise InvalidArgument("configure_train must come first: it provides the global model")
        read = self._read(self._global, answered)
        silent = self._sampled - {reply.metadata.src_node_id for reply in answered + failed}
        faults = read.malformed | dict.fromkeys(silent, "it did not reply")
        for reply in failed:
            error = RuntimeError(f"it failed: {reply.error.reason}")
            faults[reply.metadata.src_node_id] = error_line(error)
        for node, fault in sorted(faults.items()):
            say("client-failed", round=server_round, node=node, fault=fault)
        try:
            arrays, excluded, clipped = self._combine(server_round, self._global, read)
        except arrays_of.NoResult as reason:
            is_hopeless = 2 * len(read.malformed) > len(self._sampled) or not (read.valid or silent)
            if is_hopeless and not self._has_model:
                ((fault, count),) = Counter(faults.values()).most_common(1)
                raise InvalidArgument(
                    f"round {server_round} has no model, because of {count} of its "
                    f"{len(faults) + len(read.valid)} clients: {fault}"
                ) from None
            say("round-without-result", round=server_round, reason=reason)
            arrays, excluded, clipped = None, [], []
        nodes = [reply.metadata.src_node_id for reply in read.valid]
        counted = [reply for k, reply in enumerate(read.valid) if k not in excluded]
        metrics = MetricRecord()
        if arrays is not None:
            self._has_model = True
            arrays, metrics = self._optimized(server_round, arrays, (counted or read.valid)[0])
        metrics.update(self._metrics(counted, self.train_metrics_aggr_fn) or {})
        metrics["excluded-node-ids"] = sorted([*faults, *(nodes[k] for k in excluded)])
        if _CLIPPING & dict(core_rule(self._rule).terms).keys():
            metrics["clipped-node-ids"] = [nodes[k] for k in clipped]
        return arrays, metrics

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message]
    ) -> MetricRecord | None:
        """Averages the metrics as FedAvg does, but a malformed reply does not end the run."""
        answered, _ = self._check_and_log_replies(replies, is_train=False, validate=False)
        valid = []
        for reply in answered:
            try:
                self._weight(reply)
                valid.append(reply)
            except ValueError as error:
                say(
                    "client-failed",
                    round=server_round,
                    node=reply.metadata.src_node_id,
                    fault=error,
                )
        return self._metrics(valid, self.evaluate_metrics_aggr_fn)

    def _refuse_central_privacy(self) -> None:
        """A wrapper does not tell the strategy that it wraps, so only the call stack shows it."""
        if self._against is None and self._rule == "mean":
            return
        frame = inspect.currentframe()
        while frame is not None:
            caller = frame.f_locals.get("self") if "self" in frame.f_code.co_varnames else None
            if isinstance(caller, _CENTRAL_PRIVACY):
                raise InvalidArgument(
                    f"{type(caller).__name__} sizes its noise for a mean, so its privacy does not "
                    "hold under a rule, in which one client can have a larger share. Use local "
                    'differential privacy, or wrap FedAvg or RobustStrategy("mean")'
                )
            frame = frame.f_back

    def _choose_rule(self, against: str, n: int, is_first: bool) -> None:
        rule = _C.rule_against(against, n if self._lowers_f else max(n, LEAST_MAJORITY))
        if is_first or rule != self._rule:
            said = f'against="{against}" with {n} sampled client{"s" * (n > 1)}'
            if rule == "mean":
                say("too-few-voters", threat=said, least=LEAST_MAJORITY)
            else:
                say("rule-chosen", threat=said, setting=rule)
        self._rule = rule

    def _await_nodes(self, grid: Grid) -> None:
        """Waits for the nodes that the rule needs, for as long as more keep connecting."""
        asked, most, waited = max(self.min_available_nodes, self.min_train_nodes), 0, 0
        # Flower itself waits for the nodes that the user has asked for, without a limit.
        while asked < self._least and (connected := len(list(grid.get_node_ids()))) < self._least:
            waited = waited + 1 if asked <= connected <= most else 0
            most = max(most, connected)
            if waited == _PATIENCE:
                raise InvalidArgument(
                    f"{self._rule} needs {self._least} clients, but only {connected} are "
                    f"connected. Lower f, or pass min_train_nodes={self._least} to wait for more"
                )
            time.sleep(1)

    def _read(self, model: ArrayRecord, answered: Sequence[Message]) -> _Replies:
        """Checks each reply, first by itself and then against the arrays that most clients send."""
        malformed, candidates, claims = {}, [], []
        for reply in sorted(answered, key=lambda reply: reply.metadata.src_node_id):
            try:
                weight, records = self._weight(reply), list(reply.content.array_records.values())
                if len(records) != 1 or not records[0]:
                    raise ValueError("it needs one ArrayRecord, with at least one array")
                claims.append(arrays_of.declared(records[0]))
                candidates.append((reply, records[0], weight))
            except Exception as error:  # numpy raises many kinds for a damaged array
                malformed[reply.metadata.src_node_id] = error_line(error)
        read = _Replies(arrays_of.expected(model, claims), [], [], [], malformed)
        for reply, record, weight in candidates:
            try:
                read.clients.append(arrays_of.serialized(record, read.layouts))
                read.valid.append(reply)
                read.weights.append(weight)
            except Exception as error:
                malformed[reply.metadata.src_node_id] = error_line(error)
        return read

    def _weight(self, reply: Message) -> float:
        records = list(reply.content.metric_records.values())
        weight = records[0].get(self.weighted_by_key) if len(records) == 1 else None
        if not isinstance(weight, (int, float)) or not 0 < weight < votes.NO_CAP:
            raise ValueError(f'it needs one MetricRecord with a positive "{self.weighted_by_key}"')
        return float(weight)

    def _metrics(self, replies: Sequence[Message], average: Any) -> MetricRecord | None:
        """Averages the replies whose metrics have the most common names and lengths."""
        forms = [
            frozenset((key, len(v) if isinstance(v, list) else -1) for key, v in record.items())
            for reply in replies
            for record in reply.content.metric_records.values()
        ]
        if not forms:
            return None
        ((usual, _),) = Counter(forms).most_common(1)
        contents = [r.content for r, form in zip(replies, forms, strict=True) if form == usual]
        return average(contents, self.weighted_by_key)

    def _combine(self, server_round: int, old: ArrayRecord, read: _Replies) -> arrays_of.Combined:
        rule, n = core_rule(self._rule), len(read.valid)
        if n > rule.max_cpu_vectors:
            raise InvalidArgument(
                f"{self._rule} takes at most {rule.max_cpu_vectors} clients, got {n}: lower "
                "fraction_train"
            )
        if (missing := _least_clients(rule) - n) > 0:
            rule = _without_missing(rule, n, missing, self._lowers_f)
            say("clients-missing", round=server_round, count=n, rule=rule.text)
        try:
            weights = read.weights if rule.takes_weights(n) else []
        except InvalidArgument as error:
            raise arrays_of.NoResult(error) from None
        return arrays_of.combine(
            old, read.layouts, read.clients, rule,
            step=server_round, weights=weights, cap=self._weight_cap, rescale=self._rescale,
        )  # fmt: skip

    def _optimized(
        self, server_round: int, arrays: ArrayRecord, example: Message
    ) -> tuple[ArrayRecord | None, MetricRecord]:
        """Lets a later base class, such as FedAdam, take the aggregate for the only reply."""
        if super().aggregate_train.__func__ is FedAvg.aggregate_train:
            return arrays, MetricRecord()
        reply = copy.copy(example)
        reply.content = RecordDict({self.arrayrecord_key: arrays, **example.content.metric_records})
        stepped, metrics = super().aggregate_train(server_round, [reply])
        (own,) = example.content.metric_records.values()
        return stepped, MetricRecord({k: v for k, v in (metrics or {}).items() if k not in own})


def _least_clients(rule: _C.Rule) -> int:
    """Returns the smallest n within the rule's bound. Raises InvalidArgument if there is none."""
    for n in range(1, rule.max_cpu_vectors):
        if _takes(rule, n):
            return n
    rule.takes_weights(rule.max_cpu_vectors)
    return rule.max_cpu_vectors


def _takes(rule: _C.Rule, n: int) -> bool:
    try:
        rule.takes_weights(n)
    except InvalidArgument:
        return False
    return True


def _without_missing(rule: _C.Rule, n: int, missing: int, lowers_f: bool) -> _C.Rule:
    """Lowers f just enough for n clients.

    If more than f clients are missing, it raises NoResult, unless `lowers_f` allows the mean.
    """
    f = max(given.get("f", 0) for _, given in rule.terms)
    for lost in range(1, missing + 1) if missing <= f or lowers_f else ():
        terms = [
            (name, (f"{key}={max(v - lost, 0) if key == 'f' else v}" for key, v in given.items()))
            for name, given in rule.terms
        ]
        lowered = core_rule("+".join(f"{name}({','.join(given)})" for name, given in terms))
        if _takes(lowered, n):
            return lowered
    if lowers_f and n:
        return core_rule("mean")
    raise arrays_of.NoResult(f"{rule.text} needs {n + missing} clients, and only {n} are left")
