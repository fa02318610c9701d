# SPDX-License-Identifier: MIT
"""An adapter names its missing framework. tests/integrations tests with the real frameworks."""

import sys
from importlib import import_module

import pytest


@pytest.mark.parametrize(
    "name",
    ["accelerate", "deepspeed", "flower", "lightning", "megatron", "torchft", "transformers"],
)
def test_a_missing_framework_is_named(name, monkeypatch):
    package = "flwr" if name == "flower" else name
    monkeypatch.setitem(sys.modules, package, None)  # as if it were not installed
    package = "megatron-core" if name == "megatron" else package
    with pytest.raises(ImportError, match=f"needs the package {package}: pip install {package}"):
        import_module(f"byzccl.integrations.{name}")
