# SPDX-License-Identifier: MIT
"""The sources that Python adds to the monitor, and the hooks that report events to it."""
