# SPDX-License-Identifier: MIT
"""Checks and conversions of what users pass: arguments, vectors, paths and files."""
