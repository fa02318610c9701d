# SPDX-License-Identifier: MIT
"""The monitor of a job's health: its sources' findings, its record and its run log."""
