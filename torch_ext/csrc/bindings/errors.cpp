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

/// Raises the class `name` of byzccl.errors, which takes `details` after the message.
template <class... Details>
void raise(const char* name, const Error& error, const Details&... details) {
  const py::object type = py::module_::import("byzccl.errors").attr(name);
  py::set_error(type, type(decoded(error.what()), details...));
}

}  // namespace

py::str decoded(std::string_view text) {
  return py::reinterpret_steal<py::str>(
      PyUnicode_DecodeUTF8(text.data(), static_cast<Py_ssize_t>(text.size()), "replace"));
}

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
  } catch (const WrongResultError& thrown) {
    raise("WrongResultError", thrown);
  } catch (const DriftError& thrown) {
    py::list camps;
    for (const std::vector<int>& camp : thrown.camps()) camps.append(py::tuple(py::cast(camp)));
    raise("DriftError", thrown, to_python(thrown.drifts()), camps);
  } catch (const QuorumLostError& thrown) {
    raise("QuorumLostError", thrown, thrown.suspects(), thrown.contested());
  } catch (const TransportError& thrown) {
    raise("TransportError", thrown, thrown.suspects(), thrown.contested());
  } catch (const QuorumError& thrown) {
    raise("QuorumError", thrown, thrown.missing(), thrown.passed(), thrown.gone(),
          thrown.next_step(), thrown.timed_out());
  } catch (const CudaError& thrown) {
    raise("CudaError", thrown);
  } catch (const NcclError& thrown) {
    raise("NcclError", thrown);
  } catch (const Error& thrown) {
    raise("Error", thrown);
  }
}

void see_signals() {
  const py::gil_scoped_acquire gil;
  if (PyErr_CheckSignals() != 0) throw py::error_already_set();
}

void log_warning(const Warning& warning) {
  if (Py_IsInitialized() == 0) return;
  const py::gil_scoped_acquire acquire;
  py::module_::import("byzccl._messages")
      .attr("relay")(warning.code, decoded(warning.seen), warning.job_ranks);
}

}  // namespace byzccl::torch
