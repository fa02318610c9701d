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
