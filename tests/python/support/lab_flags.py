# SPDX-License-Identifier: MIT
"""Command-line flags for small lab runs."""

SMALL = {"data": "synthetic", "model": "logistic", "workers": "5", "byzantine": "1", "steps": "3",
         "evaluations": "1", "batch": "4"}  # fmt: skip


def quick(**other: str) -> list[str]:
    """Returns the flags of a small run. Spaces separate several values for one flag."""
    return [word for name, values in (SMALL | other).items()
            for word in (f"--{name}", *values.split())]  # fmt: skip


QUICK = quick()
SWEEP = [*QUICK, "--rule", "mean", "krum", "--attack", "none", "sign_flip", "--seed", "1", "2"]
