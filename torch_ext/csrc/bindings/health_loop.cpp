// SPDX-License-Identifier: MIT
// Binds what Python's DDP shares with the C++ loop: the medians of buffers, and the repair.

#include <pybind11/functional.h>

#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "torch_ext/csrc/bindings/bindings.hpp"
#include "torch_ext/csrc/replicas/buffer_medians.hpp"
#include "torch_ext/csrc/replicas/repair.hpp"

namespace byzccl::torch {

void bind_health_loop(py::module_& m) {
  using replicas::BufferMedians;
  m.def("exchanged_dtype", &replicas::exchanged_dtype, py::arg("dtype"));
  m.def("to_exchange", &replicas::to_exchange, py::arg("buffer"), py::arg("dtype"), NoGil());
  m.def("from_median", &replicas::from_median, py::arg("median"), py::arg("sent"),
        py::arg("buffer"), NoGil());
  m.def("find_obstacle_to_medians", &replicas::find_obstacle, py::arg("is_planned"),
        py::arg("ranks"), py::arg("odd_buffer"));
  m.attr("pack_elements") = replicas::kPackElements;
  py::class_<BufferMedians>(m, "BufferMedians")
      .def(py::init<bool, std::int64_t>(), py::arg("resets"), py::arg("pack_elements"))
      .def("exchange", &BufferMedians::exchange, py::arg("communicator"), py::arg("buffers"),
           py::arg("step"), py::arg("participates"), NoGil())
      .def("keep_finite", &BufferMedians::keep_finite, py::arg("buffers"), NoGil());

  using replicas::RepairPlan;
  py::class_<RepairPlan>(m, "RepairPlan")
      .def(py::init<std::string, std::vector<int>, std::map<int, std::vector<std::string>>>(),
           py::arg("nonce"), py::arg("donors"), py::arg("wanted"))
      .def_readwrite("also", &RepairPlan::also)
      .def_property_readonly("key", &RepairPlan::key);
  m.def(
      "repair",
      [](const Communicator& job, const c10::intrusive_ptr<c10d::Store>& store,
         const RepairPlan& plan, const std::optional<replicas::RepairedTensors>& own,
         const NamedTensors& buffers, const replicas::BufferScales& scales,
         const decltype(replicas::RepairHost::connect)& connect) {
        replicas::repair_or_throw(job, store, plan, own ? &*own : nullptr, buffers, scales,
                                  {connect, see_signals});
      },
      py::arg("job"), py::arg("store"), py::arg("plan"), py::arg("own"), py::arg("buffers"),
      py::arg("scales"), py::arg("connect"), NoGil());
}

}  // namespace byzccl::torch
