# SPDX-License-Identifier: MIT
"""Monitoring: which rank is a suspect."""
