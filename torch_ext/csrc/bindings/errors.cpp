// SPDX-License-Identifier: MIT
// How errors, warnings and interrupts pass between the library and Python.

#include "torch_ext/csrc/bindings/bindings.hpp"

#include <torch/csrc/utils/pybind.h>
#include <byzccl/error.hpp>
#include <string_view>
#include <utility>

#include "torch_ext/csrc/byzccl_quorum.hpp"

namespace byzccl::torch {
namespace {

/// Decodes the message leniently, because it may quote system text in any encoding.
py::str decoded_message(const Error& error) {
  const std::string_view what = error.what();
  return py::reinterpret_steal<py::str>(
      PyUnicode_DecodeUTF8(what.data(), static_cast<Py_ssize_t>(what.size()), "replace"));
}

void raise(const char* name, const Error& error) {
  const py::object type = py::module_::import("byzccl.errors").attr(name);
  py::set_error(type, decoded_message(error));
}

void raise_with_suspects(const char* name, const TransportError& error) {
  const py::object type = py::module_::import("byzccl.errors").attr(name);
  py::set_error(type, type(decoded_message(error), error.suspects(), error.contested()));
}

void raise_with_drifts(const DriftError& error) {
  py::list camps;
  for (const std::vector<int>& camp : error.camps()) camps.append(py::tuple(py::cast(camp)));
  const py::object type = py::module_::import("byzccl.errors").attr("DriftError");
  py::set_error(type, type(decoded_message(error), to_python(error.drifts()), camps));
}

}  // namespace

py::list to_python(const std::vector<Drift>& drifts) {
  const py::object type = py::module_::import("byzccl.errors").attr("Drift");
  py::list all;
  for (const Drift& drift : drifts) all.append(type(drift.rank, drift.first, drift.tensors));
  return all;
}

void translate(std::exception_ptr error) {
  try {
    std::rethrow_exception(std::move(error));
  } catch (const InvalidArgument& thrown) {
    raise("InvalidArgument", thrown);
  } catch (const MismatchError& thrown) {
    raise("MismatchError", thrown);
  } catch (const DriftError& thrown) {
    raise_with_drifts(thrown);
  } catch (const QuorumLostError& thrown) {
    raise_with_suspects("QuorumLostError", thrown);
  } catch (const TransportError& thrown) {
    raise_with_suspects("TransportError", thrown);
  } catch (const QuorumError& thrown) {
    const py::object type = py::module_::import("byzccl.errors").attr("QuorumError");
    py::set_error(type, type(decoded_message(thrown), thrown.missing(), thrown.passed(),
                             thrown.gone(), thrown.next_step(), thrown.timed_out()));
  } catch (const CudaError& thrown) {
    raise("CudaError", thrown);
  } catch (const NcclError& thrown) {
    raise("NcclError", thrown);
  } catch (const Error& thrown) {
    raise("Error", thrown);
  }
}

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
  // The text may quote system messages in any encoding.
  const py::object words = py::bytes(text).attr("decode")("utf-8", "replace");
  py::module_::import("logging").attr("getLogger")("byzccl").attr("warning")("%s", words);
}

}  // namespace byzccl::torch
