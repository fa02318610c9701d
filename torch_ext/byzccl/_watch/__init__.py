# SPDX-License-Identifier: MIT
"""Monitoring: which rank is a suspect, the run log, and the commands that show it."""
