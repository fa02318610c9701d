// SPDX-License-Identifier: MIT
// Binds the store with a timeout, and the gather over it.

#include <pybind11/chrono.h>
#include <pybind11/functional.h>
#include <torch/csrc/utils/pybind.h>

#include <chrono>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "csrc/store/gather.hpp"
#include "torch_ext/csrc/bindings/bindings.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch {
namespace {

std::optional<py::bytes> get_bytes(TimedStore& store, const std::string& key) {
  std::optional<std::string> value;
  {
    const py::gil_scoped_release release;
    value = store.get(key);
  }
  return value ? std::optional(py::bytes(*value)) : std::nullopt;
}

}  // namespace

void bind_store(py::module_& m) {
  py::class_<TimedStore, Holder<TimedStore>>(m, "TimedStore")
      .def(py::init(
               [](c10::intrusive_ptr<c10d::Store> store, std::int64_t limit_ms, bool may_connect) {
                 return Holder<TimedStore>(new TimedStore(
                     std::move(store), std::chrono::milliseconds(limit_ms), -1, may_connect));
               }),
           py::arg("store"), py::arg("limit_ms"), py::arg("may_connect") = true)
      .def("put", &TimedStore::put, py::arg("key"), py::arg("value"), NoGil())
      .def("put_first", &TimedStore::put_first, py::arg("key"), py::arg("value"), NoGil())
      .def("get", &get_bytes, py::arg("key"))
      .def("get_all", &TimedStore::get_all, py::arg("keys"), NoGil())
      .def("has", &TimedStore::has, py::arg("keys"), NoGil())
      .def("increment", &TimedStore::increment, py::arg("key"), NoGil())
      .def("remove", &TimedStore::remove, py::arg("keys"), NoGil());

  using Ranks = const std::vector<int>&;
  py::class_<StoreGather>(m, "StoreGather")
      .def(py::init<TimedStore&, std::string, int, int>(), py::arg("store"), py::arg("topic"),
           py::arg("rank"), py::arg("size"), py::keep_alive<1, 2>())
      .def("post", &StoreGather::post, py::arg("text"), py::arg("confirm") = true, NoGil())
      .def(
          "read", [](StoreGather& self, Ranks ranks) { return self.read(ranks); }, py::arg("ranks"),
          NoGil())
      .def("is_complete", &StoreGather::is_complete, NoGil())
      .def(
          "missing", [](StoreGather& self, Ranks ranks) { return self.missing(ranks); },
          py::arg("ranks"), NoGil())
      .def("publish", &StoreGather::publish, py::arg("text"), NoGil())
      .def("result", &StoreGather::result, NoGil())
      .def("compute_once", &StoreGather::compute_once, py::arg("compute"), py::arg("patience"),
           NoGil())
      .def("poll", &StoreGather::poll, py::arg("merge"), NoGil())
      .def("conclude", &StoreGather::conclude, py::arg("merge"), NoGil())
      .def(
          "remove", [](StoreGather& self, Ranks ranks) { self.remove(ranks); }, py::arg("ranks"),
          NoGil())
      .def("remove_result", &StoreGather::remove_result, NoGil());
  m.def("poll_pause", &poll_pause, py::arg("size"), py::arg("waited"));
  m.attr("MOST_READERS") = kMostReaders;
}

}  // namespace byzccl::torch
