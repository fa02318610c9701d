# SPDX-License-Identifier: MIT
"""What all cases share: the launcher of ranks, the timing loop, the results and the tables."""
