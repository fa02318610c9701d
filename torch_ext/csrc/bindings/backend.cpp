// SPDX-License-Identifier: MIT
// Python bindings for the c10d backend "byzccl", and its callbacks into Python.

#include "torch_ext/csrc/bindings/bindings.hpp"

#include <chrono>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "torch_ext/csrc/backend/robust_backend.hpp"
#include "torch_ext/csrc/common/torch_version.hpp"

#if BYZCCL_TORCH_SINCE(16)
#include <torch/csrc/distributed/c10d/py/PyBackend.hpp>
#endif

namespace byzccl::torch {
namespace {

/// Releases the GIL if it is held. A thread may need it to exit, because it frees tensors that have
/// Python objects.
std::shared_ptr<void> release_gil() {
  return PyGILState_Check() != 0 ? std::make_shared<py::gil_scoped_release>() : nullptr;
}

/// Asks Python whether a sum takes the rule. It passes no tensors, because other threads would then
/// need the GIL to free them.
bool review_sum(const SumCall& call) {
  if (Py_IsInitialized() == 0) return true;
  const py::gil_scoped_acquire gil;
  PyObject* const frame = reinterpret_cast<PyObject*>(PyEval_GetFrame());
  return py::module_::import("byzccl.backend._sums")
      .attr("review")(py::handle(frame != nullptr ? frame : Py_None), call.reason,
                      call.assume_gradients, call.is_default_group)
      .cast<bool>();
}

/// Since torch 2.16 a backend may be written in Python. Its object then lives as long as C++ uses
/// it.
c10::intrusive_ptr<c10d::Backend> backend_of(const py::object& given) {
#if BYZCCL_TORCH_SINCE(16)
  return c10d::PyBackend::initSlotAndCast(given);
#else
  return given.cast<c10::intrusive_ptr<c10d::Backend>>();
#endif
}

/// Each backend with the type of device that it is for.
using Inner = std::vector<std::pair<std::string, py::object>>;

c10::intrusive_ptr<RobustBackend> make(c10::intrusive_ptr<c10d::Store> store, int rank, int size,
                                       const Inner& inner,
                                       c10::intrusive_ptr<BackendOptions> options) {
  InnerBackends by_type;
  for (const auto& [type, given] : inner) {
    by_type.emplace(at::Device(type).type(), backend_of(given));
  }
  const auto global_rank =
      static_cast<int>(options->global_ranks_in_group.at(static_cast<std::size_t>(rank)));
  const py::gil_scoped_release release;
  return c10::make_intrusive<RobustBackend>(
      std::move(store), rank, size, std::move(by_type), std::move(options),
      Host{log_warning, release_gil, global_rank, review_sum});
}

}  // namespace

void bind_backend(py::module_& m) {
  py::class_<BackendOptions, c10d::Backend::Options, c10::intrusive_ptr<BackendOptions>>(
      m, "BackendOptions")
      .def(py::init([](std::optional<Rule> rule, std::int64_t min_numel,
                       std::vector<std::string> collectives, CommunicatorOptions communicator,
                       std::optional<bool> assume_gradients) {
             auto options = c10::make_intrusive<BackendOptions>();
             options->rule = std::move(rule);
             options->min_numel = min_numel;
             options->collectives = std::move(collectives);
             options->communicator = std::move(communicator);
             options->assume_gradients = assume_gradients;
             return options;
           }),
           py::arg("rule"), py::arg("min_numel"), py::arg("collectives"), py::arg("communicator"),
           py::arg("assume_gradients"))
      .def_property_readonly("rule",
                             [](const BackendOptions& options) -> std::optional<std::string> {
                               if (!options.rule) return std::nullopt;
                               return to_text(*options.rule);
                             })
      .def_readonly("min_numel", &BackendOptions::min_numel)
      .def_readonly("collectives", &BackendOptions::collectives)
      .def_readonly("assume_gradients", &BackendOptions::assume_gradients)
      .def_readwrite("is_default_group", &BackendOptions::is_default_group)
      .def_readonly("communicator", &BackendOptions::communicator);
  py::class_<RobustBackend, c10d::Backend, c10::intrusive_ptr<RobustBackend>>(m, "RobustBackend")
      .def_property_readonly("options", &RobustBackend::getBackendOptions);
  m.def("make_backend", &make, py::arg("store"), py::arg("rank"), py::arg("size"), py::arg("inner"),
        py::arg("options"));
}

}  // namespace byzccl::torch
