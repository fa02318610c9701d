// SPDX-License-Identifier: MIT
// What the files of the Python module byzccl._C share. Each bind_ function adds one area.

#pragma once

#include <unistd.h>

#include <torch/csrc/utils/pybind.h>
#include <byzccl/transport.hpp>
#include <chrono>
#include <cstdint>
#include <exception>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <tuple>
#include <utility>
#include <vector>

#include "torch_ext/csrc/byzccl_drift.hpp"
#include "torch_ext/csrc/byzccl_torch.hpp"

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

/// A MeetingResult (meeting.hpp) as Python hands it on: the backend, the rank that hosts the store
/// or -1, the machine of each rank in words, and the ranks per voter.
using MeetingTuple =
    std::tuple<c10::intrusive_ptr<c10d::Backend>, int, std::vector<std::string>, int>;

/// Sets Python's error to an exception of the library. @throws any other, as it is
void translate(std::exception_ptr error);

/// As byzccl.Drift.
py::list to_python(const std::vector<Drift>& drifts);

/// Between two looks for signals.
inline constexpr std::chrono::milliseconds kSlice{50};

/// Returns when Pending::wait would not wait for other ranks any more. The caller has the GIL;
/// other threads run meanwhile, and signal handlers do within a moment.
/// @throws what a handler raised, KeyboardInterrupt for one; the reduction goes on
void await(const Pending& pending);

/// Throws the exception of a signal's handler, if there is one. With or without the GIL.
void see_signals();

/// Logs a warning of the logger "byzccl". From any thread, without the GIL; nothing once the
/// interpreter ends.
void log_warning(const std::string& text);

/// Faults in a rank's messages, for tests and experiments.
struct Wire {
  std::int64_t delay_ms = 0;    ///< each is held back
  std::string deceit = "none";  ///< an attack on messages
  /// Called before each leaves, with the number of those before it; may be null.
  std::function<void(std::int64_t sent)> before_message = nullptr;
};

/// `transport` with these faults. @throws InvalidArgument
std::shared_ptr<Transport> over(const Wire& wire, std::shared_ptr<Transport> transport);

void bind_wire(py::module_& m);

/// Adds Adversary, attack_table() and canonical_attack().
void bind_attack(py::module_& m);

/// The c10d backend and its options.
void bind_backend(py::module_& m);

/// Adds Node.
void bind_node(py::module_& m);

/// Adds ReducerHook. Communicator must be there.
void bind_reducer(py::module_& m);

/// Adds Membership, and the functions of reduction_sequence.hpp and drift.hpp.
void bind_replicas(py::module_& m);

/// Adds Report, Explained and explain().
void bind_report(py::module_& m);

void bind_rule(py::module_& m);

}  // namespace byzccl::torch
