# SPDX-License-Identifier: MIT
"""Checks and combines the arrays of Flower's clients, which stay in their serialized form."""

from __future__ import annotations

import io
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
import torch
from flwr.app import Array, ArrayRecord
from numpy.typing import NDArray

from byzccl import _C
from byzccl._base import votes
from byzccl._base.arguments import shortened
from byzccl._rules import scales
from byzccl._rules.vectors import lower_median
from byzccl.errors import InvalidArgument


class Layout(NamedTuple):
    """How numpy.save writes a C-ordered array. Models stay in this form, so they need no copy."""

    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    header: bytes
    size: int
    is_counted: bool = False
    """Whether the clients send integers or booleans, which no rule sees."""

    def view(self, data: bytes) -> NDArray[Any]:
        return np.ndarray(self.shape, self.dtype, data, len(self.header))

    def pack(self, values: NDArray[Any]) -> bytes:
        with np.errstate(all="ignore"):
            return self.header + values.astype(self.dtype, copy=False).tobytes()


@lru_cache(maxsize=4096)
def layout_of(name: str, shape: tuple[int, ...]) -> Layout:
    """Raises InvalidArgument unless the dtype of that name holds real numbers."""
    dtype, file = np.dtype(name), io.BytesIO()
    if dtype.kind not in "fiub" or dtype.itemsize > 8 or not dtype.isnative:
        raise InvalidArgument(f"arrays must hold floats, integers or booleans, got {dtype}")
    fields = {"descr": dtype.str, "fortran_order": False, "shape": shape}
    np.lib.format.write_array_header_1_0(file, fields)
    size = file.tell() + math.prod(shape) * dtype.itemsize
    return Layout(dtype, shape, file.getvalue(), size, dtype.kind != "f")


def declared(record: ArrayRecord) -> dict[str, Layout]:
    """Returns the layouts that a record claims to have, without reading its data."""
    return {key: layout_of(array.dtype, tuple(array.shape)) for key, array in record.items()}


def _can_hold(kept: np.dtype[Any], sent: np.dtype[Any]) -> bool:
    """32 bits suffice for 64, which NumPy often yields unasked. Fewer would lose small updates."""
    return bool(np.can_cast(sent, kept, "same_kind")) and kept.itemsize >= min(sent.itemsize, 4)


def expected(model: ArrayRecord, replies: Sequence[Mapping[str, Layout]]) -> dict[str, Layout]:
    """Returns the arrays that more than half of the replies have, or else those of the model.

    As under FedAvg, clients may agree on other arrays than they were sent, such as only the shared
    layers. An array keeps the model's dtype if that can hold the clients' values.
    """
    known = declared(model)
    forms = []
    for reply in replies:  # The order of new keys is voted on too: Flower makes lists of records.
        order = known if reply.keys() <= known.keys() else reply
        forms.append(tuple((key, reply[key].shape) for key in order if key in reply))
    usual, count = Counter(forms).most_common(1)[0] if forms else ((), 0)
    if 2 * count <= len(forms):
        return known
    agreeing = [reply for reply, form in zip(replies, forms, strict=True) if form == usual]
    layouts = {}
    for key, shape in usual:
        sent = [reply[key] for reply in agreeing]
        is_counted = 2 * sum(one.is_counted for one in sent) > len(sent)
        ((like, _),) = Counter(one for one in sent if one.is_counted == is_counted).most_common(1)
        if key in known and _can_hold(known[key].dtype, like.dtype):
            like = layout_of(known[key].dtype.name, shape)
        layouts[key] = like._replace(is_counted=is_counted)
    return layouts


def serialized(record: ArrayRecord, layouts: Mapping[str, Layout]) -> dict[str, bytes]:
    """Returns the bytes of each array in its layout. Raises ValueError if one cannot have it."""
    for key in sorted(record.keys() ^ layouts.keys()):
        fault = "is missing" if key in layouts else "is not expected"
        raise ValueError(f'the array "{shortened(key)}" {fault}')
    return {key: _bytes(key, record[key], like) for key, like in layouts.items()}


def _bytes(key: str, array: Array, like: Layout) -> bytes:
    data = array.data
    if type(data) is bytes and len(data) == like.size and data.startswith(like.header):
        return data
    values = array.numpy()
    if values.shape != like.shape or not np.can_cast(values.dtype, like.dtype, "same_kind"):
        raise ValueError(
            f'"{key}" must be {like.dtype} {like.shape}, got {values.dtype} {values.shape}'
        )
    return like.pack(values)


class NoResult(Exception):
    """The rule has no result in this round."""


class _Floats(NamedTuple):
    """One array of all clients, as a rule sees it: the differences of `sent` from a finite base."""

    like: Layout
    base: bytes
    sent: list[bytes]
    fixed: NDArray[Any] | None = None
    """Its elements that are not finite, such as those of a mask, replace those of the result."""

    @classmethod
    def of(cls, key: str, like: Layout, old: Array | None, sent: list[bytes]) -> _Floats:
        """Where the model has no finite value, the clients' lower median stands in for it."""
        if old is not None and tuple(old.shape) == like.shape:
            base = _bytes(key, old, like)
        else:
            base = like.pack(np.full(like.shape, np.nan))
        before = like.view(base)
        if np.isfinite(before).all():
            return cls(like, base, sent)
        rows = np.stack([like.view(one) for one in sent])
        middle = np.where(np.isfinite(before), before, np.sort(rows, 0)[(len(sent) - 1) // 2])
        is_free = np.isfinite(middle)
        # A client that has kept an infinite start, such as that of an unused range, is not broken.
        rows = np.where(is_free, np.where(rows == before, middle, rows), 0)
        base = like.pack(np.where(is_free, middle, 0))
        return cls(like, base, [like.pack(row) for row in rows], middle)

    def scaled(self, factor: float) -> _Floats:
        """Returns the differences times `factor`, in float32 or wider, with a base of zero."""
        like = layout_of(np.promote_types(self.like.dtype, np.float32).name, self.like.shape)
        base = self.like.view(self.base).astype(like.dtype)
        with np.errstate(all="ignore"):
            sent = [like.pack((self.like.view(one) - base) * factor) for one in self.sent]
        return _Floats(like, like.pack(np.zeros_like(base)), sent)


def _aggregate(
    arrays: Sequence[_Floats],
    rule: _C.Rule,
    step: int = 0,
    weights: Sequence[float] = (),
    cap: float = votes.WEIGHT_CAP,
) -> tuple[list[bytes], _C.Report]:
    given = [(x.base, x.sent, len(x.like.header), x.like.dtype.itemsize) for x in arrays]
    return _C.aggregate_serialized(given, rule, step, list(weights), cap)


class Combined(NamedTuple):
    """A new model, and the indices of the clients that the rule has acted on."""

    arrays: ArrayRecord
    excluded: list[int]
    clipped: list[int]


def combine(
    old: ArrayRecord,
    layouts: Mapping[str, Layout],
    clients: Sequence[Mapping[str, bytes]],
    rule: _C.Rule,
    *,
    step: int,
    weights: Sequence[float],
    cap: float,
    rescale: bool,
) -> Combined:
    """Adds the aggregate of the clients' differences to the model `old`. Raises NoResult."""
    model, floats, excluded, clipped = {}, {}, [], []
    for key, like in layouts.items():
        sent = [client[key] for client in clients]
        if like.is_counted:
            rows = [torch.from_numpy(like.view(one).copy()) for one in sent]
            model[key] = like.pack(lower_median(rows).numpy())
        else:
            floats[key] = _Floats.of(key, like, old.get(key), sent)
    if floats:
        given, factors = list(floats.values()), [1.0] * len(floats)
        if rescale:
            sizes = [math.prod(x.like.shape) for x in given]
            factors = scales.factors(
                rule, len(clients), sizes, lambda k, meter: _aggregate([given[k]], meter)[1]
            )
        seen = [x if by == 1 else x.scaled(by) for x, by in zip(given, factors, strict=True)]
        made, report = _aggregate(seen, rule, step, weights, cap)
        if report.failed or report.nan_columns:
            raise NoResult(f"too many clients are not finite for {rule.text}")
        for (key, x), y, factor, data in zip(floats.items(), seen, factors, made, strict=True):
            if factor != 1:
                data = x.like.pack(x.like.view(x.base) + y.like.view(data) / factor)
            # Later rounds would take elements that are not finite for a mask.
            if not np.isfinite(values := x.like.view(data)).all():
                raise NoResult(f'the result of {rule.text} for "{key}" is not finite')
            if x.fixed is not None:
                data = x.like.pack(np.where(np.isfinite(x.fixed), values, x.fixed))
            model[key] = data
        excluded = [k for k, share in enumerate(report.weights) if share == 0]
        clipped = sorted(_clipped(seen, rule, report) - set(excluded))
    arrays = ArrayRecord()
    for key, like in layouts.items():
        arrays[key] = Array(like.dtype.name, like.shape, "numpy.ndarray", model[key])
    return Combined(arrays, excluded, clipped)


def _clipped(arrays: Sequence[_Floats], rule: _C.Rule, report: _C.Report) -> set[int]:
    """Returns the clients that the rule has scaled down. After bucketing, it sees no clients."""
    terms, shares = dict(rule.terms), []
    if "bucketing" in terms:
        return set()
    if "clip" in terms or "arc" in terms:  # The rule's own weights mix this with its selection.
        name, given = rule.terms[0]
        if name == "arc" and "f" not in given and "f" in rule.terms[-1][1]:
            given = {"f": rule.terms[-1][1]["f"]}
        text = ",".join(f"{key}={value}" for key, value in given.items())
        shares = _aggregate(arrays, _C.Rule(f"{name}({text})+mean"))[1].weights
    elif "centered_clipping" in terms:
        shares = report.weights
    counted = len(shares) if "centered_clipping" in terms else sum(share > 0 for share in shares)
    return {k for k, share in enumerate(shares) if share * counted < 1 - 1e-6} | {*report.flagged}
