# SPDX-License-Identifier: MIT
"""A Flower strategy that combines the clients' models by a rule."""

from __future__ import annotations

import io
import logging
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any

import torch

from byzccl import _C
from byzccl._inputs import votes
from byzccl._inputs.user_input import error_line
from byzccl._inputs.vectors import lower_median
from byzccl.errors import InvalidArgument
from byzccl.integrations import needs
from byzccl.local import aggregate_rows, explain, is_coordinate_wise
from byzccl.rule import RuleLike, core_rule

with needs("flwr"):
    import numpy as np
    from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord
    from flwr.serverapp import Grid
    from flwr.serverapp.strategy import FedAvg
    from numpy.typing import NDArray

_logger = logging.getLogger("byzccl")

_Model = dict[str, NDArray[Any]]


class RobustStrategy(FedAvg):
    """Flower's FedAvg with the robust aggregate of `rule` in place of the mean.

        result = RobustStrategy("multi_krum(f=1)").start(grid, initial_arrays, num_rounds=10)

    The rule combines the clients' differences from the global model, in float32 or wider, and the
    result is added to that model. Clients vote in the order of their node IDs. The strategy keeps
    nothing between rounds, so centered_clipping starts from the global model each time. Integer
    and boolean arrays get the clients' lower median. An array that is not finite in the global
    model, such as an attention mask, stays unchanged.

    A reply is dropped with a warning if its arrays do not match the global model, or its weight is
    not a positive number. Each round's training metrics list the dropped clients and those that
    the rule gave no weight, as "excluded-node-ids". The other metrics cover the remaining clients;
    no rule protects them. If too few clients remain for the rule, or its result is not finite, the
    round logs a warning and leaves the model unchanged.

    Args:
        rule: any rule but monna, which needs a vector of the server's own.
        weight_cap: as in byzccl.aggregate; with None, "mean" equals FedAvg up to rounding. If the
            rule takes no weights (docs/rules.md, section 6), all clients count equally.
        options: keywords for FedAvg, such as `min_train_nodes` and `weighted_by_key`.

    Raises InvalidArgument for an unknown rule, monna or an invalid `weight_cap`, and in a round
    with more than 256 valid replies.
    """

    def __init__(
        self,
        rule: RuleLike = "guarded_mean(f=1)",
        *,
        weight_cap: float | None = votes.WEIGHT_CAP,
        **options: Any,
    ) -> None:
        core = core_rule(rule)
        if core.terms[-1][0] == "monna":
            raise InvalidArgument("monna needs the caller's own vector, and a server has none")
        explain(torch.empty(1, 0, device="cpu"), "mean", weights=[1], weight_cap=weight_cap)
        super().__init__(**options)
        self._rule = core.text
        _, _, self._weight_cap = votes.of_vectors(0, None, None, weight_cap)
        self._global: ArrayRecord | None = None

    def summary(self) -> None:
        """Logs the rule and FedAvg's settings."""
        logging.getLogger("flwr").info("\t├──> Rule: %s", self._rule)
        super().summary()

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Remembers the global model, and samples clients as FedAvg does."""
        self._global = arrays
        messages: Iterable[Message] = super().configure_train(server_round, arrays, config, grid)
        return messages

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Returns the new global model, or None if it stays unchanged, and the round's metrics."""
        answered, _ = self._check_and_log_replies(replies, is_train=True, validate=False)
        if not answered:
            return None, None
        if self._global is None:
            raise InvalidArgument("configure_train must come first: it provides the global model")
        model = {key: _read(array) for key, array in self._global.items()}
        clients, weights, valid, excluded = [], [], [], []
        for reply in sorted(answered, key=lambda reply: reply.metadata.src_node_id):
            try:
                weight, client = self._weight(reply), _client(reply, model)
            except Exception as error:  # numpy raises many kinds for a damaged array
                node = reply.metadata.src_node_id
                _logger.warning("round %d: node %d: %s", server_round, node, error_line(error))
                excluded.append(node)
                continue
            clients.append(client)
            weights.append(weight)
            valid.append(reply)
        if len(valid) > _C.most_vectors:
            raise InvalidArgument(
                f"a rule takes at most {_C.most_vectors} clients, got {len(valid)}: lower "
                "fraction_train"
            )
        try:
            arrays, shares = self._combine(server_round, model, clients, weights)
        except _Skipped as reason:
            _logger.warning("round %d leaves the model unchanged: %s", server_round, reason)
            arrays, shares = None, []
        counted = [reply for k, reply in enumerate(valid) if not shares or shares[k] != 0]
        excluded += [valid[k].metadata.src_node_id for k, share in enumerate(shares) if share == 0]
        metrics = self._metrics(counted, self.train_metrics_aggr_fn) or MetricRecord()
        metrics["excluded-node-ids"] = sorted(excluded)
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
                _logger.warning(
                    "round %d: node %d: %s", server_round, reply.metadata.src_node_id, error
                )
        return self._metrics(valid, self.evaluate_metrics_aggr_fn)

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

    def _combine(
        self, server_round: int, model: _Model, clients: list[_Model], weights: list[float]
    ) -> tuple[ArrayRecord, list[float]]:
        """Returns the new model and each client's share, which coordinate-wise rules lack."""
        n = len(clients)
        try:
            core_rule(self._rule).plan(n)
        except InvalidArgument as error:
            raise _Skipped(error) from None
        counted = weights if _takes_weights(self._rule, n) else None, None, self._weight_cap
        floats = [k for k, a in model.items() if a.dtype.kind == "f" and np.isfinite(a).all()]
        dtype = np.result_type(np.float32, *{model[key].dtype for key in floats})
        arrays, shares = dict(self._global or {}), list[float]()
        # A coordinate-wise rule needs the differences of only one array at a time.
        for keys in [[k] for k in floats] if is_coordinate_wise(self._rule, n) else [floats]:
            ends = np.cumsum([0, *(model[key].size for key in keys)]).tolist()
            updates = np.empty((n, ends[-1]), dtype)
            with np.errstate(all="ignore"):  # NaN and infinity are data for the rule.
                for key, begin, end in zip(keys, ends, ends[1:], strict=False):
                    origin = model[key].reshape(-1)
                    for row, client in zip(updates[:, begin:end], clients, strict=True):
                        np.subtract(client[key].reshape(-1), origin, out=row, dtype=dtype)
            rows = torch.from_numpy(updates).unbind()
            update, shares, nans = aggregate_rows(
                rows, self._rule, -1, server_round, None, *counted
            )
            if nans:
                raise _Skipped(f"too many clients are not finite for {self._rule}")
            for key, part in zip(keys, np.split(update.numpy(), ends[1:-1]), strict=False):
                old = model[key]
                with np.errstate(all="ignore"):
                    new = (old.reshape(-1) + part).astype(old.dtype, copy=False)
                if not np.isfinite(new).all():  # Later rounds would treat it as a constant mask.
                    raise _Skipped(f'the result of {self._rule} for "{key}" is not finite')
                arrays[key] = _written(new, old)
        for key, old in model.items():
            if old.dtype.kind != "f":
                median = lower_median([torch.from_numpy(client[key].copy()) for client in clients])
                arrays[key] = _written(median.numpy(), old)
        return ArrayRecord(arrays), shares


class _Skipped(Exception):
    """The rule has no result in this round."""


@lru_cache(maxsize=64)
def _takes_weights(rule: str, n: int) -> bool:
    try:
        explain(torch.empty(n, 0, device="cpu"), rule, weights=[1] * n)
    except InvalidArgument:
        return False
    return True


def _client(reply: Message, model: _Model) -> _Model:
    """Returns a client's arrays. Raises ValueError unless they match the global model."""
    records = list(reply.content.array_records.values())
    arrays = dict(records[0].items()) if len(records) == 1 else {}
    if arrays.keys() != model.keys():
        raise ValueError("it needs one ArrayRecord with the keys of the global model")
    client = {}
    for key, like in model.items():
        array = _view(arrays[key].data, like.dtype, like.shape)
        if array is None:
            array = arrays[key].numpy()
            if array.shape != like.shape or not np.can_cast(array.dtype, like.dtype, "same_kind"):
                raise ValueError(
                    f'"{key}" must be {like.dtype} {like.shape}, got {array.dtype} {array.shape}'
                )
            with np.errstate(all="ignore"):
                array = array.astype(like.dtype, order="C")
        client[key] = array
    return client


def _read(array: Array) -> NDArray[Any]:
    """Returns an array of the global model. Raises InvalidArgument unless it holds real numbers."""
    dtype = np.dtype(array.dtype)
    if dtype.kind not in "fiub" or dtype.itemsize > 8 or not dtype.isnative:
        raise InvalidArgument(f"arrays must hold floats, integers or booleans, got {dtype}")
    view = _view(array.data, dtype, tuple(array.shape))
    return array.numpy() if view is None else view


def _view(data: bytes, dtype: np.dtype[Any], shape: tuple[int, ...]) -> NDArray[Any] | None:
    """Reads serialized data in place if it is what numpy.save writes for such an array."""
    header, size = _layout(dtype, shape)
    if len(data) != size or not data.startswith(header):
        return None
    return np.ndarray(shape, dtype, data, len(header))


def _written(values: NDArray[Any], like: NDArray[Any]) -> Array:
    header, _ = _layout(like.dtype, like.shape)
    return Array(str(like.dtype), like.shape, "numpy.ndarray", header + values.tobytes())


@lru_cache(maxsize=4096)
def _layout(dtype: np.dtype[Any], shape: tuple[int, ...]) -> tuple[bytes, int]:
    """Returns the header that numpy.save writes for a C-ordered array, and the total size."""
    file = io.BytesIO()
    fields = {"descr": dtype.str, "fortran_order": False, "shape": shape}
    np.lib.format.write_array_header_1_0(file, fields)
    return file.getvalue(), file.tell() + math.prod(shape) * dtype.itemsize
