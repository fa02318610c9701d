# SPDX-License-Identifier: MIT
"""Measures a robust step over processes against plain Gloo and plain DDP in the same run."""
