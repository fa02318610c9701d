# SPDX-License-Identifier: MIT
"""What the DDP and FSDP wrappers share."""
