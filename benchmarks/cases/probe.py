# SPDX-License-Identifier: MIT
"""Measures what probes find in the GPT of docs/examples/train_gpt.py, and what they cost."""

from __future__ import annotations

import logging
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import partial

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzccl
from benchmarks.harness.ranks import on_ranks
from benchmarks.harness.results import Row
from benchmarks.harness.turns import compare, take_turns
from docs.examples import train_gpt

FAULTY_RANK, MOST_PROBES, EVERY = 1, 50, 100
Change = Callable[[torch.Tensor], torch.Tensor]

logging.getLogger("byzccl").setLevel(logging.ERROR)  # The rows say who was named.


class Training:
    def __init__(
        self, batch: int = 4, *, bfloat16: bool = False, compiles: bool = False, every: int = 0
    ) -> None:
        torch.manual_seed(0)
        self.model = train_gpt.GPT()
        backend = "aot_eager_decomp_partition"  # It rounds differently, and needs no C++ compiler.
        inner = torch.compile(self.model, backend=backend) if compiles else self.model
        self._ddp = DistributedDataParallel(inner)
        self.robust = byzccl.robustify(self._ddp, verify_every=0, probe_every=every)
        self._optimizer = torch.optim.AdamW(self.model.parameters(), 1e-3)
        self._rows, self._batch, self._bfloat16 = train_gpt.read_text(None)[0], batch, bfloat16
        self._generator = torch.Generator().manual_seed(dist.get_rank())

    def train(self, steps: int = 1) -> None:
        for _ in range(steps):
            chosen = torch.randint(len(self._rows), (self._batch,), generator=self._generator)
            self._optimizer.zero_grad()
            self._tokens = self._rows[chosen].long()  # The first probe() needs them.
            with torch.autocast("cpu", torch.bfloat16, enabled=self._bfloat16):
                loss = self._ddp(self._tokens)
            loss.backward()
            self._optimizer.step()

    def layers(self) -> list[str]:
        blocks = self.model.blocks.named_modules(prefix="blocks")
        return [name for name, module in blocks if isinstance(module, torch.nn.Linear)]

    def corrupt(self, layer: str, change: Change) -> AbstractContextManager[object]:
        """Applies `change` to the gradient of the layer's output."""

        def on_output(module: object, args: object, output: torch.Tensor) -> None:
            output.register_hook(change)

        return self.model.get_submodule(layer).register_forward_hook(on_output)


def _scaled(error: float, draw: random.Random, gradient: torch.Tensor) -> torch.Tensor:
    return gradient * (1 + error)


def _doubled(draw: random.Random, gradient: torch.Tensor) -> torch.Tensor:
    gradient = gradient.clone(memory_format=torch.contiguous_format)
    gradient.view(-1)[draw.randrange(gradient.numel())] *= 2
    return gradient


def _sometimes(draw: random.Random, gradient: torch.Tensor) -> torch.Tensor:
    return _scaled(1e-4, draw, gradient) if draw.random() < 0.2 else gradient


def _noisy(size: float, generator: torch.Generator, tensor: torch.Tensor) -> torch.Tensor:
    return tensor * (1 + size * torch.randn(tensor.shape, generator=generator))


def _detection(
    training: Training, fault: Callable[[random.Random, torch.Tensor], torch.Tensor], runs: int,
    most: int = 1,
) -> Row:  # fmt: skip
    """A run has the fault in another layer, and up to `most` probes with a step before each."""
    counts, probes, layers = Counter[str](), [], training.layers()
    for run in range(runs):
        layer, change = layers[run % len(layers)], partial(fault, random.Random(run))
        is_faulty = dist.get_rank() == FAULTY_RANK
        with training.corrupt(layer, change) if is_faulty else nullcontext():
            for count in range(1, most + 1):
                training.train()
                verdicts = list(training.robust.probe())
                verdict = verdicts.pop(FAULTY_RANK)
                counts["others_not_healthy"] += sum(v.outcome != "healthy" for v in verdicts)
                if verdict.outcome == "device":
                    probes.append(count)
                    break
        counts["named"] += verdict.outcome == "device"
        counts["noticed"] += verdict.outcome != "healthy"
        counts["right_layer"] += verdict.parameter.rpartition(".")[0] == layer
        training.robust.watch.release(FAULTY_RANK)
    return {"runs": runs, **counts, "most_probes": max(probes, default=0)}


def _outcomes(training: Training, probes: int) -> Row:
    """Counts the verdicts on all ranks. A step follows once each rank's batch has had its turn."""
    counts = Counter({"device": 0, "transient": 0})
    for count in range(probes):
        training.train(int(count % dist.get_world_size() == 0))
        counts.update(verdict.outcome for verdict in training.robust.probe())
    return {"probes": probes, **counts}


@on_ranks
def probe(runs: int, probes: int) -> Iterator[Row]:
    """`named` counts the verdict "device", and `noticed` every verdict but "healthy"."""
    rank, training = dist.get_rank(), Training()
    yield {"variant": "healthy", **_outcomes(training, probes)}
    for error in (1e-4, 1e-5, 1e-6):
        found = _detection(training, partial(_scaled, error), runs)
        yield {"variant": f"error of {error:g}", **found}
    yield {"variant": "one element doubled", **_detection(training, _doubled, runs)}
    found = _detection(training, _sometimes, runs, MOST_PROBES)
    yield {"variant": "error of 0.0001 in one pass of five", **found}

    fewer, generator = max(1, probes // 20), torch.Generator().manual_seed(rank)
    for size in (1e-6, 1e-3):
        with training.corrupt(training.layers()[-1], partial(_noisy, size, generator)):
            yield {"variant": f"backward noise of {size:g}", **_outcomes(training, fewer)}
    embedding = training.model.embedding
    with embedding.register_forward_hook(lambda *call: _noisy(1e-6, generator, call[2])):
        yield {"variant": "forward noise of 1e-06", **_outcomes(training, fewer)}
    training.model.train(rank != FAULTY_RANK)
    yield {"variant": "one rank in evaluation mode", **_outcomes(training, runs)}

    training = Training(bfloat16=True)
    yield {"variant": "bfloat16, healthy", **_outcomes(training, fewer)}
    for error in (1e-3, 1e-2, 5e-2, 1e-1):
        found = _detection(training, partial(_scaled, error), runs)
        yield {"variant": f"bfloat16, error of {error:g}", **found}
    yield {"variant": "bfloat16, one element doubled", **_detection(training, _doubled, runs)}

    # This comes last, because a probe asks whether the process has ever compiled.
    training = Training(compiles=rank != FAULTY_RANK)
    yield {"variant": "one rank not compiled", **_outcomes(training, runs)}


@on_ranks
def probe_cost(batch: int, turns: int) -> Iterable[Row]:
    """The ratio of "one probe" is the cost too, with less noise than a difference of two runs."""
    plain, probed = Training(batch), Training(batch, every=EVERY)
    probed.train()  # Each turn then has one probe.
    baseline = f"{EVERY} steps"
    variants = {
        baseline: partial(plain.train, EVERY),
        f"{EVERY} steps with a probe": partial(probed.train, EVERY),
        "one probe": plain.robust.probe,
    }
    return compare(take_turns(variants, turns), baseline).values()
