# SPDX-License-Identifier: MIT
"""The benchmarks. Without this file, an installed package of the same name would hide them."""
