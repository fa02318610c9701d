// SPDX-License-Identifier: MIT
// Binds what Python's DDP shares with the C++ loop: the medians of buffers.

#include "torch_ext/csrc/bindings/bindings.hpp"
#include "torch_ext/csrc/replicas/buffer_medians.hpp"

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
}

}  // namespace byzccl::torch
