# SPDX-License-Identifier: MIT
"""Training experiments with Byzantine workers, with and without byzccl."""
