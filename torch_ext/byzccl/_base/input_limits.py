# SPDX-License-Identifier: MIT
"""Size limits for the inputs of the command line. docs/reference/command_line.md lists them."""

MIB = 1 << 20

MAX_TEXT_BYTES = 64 * MIB
"""The limit for a text file that is read whole. The edges of the largest complete graph fit."""
MAX_TOML_BYTES = 4 * MIB
MAX_TOML_DOTS = 5000
"""The limit for the Euclidean norm of the numbers of dots in the lines of a TOML file."""
MAX_PICTURE_BYTES = 1024 * MIB
"""The limit for one decompressed file of images. As float32 they take four times as much."""
MAX_CHARACTERS = 4096
"""The limit for the text of one field, which may be a path."""

MAX_RUNS = 100_000
"""The limit for one sweep. This many runs take years of CPU time."""
MAX_STEPS = 1_000_000
"""This also limits local steps and evaluations. An outcome has an entry for each step."""
MAX_BATCH = 100_000
"""This exceeds the number of training images in each built-in data set."""
MAX_BATCHES = 2_000_000
"""The limit on the images of all workers in one step, which the simulated engine holds at once."""
MAX_NODES = 1000
"""The limit for workers, and for servers. A complete graph of them has half a million edges."""
MAX_RANKS = 256
"""This limits the demo and the resilience matrix, because no rule takes more vectors."""
MAX_SEED = 2**64 - 1
"""This is the largest seed that torch's generator takes."""


def check_at_most(name: str, value: int, most: int) -> None:
    """Raises ValueError if the value is above its limit."""
    if value > most:
        raise ValueError(f"{name} must be at most {most}, got {value}")
