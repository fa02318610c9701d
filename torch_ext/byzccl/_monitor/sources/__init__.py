# SPDX-License-Identifier: MIT
"""The monitor's sources that look at gradients, updates, replicas and saves."""
