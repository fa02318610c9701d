# SPDX-License-Identifier: MIT
"""Turns stored results into the tables and pictures of docs/results."""
