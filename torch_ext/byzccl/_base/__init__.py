# SPDX-License-Identifier: MIT
"""What every part needs: checks of arguments, paths, ranks and verdicts."""
