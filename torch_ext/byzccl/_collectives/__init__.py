# SPDX-License-Identifier: MIT
"""Robust collectives among ranks, and what they need from torch.distributed."""
