# SPDX-License-Identifier: MIT
"""byzccl.watch(), which monitors a job with a rule, and shows its suspects."""
