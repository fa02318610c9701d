# SPDX-License-Identifier: MIT
"""The outcome of one experiment."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass, field, fields
from typing import Any

from byzccl.lab.experiment import Experiment

HeardBy = dict[str, list[int]]
"""For one step, maps "node/kind" to the senders whose vectors of that kind the node used."""
Progress = Callable[[int, float], None]
"""Called during a run with the number of steps done and the accuracy, or NaN if it is unknown."""


@dataclass
class Outcome:
    """The result of a run. Accuracies are test-set fractions for honest nodes that hold a model."""

    experiment: Experiment
    accuracy: float = 0.0  # mean, after the last step
    node_accuracy: dict[int, float] = field(default_factory=dict)
    # After the last step: the distance of each node's model from the one that is farthest from it.
    node_spread: dict[int, float] = field(default_factory=dict)
    curve: list[tuple[int, float, float]] = field(default_factory=list)  # step, seconds, accuracy
    # Per step: largest distance between two models.
    spread: list[float] = field(default_factory=list)
    heard: list[HeardBy] = field(default_factory=list)  # [steps]
    excluded: dict[int, int] = field(default_factory=dict)  # node -> times with weight 0
    bytes_sent: int = 0  # by all honest nodes together
    messages: int = 0
    seconds: float = 0.0  # wall time, or simulated time if delays are simulated
    notes: list[str] = field(default_factory=list)  # remarks, such as a graph's spectral gap
    failed: str | None = None  # why the run ended early

    def exclude(self, nodes: Iterable[int]) -> None:
        """Counts one more step without weight for each of the nodes."""
        for node in nodes:
            self.excluded[node] = self.excluded.get(node, 0) + 1

    @classmethod
    def of(cls, content: dict[str, Any]) -> Outcome:
        """The inverse of to_json(). Non-finite numbers come back as NaN."""
        values = {field.name: content[field.name] for field in fields(cls)}
        values["experiment"] = Experiment.of(values["experiment"])
        for name in ("node_accuracy", "excluded"):
            values[name] = {int(key): value for key, value in values[name].items()}
        values["node_spread"] = {
            int(key): from_json(value) for key, value in values["node_spread"].items()
        }
        values["curve"] = [(step, from_json(s), from_json(a)) for step, s, a in values["curve"]]
        values["spread"] = [from_json(value) for value in values["spread"]]
        return cls(**values)

    def to_json(self) -> dict[str, Any]:
        """The outcome as JSON content. Non-finite numbers become null."""
        content = {name: value for name, value in asdict(self).items() if name != "experiment"}
        wanted = asdict(self.experiment)
        head = {name: wanted[name] for name in ("system", "engine", "rule", "attack")}
        return {**head, **json_content(content), "experiment": wanted}


def from_json(value: float | None) -> float:
    """Returns the number that json_content() stored. Null becomes NaN."""
    return math.nan if value is None else float(value)


def json_content(value: Any) -> Any:
    """Makes a value valid JSON content: keys become text, and non-finite numbers null."""
    if isinstance(value, dict):
        return {str(key): json_content(inner) for key, inner in value.items()}
    if isinstance(value, (list, tuple)):
        return [json_content(inner) for inner in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value
