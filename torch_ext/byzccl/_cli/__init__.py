# SPDX-License-Identifier: MIT
"""The commands, except those of the lab."""
