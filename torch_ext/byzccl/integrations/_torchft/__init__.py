# SPDX-License-Identifier: MIT
"""The parts of the adapter for torchft."""
