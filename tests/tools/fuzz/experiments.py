# SPDX-License-Identifier: MIT
"""Fuzzes the lab's experiment files with atheris. Takes libFuzzer's options."""

import os
import random
import sys
import tempfile
from pathlib import Path

import atheris

import byzccl  # noqa: F401  # first, so that only the lab and the TOML parser are instrumented

sys.path.append(str(Path(__file__).parents[2] / "python" / "support"))
with atheris.instrument_imports(include=["byzccl", "tomllib", "tomli"]):
    from byzccl.lab import fields
    from experiment_files import expect_experiments_or_a_clear_error

    fields.read_toml(Path(os.devnull))  # imports the TOML parser

VALUES = [
    "-1", "0", "1", "2", "3", "4", "0.5", "1e400", "nan", "-inf", "1000000000", "9" * 400,
    "9" * 5000, "true", "1979-05-27", "[]", "[[1]]", "[1, 'krum']", "{ krum = 1 }",
    "[" * 3000 + "]" * 3000, str(list(range(100))), '""', '"none"', '"\\u0000"', '"median"',
    '"krum(f=99999999999999999999)"', '"nnm+nnm+nnm"', '"mean:mean"', '"alie(z=nan)"',
    '"crash(step=1e300)"', '"random(degree=1,seed=0)"', '"dirichlet(alpha=1e999)"', '"file:/"',
    '"silent"', '"torus"', '"dumbbell"', '"self_clip(tau=-1)"', '"tamper"',
]  # fmt: skip


def changed(content: bytes, most_bytes: int, seed: int) -> bytes:
    """Mutates one name or value most of the time, because random byte changes rarely give TOML."""
    draw = random.Random(seed)
    lines = content.split(b"\n")
    at = draw.randrange(len(lines))
    name, equals, value = lines[at].partition(b" = ")
    change = draw.randrange(4)
    if change == 0 or not equals:
        return atheris.Mutate(content, most_bytes)
    if change == 1:
        name = draw.choice(list(fields.HELP)).encode()
    elif change == 2:
        value = draw.choice(VALUES).encode()
    else:
        quote = b'"' if value.startswith(b'"') else b""
        value = quote + atheris.Mutate(value.strip(b'"'), len(value) + 20) + quote
    lines[at] = name + equals + value
    return b"\n".join(lines)[:most_bytes]


def main() -> None:
    # The file is anonymous, because libFuzzer ends the process without cleaning up.
    with tempfile.TemporaryFile() as file:
        path = Path(f"/proc/self/fd/{file.fileno()}")

        def read(content: bytes) -> None:
            path.write_bytes(content)
            expect_experiments_or_a_clear_error(path)

        atheris.Setup(sys.argv, read, custom_mutator=changed)
        atheris.Fuzz()


if __name__ == "__main__":
    main()
