# SPDX-License-Identifier: MIT
"""The rules, their reports, and aggregation within one process."""
