# SPDX-License-Identifier: MIT
"""Finds the replicas of a job of which only the optimizers are known."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import Any

from torch.nn.parameter import is_lazy

from byzccl._health.checksums import digests, values_of
from byzccl._health.monitor import Monitor
from byzccl._health.replica_comparison import Held, ReplicaComparison, short_hash
from byzccl._health.replica_vote import Outcome, Report, Row, by_parameter, groups_of
from byzccl._health.rounding import is_constant
from byzccl._torch.tensors import is_dtensor


def _may_agree_by_chance(row: Row) -> bool:
    """Small shards may, because Adam's first step depends only on the signs of the gradient."""
    return row.size < 64 or is_constant(row.sketch)


def _shard_of(parameter: Any) -> list[int] | None:
    """Returns which shard of a DTensor this rank holds, or None if it is outside of the mesh."""
    if not is_dtensor(parameter):
        return []
    if (place := parameter.device_mesh.get_coordinate()) is None:
        return None
    return [k for k, how in zip(place, parameter.placements, strict=True) if not how.is_replicate()]


class ObservedReplicas(ReplicaComparison):
    """Ranks are replicas of the parameters on which they, or most ranks, agreed at first."""

    def __init__(self, has_peers: bool = True) -> None:
        super().__init__()
        self._has_peers = has_peers
        self._unshared: dict[str, bool] = {}
        self._skipped = 0

    def applies(self, monitor: Monitor) -> bool:
        return self._has_peers

    def note_skipped(self, first: int, end: int) -> None:
        """Records steps that this rank has left out under Join. Its optimizer's state may lag."""
        self._skipped = hash((self._skipped, first, end))

    def _held(self, monitor: Monitor) -> dict[str, Held]:
        held, seen = {}, Counter[str]()
        firsts = sorted(each for each in self._first.items() if self._unshared.get(each[0]))
        for optimizer in monitor.optimizers.all():
            groups, kind = optimizer.param_groups, type(optimizer).__name__
            # An optimizer that only some ranks have must not change the keys of the others.
            shapes = short_hash(
                [kind, [is_lazy(x) or x.shape for g in groups[:1] for x in g["params"]]]
            )
            seen.update([kind, shapes])
            prefix, kind = f"{shapes}{seen[shapes]}", kind + f"{seen[kind]}" * (seen[kind] > 1)
            part = short_hash([x for key, x in firsts if key.startswith(f"{prefix}.")])
            is_cleared = all(x.grad is None for group in groups for x in group["params"])
            for g, group in enumerate(groups):
                names = dict(enumerate(group.get("param_names", ())))
                for k, each in enumerate(group["params"]):
                    key, shard = f"{prefix}.{g}.{k}", _shard_of(each)
                    may_train = each.requires_grad or each.grad is not None or key in self._first
                    label, is_trained = (
                        "",
                        each.grad is not None or each in optimizer.state or is_cleared,
                    )
                    if may_train and shard is not None and self._unshared.get(key, True):
                        label = f"{prefix}{len(shard)}:{part}{shard}"
                    held[key] = Held(names.get(k, f"{kind}.{g}.{k}"), each, label, is_trained, {})
        return held

    def _progress(self, held: list[Held]) -> tuple[int, int | None]:
        """Replicas that have just taken the same step have the same gradient."""
        gradients = [each.parameter.grad for each in held if each.parameter.grad is not None]
        return self._skipped ^ sum(digests([values_of(each) for each in gradients[-1:]])), None

    def _divide(self, reports: dict[int, Report], out: Outcome) -> list[dict[int, Report]]:
        table = by_parameter(reports)

        def equal_at_first(keys: Collection[str]) -> list[list[int]]:
            rows = {k: [r.rows[key] for key in keys if key in r.rows] for k, r in reports.items()}
            return groups_of({k: tuple(row.first for row in x) for k, x in rows.items()})

        sizes = {key: list(map(len, equal_at_first([key]))) for key in table}
        own = {key for key in table if 2 * sizes[key].count(1) > len(reports)}
        common = {key for key in table if 2 * sizes[key][0] > len(reports)}
        if 2 * len(equal_at_first(common)[0]) <= len(reports):  # Each rank updates other ones.
            own |= {key for key in common if len(sizes[key]) > 1}
        weak = {key for key, rows in table.items() if any(map(_may_agree_by_chance, rows.values()))}
        if own - weak or 2 * len(own) >= len(table):
            own |= weak
        parts = table.keys() - own - common
        out.unshared = dict.fromkeys(own, False) | out.unshared | dict.fromkeys(parts, True)
        shared = {
            rank: each._replace(rows={k: row for k, row in each.rows.items() if k not in own})
            for rank, each in reports.items()
        }
        return [{k: shared[k] for k in ranks if shared[k].rows} for ranks in equal_at_first(parts)]

    def _learn(self, monitor: Monitor, step: int, out: Outcome) -> None:
        self._unshared |= out.unshared
