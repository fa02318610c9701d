# SPDX-License-Identifier: MIT
"""The speed of some kernels depends on instructions and their order, which the compiler chooses."""

import os
import re
import shutil
import sysconfig

import pytest

from benchmarks.cases import instructions as counting
from benchmarks.scaling.kernels import KERNELS, counted
from installed import BUILD, has_cuda, run

# Not every toolkit has the disassembler, but torch's Triton brings one.
PATH = f"{os.environ['PATH']}:{sysconfig.get_path('purelib')}/triton/backends/nvidia/bin"

pytestmark = [
    pytest.mark.skipif(not has_cuda(), reason="the default build has no CUDA"),
    pytest.mark.skipif(not shutil.which("cuobjdump", path=PATH), reason="needs cuobjdump"),
]


def instructions(file, kernel, **letters):
    """Returns a kernel's instructions that begin as in `letters`, each as its letter."""
    path = BUILD / "kernels" / "CMakeFiles" / "byzccl_kernels.dir" / f"{file}.cu.o"
    name = re.search(rf"_Z\w*{kernel}\w*", run("cuobjdump", "-res-usage", path, PATH=PATH))[0]
    code = run("cuobjdump", "-sass", "-fun", name, path, PATH=PATH)
    pattern = "|".join(f" (?P<{letter}>{start})" for letter, start in letters.items())
    return "".join(found.lastgroup for found in re.finditer(pattern, code))


@pytest.mark.parametrize("kernel", ["fused_sum", "fused_columns"])
def test_the_ring_has_16_loads_in_flight_and_one_fence_for_a_chunk(kernel):
    letters = {"L": "LDG.E.128", "S": "STG.E.128", "F": "MEMBAR", "B": "BAR.SYNC"}
    code = instructions(f"fused/{kernel}", f"{kernel}If", **letters)
    assert re.search("BL{16}S{32}[LS]*BBFB", code), code


@pytest.mark.skipif(not any(counting.INTERPRETER.glob("libcudart*")), reason="needs ptx_on_cpu")
@pytest.mark.parametrize("step", KERNELS)
def test_the_cost_model_has_the_instructions_of_these_kernels(step):
    (row,) = counting.instructions(step, [8], ["bfloat16"])
    field, wanted = ("per_column", {"dtype": "bfloat16"}) if "dtype" in row else ("all_warps", {})
    stored = counted(step, row["vectors"], field, **wanted)
    assert row[field] == pytest.approx(stored, rel=0.1), "run python -m benchmarks instructions"


def test_the_sketch_loads_the_16_sums_of_a_row_before_it_stores_any():
    code = instructions("sketch", "sketch_kernelIf", L="LDS", S="STS", B="BAR.SYNC")
    # The other loads are the row's rotation and its signs, which take one load or two.
    assert re.search("BL{18,19}S{16}B", code), code
