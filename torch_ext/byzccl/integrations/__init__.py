# SPDX-License-Identifier: MIT
"""Adapters for frameworks that parallelize the model or run the rounds themselves, one module each.

`import byzccl` imports none of them. Importing one without its framework raises an ImportError that
names the package.
"""

from byzccl.integrations._needs import needs as needs
