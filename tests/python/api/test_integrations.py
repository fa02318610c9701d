# SPDX-License-Identifier: MIT
"""Without a framework its adapter says so. tests/integrations has them with their frameworks."""

import sys
from importlib import import_module

import pytest


@pytest.mark.parametrize("package", ["accelerate", "lightning", "torchft", "transformers"])
def test_a_missing_framework_is_named(package, monkeypatch):
    monkeypatch.setitem(sys.modules, package, None)  # as if it were not installed
    with pytest.raises(ImportError, match=f"needs the package {package}: pip install {package}"):
        import_module(f"byzccl.integrations.{package}")
