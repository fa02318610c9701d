# SPDX-License-Identifier: MIT
"""The run log's readers, and the commands that show it."""
