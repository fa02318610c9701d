# SPDX-License-Identifier: MIT
"""Measures a DDP step with algorithm="sketched" on one host, as a multiple of plain DDP's step.

No link limits the ranks here, so the figures show what the additional passes over the gradient
cost. One model computes on the CPU; the layers of the other wait as if for an accelerator.
"""

from __future__ import annotations

from benchmarks.step_cost.ddp import Setting
from benchmarks.step_cost.record import Record, command_line
from benchmarks.step_cost.variants import SHARDED, SKETCHED, check_turns, compare


def main() -> None:
    parser = command_line("costs.one_host", __doc__)
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--megabytes", type=float, nargs="+", default=[25, 100], metavar="MB")
    parser.add_argument("--batch", type=int, default=16, help="of a step that uses the CPU")
    parser.add_argument("--turns", type=check_turns, default=40, help="at most, of each variant")
    parser.add_argument("--seconds", type=float, default=20, help="of each setting, roughly")
    args = parser.parse_args()
    record = Record(args.json, args.commit)
    for accelerator in (False, True):
        for megabytes in args.megabytes:
            kind = "as on an accelerator" if accelerator else "on the CPU"
            print(f"step {kind}, {args.ranks} ranks, {megabytes:g} MB", flush=True)
            setting = Setting(args.ranks, megabytes, 1 if accelerator else args.batch, accelerator)
            figures = compare(setting, (SHARDED, SKETCHED), args.turns, args.seconds)
            facts = {"step": "one_host", "accelerator": accelerator}
            record.figures += [facts | figure for figure in figures]
            record.save()


if __name__ == "__main__":
    main()
