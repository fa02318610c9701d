// SPDX-License-Identifier: MIT
#include "python_waiting.hpp"

#include <torch/csrc/utils/pybind.h>

namespace byzccl::torch {
namespace {

bool wait_a_slice(const Pending& pending) {
  const py::gil_scoped_release release;
  return pending.wait_for(kSlice);
}

}  // namespace

void await(const Pending& pending) {
  while (!wait_a_slice(pending)) {
    if (PyErr_CheckSignals() != 0) throw py::error_already_set();
  }
}

void see_signals() {
  const py::gil_scoped_acquire gil;
  if (PyErr_CheckSignals() != 0) throw py::error_already_set();
}

void log_warning(const std::string& text) {
  if (Py_IsInitialized() == 0) return;
  const py::gil_scoped_acquire acquire;
  // The system's own words may have any encoding.
  const py::object words = py::bytes(text).attr("decode")("utf-8", "replace");
  py::module_::import("logging").attr("getLogger")("byzccl").attr("warning")("%s", words);
}

}  // namespace byzccl::torch
