# SPDX-License-Identifier: MIT
"""The CUDA kernels of the verifier's table cause no alarm. The GPU report shows the output."""

import pickle
import re
import textwrap
import time
from collections import Counter
from collections.abc import Iterable
from functools import partial
from pathlib import Path

import torch

import byzccl
from byzccl import _C
from gpu import EMULATED, NEEDS_GPU, by_itself, sized
from op_samples import cases_of, verify_samples
from ranks import run
from verified import state_of, verify_once

pytestmark = NEEDS_GPU

DTYPES = sized((torch.float16, torch.bfloat16, torch.float32, torch.float8_e4m3fn), (torch.half,))
ON_EMULATOR = ("mm", "tanh", "softmax")
# Their later samples choose other kernels, such as flash attention.
WITH_MANY_KERNELS = re.compile("attention|conv|batch_norm|mm$")
SWEEP_SECONDS = 480
"""The GPU report gives this file 530 s, and the results must be printed before that."""


def table_of_operators() -> set[str]:
    source = Path(__file__).parents[3] / "torch_ext/csrc/verify/operators.cpp"
    table = source.read_text().partition("make_table() {")[2].partition("return table;")[0]
    return set(" ".join(re.findall('"(.*?)"', re.sub("//.*", "", table))).split())


def sweep(first: int, progress: Path, _rank: int) -> tuple[byzccl.Verified, list[str]]:
    """Returns the results, and the cases that have raised an error.

    A kernel may assert that its input is finite, after which only a new process can use CUDA. So
    before each case, `progress` gets the same two values, the case's name, and where to resume.
    """
    cases = [
        case for case in cases_of(DTYPES, "cuda") if not EMULATED or case[0].name in ON_EMULATOR
    ]
    core, errors = _C.Verifier(1, 1 << 26, ""), []
    for index, (info, dtype) in enumerate(cases[first:], first):
        name, after = f"{info.name} in {dtype}", index + sum(i is info for i, _ in cases[index:])
        draft = progress.with_suffix(".new")
        draft.write_bytes(pickle.dumps((byzccl.Verified(**core.operators()), errors, name, after)))
        draft.replace(progress)
        try:
            samples = sized(30 if WITH_MANY_KERNELS.search(info.name) else 3, 2)
            verify_samples(core, info, dtype, samples, "cuda")
            torch.cuda.synchronize()
        except Exception as error:
            errors.append(f"{name}: {str(error).partition(chr(10))[0]:.60}")
            torch.cuda.synchronize()  # It raises if CUDA has become unusable.
    return byzccl.Verified(**core.operators()), errors


def show(label: str, items: Iterable[str]) -> None:
    for line in textwrap.wrap(", ".join(items), 160):
        print(f"sweep, {label}: {line}")


def test_a_float16_step_with_a_scaler_keeps_its_bits_also_when_it_overflows() -> None:
    def train(states: list[list[bytes]], fused: bool) -> None:
        torch.manual_seed(0)
        nn, width = torch.nn, sized(512, 16)
        model = nn.Sequential(nn.Linear(width, width), nn.GELU(), nn.Linear(width, 8)).cuda()
        optimizer = torch.optim.AdamW(model.parameters(), fused=fused or None)
        scaler = torch.GradScaler(init_scale=2.0**40, backoff_factor=2.0**-32)
        for _ in range(2):
            optimizer.zero_grad()
            with torch.autocast("cuda", torch.float16):
                loss = model(torch.randn(width, width).cuda()).float().square().mean()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == 2.0**8  # Only the first step has overflowed.
        states.append(state_of(model))

    def body() -> None:
        for fused in (False, True):
            states: list[list[bytes]] = []
            train(states, fused)
            verified = verify_once(partial(train, states, fused))
            assert states[0] == states[1] and (verified.evidence, verified.skipped) == ({}, {})
            assert "aten::_amp_foreach_non_finite_check_and_unscale_" in verified.verified

    by_itself(body)


def test_no_sample_causes_an_alarm(tmp_path: Path) -> None:
    calls, evidence, errors, crashes, first = Counter(), {}, [], [], 0
    deadline = time.monotonic() + SWEEP_SECONDS
    while first is not None and (left := deadline - time.monotonic()) > 0:
        progress = tmp_path / str(first)
        try:
            [(verified, raised)] = run(1, partial(sweep, first, progress), init=False, limit=left)
            first = None
        except AssertionError as error:
            if not progress.exists():
                crashes.append(str(error))
                break
            verified, raised, name, first = pickle.loads(progress.read_bytes())
            raised.append(f"{name}: its process has ended")
            if "device-side assert" not in str(error):
                crashes.append(f"{name}: {error}")
        calls.update(verified.verified)
        evidence |= verified.evidence
        errors += raised
        show("alarm", (f"{name}: {text}" for name, text in verified.evidence.items()))
        show("skipped", verified.skipped)
        show("interrupted", raised)
    table = table_of_operators()
    reached = {name.removeprefix("aten::").removesuffix("_") for name in calls}
    print(f"sweep: {calls.total()} verified calls of {len(calls)} operators")
    show("not reached", sorted(table - reached))
    assert first is None and not crashes, "\n".join(crashes) or "the time has run out"
    assert evidence == {} and [error for error in errors if "illegal" in error] == []
    assert {"mm", "tanh_backward", "_softmax"} <= table & reached and len(reached) > sized(200, 3)
