// SPDX-License-Identifier: MIT
// How Python owns what waits or ends threads: never under the GIL.

#pragma once

#include <torch/csrc/utils/pybind.h>
#include <unistd.h>
#include <torch/csrc/distributed/c10d/Backend.hpp>

#include <memory>
#include <optional>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

namespace byzccl::torch {

/// Destroying one of these may join a thread or end a backend, which must not happen under the GIL.
/// In a forked child there is no such thread, and a join would never end: there it is left alone.
template <class T>
struct WithoutGil {
  pid_t maker = getpid();

  void operator()(T* object) const {
    if (getpid() != maker) return;
    std::optional<py::gil_scoped_release> release;
    if (PyGILState_Check() != 0) release.emplace();  // not so where torch drops what it shares
    delete object;
  }
};
template <class T>
using Holder = std::unique_ptr<T, WithoutGil<T>>;

using NoGil = py::call_guard<py::gil_scoped_release>;

/// A Python object for threads that may not hold the GIL.
inline std::shared_ptr<py::object> share(py::object object) {
  return {new py::object(std::move(object)), [](py::object* shared) {
            const py::gil_scoped_acquire gil;
            delete shared;
          }};
}

/// A Met (meeting.hpp) as Python hands it on: the backend, the rank that hosts the store or -1, the
/// machine of each rank in words, and the ranks per voter.
using MetParts = std::tuple<c10::intrusive_ptr<c10d::Backend>, int, std::vector<std::string>, int>;

}  // namespace byzccl::torch
