# SPDX-License-Identifier: MIT
"""byzccl.verify(), which monitors a job without a rule."""
