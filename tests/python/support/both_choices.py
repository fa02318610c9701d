# SPDX-License-Identifier: MIT
"""Chooses a checkpoint in Python and in C++, each of which reads the run log on its own."""

import logging
from logging.handlers import BufferingHandler

import byzccl
from byzccl import _C


def newest_clean_checkpoint(folder, log, *, pattern=None, allow_unchecked=False):
    """Returns Python's choice, and asserts that C++ makes the same, with the same warnings."""
    logger = logging.getLogger("byzccl")
    handler = BufferingHandler(capacity=100)
    handler.setLevel(logging.WARNING)
    logger.addHandler(handler)
    try:
        chosen = byzccl.newest_clean_checkpoint(
            folder, log, pattern=pattern, allow_unchecked=allow_unchecked
        )
    finally:
        logger.removeHandler(handler)
    warnings = [record.getMessage() for record in handler.buffer]
    assert _C.checkpoint_choice_of_cpp(folder, log, pattern, allow_unchecked) == (chosen, warnings)
    return chosen
