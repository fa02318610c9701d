# SPDX-License-Identifier: MIT
"""The record of each rank's health, and what follows from a verdict."""
