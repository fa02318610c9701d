# SPDX-License-Identifier: MIT
"""Connects the verifier of operators, which is written in C++, to training loops."""
