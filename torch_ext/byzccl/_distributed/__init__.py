# SPDX-License-Identifier: MIT
"""What communicators need from torch.distributed and its process groups."""
