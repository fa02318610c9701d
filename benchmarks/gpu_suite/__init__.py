# SPDX-License-Identifier: MIT
"""Tests and times byzccl on a GPU host, and packs what that takes."""
