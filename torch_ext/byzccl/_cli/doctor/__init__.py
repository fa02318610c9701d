# SPDX-License-Identifier: MIT
"""The command `byzccl doctor`."""
