# SPDX-License-Identifier: MIT
"""The probe: all ranks compute the gradient of one batch, and compare their results."""
