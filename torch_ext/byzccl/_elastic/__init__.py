# SPDX-License-Identifier: MIT
"""Replica checks, and processes that rejoin a running job."""
