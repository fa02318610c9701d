# SPDX-License-Identifier: MIT
"""Mutation testing of the kernels and the protocols (`make mutants`)."""
