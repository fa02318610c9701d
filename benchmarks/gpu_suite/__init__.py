# SPDX-License-Identifier: MIT
"""Builds, tests and measures all CUDA code in one run (`make gpu-suite`)."""
