# SPDX-License-Identifier: MIT
"""The largest inputs of the command line. docs/reference/command_line.md lists them."""

MIB = 1 << 20

MOST_LINE_BYTES = 16 * MIB
"""In one line of a run log."""
MOST_TEXT_BYTES = 64 * MIB
"""In a text file that is read whole. The edges of the largest complete graph fit."""
MOST_TOML_BYTES = 4 * MIB
MOST_PICTURE_BYTES = 1024 * MIB
"""In one file of pictures, unpacked. They take four times as much as float32."""
MOST_NESTING = 32
"""This limits lists, tables and dotted keys in TOML. A sweep needs 2."""
MOST_CHARACTERS = 4096
"""In the text of one field, which may be a path."""

MOST_RUNS = 100_000
"""In one sweep: years of processor time."""
MOST_STEPS = 1_000_000
"""This also limits local steps and evaluations. An outcome has an entry for each step."""
MOST_BATCH = 100_000
"""More than all training pictures of the built-in data sets."""
MOST_BATCHES = 2_000_000
"""The pictures of all workers in one step, which the simulated engine holds at once."""
MOST_NODES = 1000
"""Workers, and servers. A complete graph of them has half a million edges."""
MOST_RANKS = 256
"""This limits the demo and the resilience matrix, because no rule takes more vectors."""
MOST_SEED = 2**64 - 1
"""torch's generator takes no larger one."""


def check_at_most(name: str, value: int, most: int) -> None:
    """Raises ValueError if the value is above its limit."""
    if value > most:
        raise ValueError(f"{name} must be at most {most}, got {value}")
