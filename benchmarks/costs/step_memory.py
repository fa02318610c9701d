# SPDX-License-Identifier: MIT
"""Measures how much more memory a rank needs in a robust DDP step than in a plain one.

Each variant runs in new processes. The figure is the peak resident memory without mapped files
(that is, without code), on the rank with the highest peak. The peak is reset after the first steps,
because DDP briefly needs more when it starts, which would hide the difference.
"""

from __future__ import annotations

import ctypes
import re
from pathlib import Path

from benchmarks.step_cost.ddp import Setting
from benchmarks.step_cost.models import ELEMENTS_PER_LAYER, Pace, layers_of
from benchmarks.step_cost.ranks import run
from benchmarks.step_cost.record import Record, command_line
from benchmarks.step_cost.variants import PLAIN, SHARDED, SKETCHED, SKETCHED_MDA, Trainer, Variant

_M_MMAP_THRESHOLD = -3
_STEPS = 5


def _status_bytes(field: str) -> int:
    status = Path("/proc/self/status").read_text()
    return 1024 * int(re.findall(rf"^{field}:\s*(\d+) kB", status, re.MULTILINE)[0])


def _peak_bytes(variant: Variant, setting: Setting) -> int:
    def prepare(rank: int) -> None:
        # With a fixed threshold, glibc returns freed tensors to the kernel at once.
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, 64 << 10)

    def body(rank: int) -> int:
        trainer = Trainer(variant, setting, Pace(), gradient_as_bucket_view=True)
        trainer.step()
        Path("/proc/self/clear_refs").write_text("5")  # This resets VmHWM.
        for _ in range(_STEPS):
            trainer.step()
        return _status_bytes("VmHWM") - _status_bytes("RssFile")

    return max(run(setting.n, body, prepare))


def main() -> None:
    parser = command_line("costs.step_memory", __doc__)
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--megabytes", type=float, default=100, help="of the gradient")
    args = parser.parse_args()
    record = Record(args.json, args.commit)
    setting = Setting(args.ranks, args.megabytes, batch=1, accelerator=False)
    gradient = 4 * ELEMENTS_PER_LAYER * layers_of(args.megabytes)
    print(f"peak memory, {args.ranks} ranks, {args.megabytes:g} MB", flush=True)
    peaks: dict[Variant, int] = {}
    for variant in (PLAIN, SHARDED, SKETCHED, SKETCHED_MDA):
        peaks[variant] = _peak_bytes(variant, setting)
        extra = peaks[variant] - peaks[PLAIN]
        print(f"  {variant!s:32} {extra / 1e6:+7.2f} MB, {extra / gradient:+.1%} of the gradient")
        record.figures.append(
            {
                "step": "step_memory",
                "case": str(variant),
                "n": args.ranks,
                "gradient_bytes": gradient,
                "peak_bytes": peaks[variant],
                "extra_bytes": extra,
            }
        )
        record.save()


if __name__ == "__main__":
    main()
