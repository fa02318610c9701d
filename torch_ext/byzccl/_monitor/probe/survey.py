# SPDX-License-Identifier: MIT
"""Compares the software and the model of the ranks, which must be equal before results count."""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from itertools import compress
from typing import Any, NamedTuple

import torch

from byzccl._base.verdict import Diagnosis
from byzccl._monitor.probe.loan import Loan
from byzccl._monitor.probe.local_state import Constants
from byzccl._monitor.probe.peers import Peers
from byzccl._monitor.probe.trial import Model
from byzccl._monitor.replicas.checksums import digests, values_of
from byzccl._torch.compiler import has_compiled, has_compiled_part


def _groups_of(values: Mapping[int, Hashable]) -> list[list[int]]:
    """Returns the ranks with equal values, the largest group first."""
    groups = defaultdict[Hashable, list[int]](list)
    for rank, value in values.items():
        groups[value].append(rank)
    return sorted(groups.values(), key=len, reverse=True)


class Layout(NamedTuple):
    """How many consecutive ranks of the communicator have something in common."""

    computing: int = 1
    """These ranks compute one gradient together, under tensor parallelism."""
    holding: int = 1
    """These ranks hold one copy of the parameters together."""

    def team(self, rank: int) -> range:
        """Returns the ranks that compute a gradient together with `rank`, and `rank` itself."""
        first = rank - rank % self.computing
        return range(first, first + self.computing)


class Survey:
    """The ranks whose results can be compared, and the findings about the others."""

    def __init__(
        self,
        peers: Peers,
        layout: Layout,
        model: Model,
        device: torch.device,
        autocast: torch.dtype | None,
        faulty: Collection[int],
        constants: Constants,
    ) -> None:
        """This is a collective operation. The ranks in `faulty` are not compared."""
        self.findings: dict[int, Diagnosis] = {}
        self.groups: list[list[int]] = []
        """The ranks of each group should get the same result."""
        self.buffers: set[str] = set()
        """The buffers that differ, as running statistics do. One rank must send its own."""
        self.loans: list[Loan] = []
        own = _facts(model, device, autocast)
        self._facts = facts = peers.gather_json(own)
        eager = [rank for rank, each in enumerate(facts) if not each["compiles"]]
        self.eager = eager if 2 * len(eager) < peers.size else []
        """The ranks that train eagerly beside a compiled majority. A probe still compares them."""
        if any(each["parameters"] != own["parameters"] for each in facts):
            reason = "the ranks have different numbers of parameters"
            self.findings = dict.fromkeys(range(peers.size), Diagnosis("inconclusive", reason))
            return
        values = [values_of(parameter) for parameter in model.parameters.values()]
        sizes = [0 if each is None else each.nbytes for each in values]
        own_table = torch.tensor([digests(values), sizes], dtype=torch.int64, device="cpu")
        table, sizes_by_rank = peers.gather(own_table).unbind(1)
        self._copies = table.unflatten(0, (-1, layout.holding)).sum(1).tolist()
        shards = sizes_by_rank.unflatten(0, (-1, layout.holding))
        self._can_lend = bool((shards == shards[0]).all())
        self._layout, self._names = layout, list(model.parameters)
        columns = [range(c, peers.size, layout.computing) for c in range(layout.computing)]
        alike = [self._alike([rank for rank in ranks if rank not in faulty]) for ranks in columns]
        usable = {rank for ranks in alike for rank in ranks}
        if usable and self._can_lend:
            self._plan_loans(table, sizes_by_rank, usable)
        for column, ranks in zip(columns, alike, strict=True):
            self._compare_buffers(column, constants)
            self._group(ranks, usable)

    def _alike(self, ranks: list[int]) -> list[int]:
        """Returns the ranks that have the majority's settings, and can get its parameters."""
        facts, holding = self._facts, self._layout.holding
        checks: list[tuple[Callable[[int], Any], Callable[[Any, Any], str]]] = [
            (lambda rank: facts[rank]["evaluating"], _describe_flags),
            (lambda rank: facts[rank]["settings"], _describe_settings),
            (lambda rank: self._copies[rank // holding], self._describe_parameters),
        ]
        for value_of, describe in checks:
            values = {rank: tuple(value_of(rank)) for rank in ranks}
            if len(groups := _groups_of(values)) <= 1:
                continue
            usual, other = (values[group[0]] for group in groups[:2])
            if 2 * len(groups[0]) <= len(ranks):
                finding = Diagnosis("inconclusive", f"the ranks differ in {describe(other, usual)}")
                self.findings |= dict.fromkeys(ranks, finding)
                return []
            for rank in ranks:
                if values[rank] != usual:
                    reason = f"it differs from the other ranks in {describe(values[rank], usual)}"
                    self.findings[rank] = Diagnosis("software", reason)
            if describe != self._describe_parameters or not self._can_lend:
                ranks = groups[0]
        return ranks

    def _plan_loans(self, table: torch.Tensor, sizes: torch.Tensor, usable: set[int]) -> None:
        """`table` and `sizes` [ranks, parameters] have the checksums and the bytes."""
        holding = self._layout.holding
        right = min(usable - self.findings.keys()) // holding
        copies = sorted({rank // holding for rank in usable})
        for source in range(right * holding, (right + 1) * holding):
            ranks = [copy * holding + source % holding for copy in copies]
            differs = table[ranks] != table[source]
            for row in differs.any(0).nonzero().flatten().tolist():
                borrowers = list(compress(ranks, differs[:, row].tolist()))
                self.loans.append(
                    Loan(self._names[row], int(sizes[source, row]), source, borrowers)
                )

    def _describe_parameters(self, own: Sequence[int], usual: Sequence[int]) -> str:
        name = next(name for name, a, b in zip(self._names, own, usual, strict=True) if a != b)
        return (
            f"the values of the parameter {name}; byzccl.check_replicas() compares and heals them"
        )

    def _compare_buffers(self, ranks: Sequence[int], constants: Constants) -> None:
        buffers = {rank: self._facts[rank]["buffers"] for rank in ranks}
        names, lone = sorted({name for each in buffers.values() for name in each}), {}
        for name in names:
            values = {rank: tuple(each.get(name, (None, 0))) for rank, each in buffers.items()}
            constants.add((ranks[0], name), values.values())
            most, *others = _groups_of(values)
            if others:
                self.buffers.add(name)
            # A buffer of another size is a cache that has grown.
            if len(most) == len(ranks) - 1 > 1 and values[others[0][0]][0] == values[most[0]][0]:
                lone[name] = others[0][0]
        # A zero point follows the data like the scale beside it, but ranks may agree by chance.
        variable = {name.rpartition(".")[0] for name in names if (ranks[0], name) not in constants}
        for name, rank in lone.items():
            if name.rpartition(".")[0] not in variable:
                reason = f"it differs from the other ranks in the values of the buffer {name}"
                self.findings.setdefault(rank, Diagnosis("software", reason))

    def _group(self, ranks: Sequence[int], usable: Collection[int]) -> None:
        kinds = defaultdict[tuple[str, ...], list[int]](list)
        for rank in ranks:
            team = self._layout.team(rank)
            if all(other in usable for other in team):
                kinds[tuple(self._facts[other]["kind"] for other in team)].append(rank)
            else:
                reason = "it computes its gradient together with a rank that cannot be compared"
                self.findings[rank] = Diagnosis("inconclusive", reason, is_quiet=True)
        for group in kinds.values():
            if len(group) > 1:
                self.groups.append(group)
            else:
                reason = "no two other ranks have its kind of device"
                self.findings[group[0]] = Diagnosis("inconclusive", reason)


def _describe_flags(own: Sequence[str], usual: Sequence[str]) -> str:
    name = next(name for name in (*own, *usual) if (name in own) != (name in usual))
    where = f" of {name}" if name else ""
    return f"the training flag{where}; look for a model.eval() without a model.train()"


def _describe_settings(own: Sequence[str], usual: Sequence[str]) -> str:
    return next(a for a, b in zip(own, usual, strict=True) if a != b).partition(":")[0]


def _facts(model: Model, device: torch.device, autocast: torch.dtype | None) -> dict[str, Any]:
    modules = dict(model.root.named_modules())
    buffers = dict(model.root.named_buffers())
    sums = digests([values_of(buffer) for buffer in buffers.values()])
    of_torch = [m for m in modules.values() if type(m).__module__.startswith("torch.nn.modules")]
    cuda, cudnn = torch.backends.cuda, torch.backends.cudnn
    settings = {
        "autocast": autocast,
        "the frozen parameters": [p.requires_grad for p in model.parameters.values()],
        "the settings of layers, such as dropout": "".join(m.extra_repr() for m in of_torch),
        "the use of deterministic algorithms": (
            torch.are_deterministic_algorithms_enabled(),
            cudnn.deterministic,
        ),
        "the precision of float32 operations": (
            cuda.matmul.fp32_precision,
            cudnn.conv.fp32_precision,  # type: ignore[attr-defined]
            torch.backends.mkldnn.matmul.fp32_precision,  # type: ignore[attr-defined]
        ),
        "the backends of torch": (
            cudnn.enabled,
            torch.backends.mkldnn.enabled,
            cuda.flash_sdp_enabled(),
            cuda.mem_efficient_sdp_enabled(),
            cuda.cudnn_sdp_enabled(),
        ),
    }
    if device.type == "cuda":
        kind = torch.cuda.get_device_name(device)
    else:
        kind = f"{torch.backends.cpu.get_cpu_capability()} {torch.get_num_threads()}"
    return {
        "kind": f"{torch.__version__} {kind}",
        "settings": [f"{name}:{zlib.crc32(ascii(v).encode())}" for name, v in settings.items()],
        "compiles": has_compiled() and (model.has_compiled_caller or has_compiled_part(model.root)),
        "evaluating": [name for name, module in modules.items() if not module.training],
        "parameters": len(model.parameters),
        "buffers": {n: (b.numel(), s) for (n, b), s in zip(buffers.items(), sums, strict=True)},
    }
