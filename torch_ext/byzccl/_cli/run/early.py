# SPDX-License-Identifier: MIT
"""The package imports this module first, so that `byzccl run` starts its script without torch."""

import sys

if "run" in getattr(sys, "argv", [])[1:3] and "torch" not in sys.modules:
    from byzccl._cli.run.command import run_if_invoked

    run_if_invoked()
