# SPDX-License-Identifier: MIT
"""check_replicas(), the checksums of tensors, and the repair of replicas."""
