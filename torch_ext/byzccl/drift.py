# SPDX-License-Identifier: MIT
"""Replicas compared bit for bit, and the majority's values for those that differ."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable, Sequence

import torch

from byzccl import _C
from byzccl.errors import Drift, DriftError, MismatchError
from byzccl.exchanges import Exchanges
from byzccl.replica_parts import Part

_logger = logging.getLogger("byzccl")
_PIECE = 1 << 22  # elements that a rank has to keep at a time while it heals
_NO_NAMES = "nobody can be named, as a rank lies or is lost"


def _digests(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """[k] int64: equal where the bits of the k tensors are."""

    def as_floats(tensor: torch.Tensor) -> torch.Tensor:
        flat = tensor.contiguous().view(-1)
        width = flat.element_size()
        if width == 1:
            flat, width = flat.view(torch.uint8).to(torch.int16), 2
        return flat.view({2: torch.float16, 4: torch.float32}.get(width, torch.float64))

    return _C.digests([as_floats(tensor) for tensor in tensors])


def _kinds(parts: Sequence[Part]) -> torch.Tensor:
    """[1] int64: a digest of what the parts are, whatever they hold."""
    kinds = [f"{part.name} {part.tensor.dtype} {tuple(part.tensor.shape)}" for part in parts]
    text = torch.frombuffer(bytearray("\n".join([*kinds, "end"]).encode()), dtype=torch.uint8)
    return _digests([text])


def _camps(values: torch.Tensor, left: Sequence[int]) -> tuple[tuple[int, ...], ...]:
    """The ranks among `left` that have equal ones of the values [n], the largest camp first."""
    camps: defaultdict[int, list[int]] = defaultdict(list)
    for rank in left:
        camps[int(values[rank])].append(rank)
    return tuple(tuple(camp) for camp in sorted(camps.values(), key=len, reverse=True))


def _text(ranks: Sequence[int]) -> str:
    return f"rank{'s' if len(ranks) > 1 else ''} {', '.join(map(str, ranks))}"


def _mismatch(held: str) -> MismatchError:
    return MismatchError(
        f"replicas hold tensors of other names, shapes or dtypes: {held}. An optimizer has no "
        "state before its first step: load that of another rank, or a checkpoint"
    )


def _check_kinds(exchanges: Exchanges, kinds: torch.Tensor, count: int) -> None:
    table, ranks = exchanges.gather(torch.tensor([int(kinds), count], device="cpu"))
    camps = _camps(table[:, 0], ranks)
    if len(camps) > 1:
        raise _mismatch("; ".join(f"{table[camp[0], 1]} on {_text(camp)}" for camp in camps))


def _no_majority(exchanges: Exchanges, part: Part) -> DriftError:
    table, ranks = exchanges.gather(_digests([part.tensor]))
    camps = _camps(table[:, 0], ranks)
    said = " | ".join(map(_text, camps)) or _NO_NAMES
    return DriftError(
        f"replicas differ in {part.name}, and no majority agrees: {said}. Load a checkpoint on all "
        "of them",
        camps=camps,
    )


def _drifts(exchanges: Exchanges, parts: Sequence[Part], wrong: torch.Tensor) -> tuple[Drift, ...]:
    """What each rank says of itself: which of its parts are `wrong` [k]. Only for the report."""
    table, ranks = exchanges.gather(torch.stack([wrong.int().argmax(), wrong.sum()]))
    return tuple(
        Drift(rank, parts[first].name, count)
        for rank, (first, count) in zip(ranks, table[list(ranks)].tolist(), strict=True)
        if 0 <= first < first + count <= len(parts)
    )


def _outvote(exchanges: Exchanges, part: Part) -> None:
    """`part` gets the bits that most ranks have.

    The ranks vote on the bits themselves before any is written: a liar could make others that have
    the right digest.
    """
    flat = part.tensor.contiguous()
    bits = flat.view(-1).view(torch.uint8 if flat.element_size() == 1 else torch.int16)
    kept = exchanges.communicator.size if exchanges.communicator.algorithm == "ring" else 1
    for piece in bits[None].split(_PIECE // kept, 1):

        def land(most: torch.Tensor, held: list[bool], piece: torch.Tensor = piece) -> bool:
            if held[0] and not torch.equal(piece, most):
                piece.copy_(most)
                part.take(flat)
            return held[0]

        if not exchanges.majority(piece, land):
            raise _no_majority(exchanges, part)


def _heal(exchanges: Exchanges, parts: Sequence[Part], right: torch.Tensor) -> None:
    """Gives `parts` the values of most ranks, whose digests are `right` [k], and looks again."""
    for part in parts:
        _outvote(exchanges, part)
    is_wrong = (_digests(part.tensor for part in parts) != right).any()
    table, _ = exchanges.gather(is_wrong.long()[None])
    table[exchanges.communicator.rank] = is_wrong  # even if a liar has spoiled this row
    if still := table[:, 0].nonzero().view(-1).tolist():
        raise DriftError(
            f"{_text(still)} did not keep the majority's values: memory there is at fault, or what "
            "the values travel through"
        )


def check(exchanges: Exchanges, parts: Sequence[Part], heal: bool) -> tuple[Drift, ...]:
    """Compares the parts of all ranks, as byzccl.check_replicas says."""
    exchanges.rewind()
    kinds, digests = _kinds(parts), _digests(part.tensor for part in parts)
    other_kinds, other_values = exchanges.differ(torch.cat([kinds, _digests([digests])]))
    if other_kinds:
        _check_kinds(exchanges, kinds, len(parts))
    elif not other_values:
        return ()

    own = torch.cat([kinds, digests])[:, None]
    most, (is_held, *held) = exchanges.majority(own, lambda most, held: (most[:, 0], held))
    if not is_held or most[0] != kinds:  # a liar has spoiled the rows that would have shown it
        raise _mismatch(f"{len(parts)} on this rank")
    for part, has_majority in zip(parts, held, strict=True):
        if not has_majority and not part.is_buffer:  # buffers without one are each rank's own
            raise _no_majority(exchanges, part)
    right = most[1:]
    wrong = (digests != right) & torch.tensor(held, dtype=torch.bool, device="cpu")
    places = exchanges.anybody(wrong).nonzero().view(-1).tolist()
    if not places:
        return ()
    drifts = _drifts(exchanges, parts, wrong)
    said = "; ".join(map(str, drifts)) or _NO_NAMES
    if not heal:
        raise DriftError(f"replicas differ from what most ranks hold: {said}", drifts)
    _heal(exchanges, [parts[place] for place in places], right[places])
    _logger.warning("replicas differed, and now have what most ranks hold: %s", said)
    return drifts
