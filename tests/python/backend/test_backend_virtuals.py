# SPDX-License-Identifier: MIT
"""The c10d backend forwards every virtual method of c10d::Backend.

c10d::Backend grows with every minor version of torch. A wrapper that omits a method still compiles,
and fails only in the programs that call it.
"""

import re
import subprocess
from pathlib import Path

import torch

import byzccl

HEADER = "include/torch/csrc/distributed/c10d/Backend.hpp"
OURS = ("ForwardingBackend", "RobustBackend", "BackendOptions")


def virtuals(header: str) -> set[str]:
    code = re.sub(r"//[^\n]*|/\*.*?\*/", "", header, flags=re.DOTALL)
    return set(re.findall(r"\bvirtual\b[^(;{]*?(\w+)\s*\(", code))


def compiled() -> set[str]:
    """Returns the methods that the compiled library defines for the classes in OURS."""
    library = Path(byzccl.__file__).with_name("libbyzccl_torch.so")
    symbols = subprocess.run(
        ["nm", "--dynamic", "--defined-only", "--demangle", library],
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    ).stdout
    method = rf" [TW] byzccl::torch::(?:{'|'.join(OURS)})::(\w+)(?:\[abi:cxx11\])?\("
    return set(re.findall(method, symbols))


def test_no_virtual_of_this_torch_is_left_out():
    known = virtuals((Path(torch.__file__).parent / HEADER).read_text())
    assert len(known) >= 46  # the number in torch 2.11
    assert known - compiled() == set()


def test_a_virtual_is_found_however_it_is_written():
    header = """
      virtual bool supportsSplitting() const {
      virtual c10::intrusive_ptr<Work> reduce(  // virtual void commented(
          std::vector<at::Tensor>& /* tensors */,
      virtual at::Tensor allocateTensor(long size, at::TensorOptions options = {}) {
      /* virtual void hidden() */ void plain() {
    """
    assert virtuals(header) == {"supportsSplitting", "reduce", "allocateTensor"}
