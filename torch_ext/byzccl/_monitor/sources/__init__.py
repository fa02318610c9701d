# SPDX-License-Identifier: MIT
"""The monitor's sources that look at gradients, updates and saves."""
