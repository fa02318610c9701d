# SPDX-License-Identifier: MIT
"""Predefined studies, each run by one command: `python -m byzccl lab recipe NAME`."""
