# SPDX-License-Identifier: MIT
"""The monitor's sources that find suspects in the reports of a rule."""
