# SPDX-License-Identifier: MIT
"""`byzccl run`: the command, and what it does in each process that trains."""
