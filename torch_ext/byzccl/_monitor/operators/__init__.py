# SPDX-License-Identifier: MIT
"""What the verifier of operators and collectives, which is written in C++, needs of Python."""
