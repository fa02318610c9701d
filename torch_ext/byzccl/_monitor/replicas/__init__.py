# SPDX-License-Identifier: MIT
"""The comparison and the repair of replicas."""
