# SPDX-License-Identifier: MIT
"""Loads the programs in docs/examples/integrations and starts ranks as torchrun does.

The ranks do not have to import everything again.
"""

import importlib.util
import io
import os
import re
from collections.abc import Callable
from contextlib import redirect_stdout
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import ranks

EXAMPLES = Path(__file__).resolve().parents[2] / "docs" / "examples" / "integrations"
N = 4


def load(name: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(name, EXAMPLES / f"{name}.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def deepspeed_on_cpu() -> ModuleType:
    """Imports DeepSpeed with its CPU accelerator, and keeps it from compiling its operators."""
    os.environ["DS_ACCELERATOR"] = "cpu"
    import deepspeed

    for name in deepspeed.ops.__compatible_ops__:
        deepspeed.ops.__compatible_ops__[name] = False
    return deepspeed


def output(name: str) -> str:
    """Runs an example, and returns what it has printed."""
    example = load(name)
    with redirect_stdout(io.StringIO()) as said:
        example.main()
    return said.getvalue()


def check_example(outputs: list[str], suspects: str = r"suspects: \[3\]") -> None:
    """Each example learns eight weights of 1 and names its bad rank. Only rank 0 prints that."""
    first, *others = outputs
    assert not any("weights" in said for said in others)
    weights = re.search(r"weights \[\[(.*)\]\]", first)[1].split(",")
    assert [float(weight) for weight in weights] == pytest.approx([1] * 8, abs=0.02)
    assert re.search(suspects, first)


def torchrun(body: Callable[[int], Any], *, n: int = N, limit: float = 120.0) -> list[Any]:
    """Returns the results of body(rank) on n ranks of one machine."""
    port = str(ranks.free_port())

    def started(rank: int) -> Any:
        os.environ.update(
            RANK=str(rank),
            LOCAL_RANK=str(rank),
            GROUP_RANK="0",
            WORLD_SIZE=str(n),
            LOCAL_WORLD_SIZE=str(n),
            MASTER_ADDR="127.0.0.1",
            MASTER_PORT=port,
            TORCHELASTIC_RUN_ID="tests",
        )
        return body(rank)

    return ranks.run(n, started, init=False, limit=limit)
