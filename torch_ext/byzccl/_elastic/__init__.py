# SPDX-License-Identifier: MIT
"""Processes that rejoin a running job."""
