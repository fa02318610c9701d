// SPDX-License-Identifier: MIT
// Declarations shared by the files of the Python module byzccl._C. Each bind_ function adds one
// area of the module.

#pragma once

#include <unistd.h>

#include <torch/csrc/utils/pybind.h>
#include <algorithm>
#include <byzccl/attack_transport.hpp>
#include <byzccl/transport.hpp>
#include <chrono>
#include <cstdint>
#include <exception>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <tuple>
#include <utility>
#include <vector>

#include "torch_ext/csrc/byzccl_drift.hpp"
#include "torch_ext/csrc/byzccl_torch.hpp"

namespace byzccl::torch {

/// A deleter that releases the GIL, because a destructor may join a thread or shut down a backend.
/// In a forked child it leaks the object: the thread does not exist there, and a join would hang.
template <class T>
struct WithoutGil {
  pid_t maker = getpid();

  void operator()(T* object) const {
    if (getpid() != maker) return;
    std::optional<py::gil_scoped_release> release;
    if (PyGILState_Check() != 0) release.emplace();  // torch may drop its reference without the GIL
    delete object;
  }
};
template <class T>
using Holder = std::unique_ptr<T, WithoutGil<T>>;

using NoGil = py::call_guard<py::gil_scoped_release>;

/// Wraps a Python object so that threads without the GIL can hold and release it.
inline std::shared_ptr<py::object> share(py::object object) {
  return {new py::object(std::move(object)), [](py::object* shared) {
            const py::gil_scoped_acquire gil;
            delete shared;
          }};
}

/// A MeetingResult (rendezvous/meeting.hpp) as Python passes it around: the backend, the rank that
/// hosts the store or -1, a description of each rank's machine, and the ranks per voter.
using MeetingTuple =
    std::tuple<c10::intrusive_ptr<c10d::Backend>, int, std::vector<std::string>, int>;

/// Decodes UTF-8 leniently, because a message may quote system text in any encoding.
py::str decoded(std::string_view text);

/// Sets Python's error indicator from an exception of the library. Rethrows any other exception.
void translate(std::exception_ptr error);

/// Converts to a list of byzccl.Drift.
py::list to_python(const std::vector<Drift>& drifts);

/// The interval between two checks for signals.
inline constexpr std::chrono::milliseconds kSlice{50};

/// Calls wait(end of a slice) until it returns true or `deadline` has passed. The caller must hold
/// the GIL. Other threads run meanwhile, and signal handlers run within kSlice.
/// @throws what a handler raised, such as KeyboardInterrupt
template <class Wait>
void wait_in_slices(Deadline deadline, const Wait& wait) {
  while (true) {
    {
      const py::gil_scoped_release release;
      if (wait(std::min(deadline, Clock::now() + kSlice))) return;
    }
    if (PyErr_CheckSignals() != 0) throw py::error_already_set();
    if (Clock::now() >= deadline) return;
  }
}

/// Runs pending signal handlers and throws what they raise. The GIL may or may not be held.
void see_signals();

/// Logs a warning to the logger "byzccl". Any thread may call it without holding the GIL. It does
/// nothing once the interpreter has shut down.
void log_warning(const Warning& warning);

/// Faults in a rank's messages, for tests and experiments.
struct Wire {
  std::int64_t delay_ms = 0;    ///< the delay of each message
  std::string deceit = "none";  ///< an attack on messages
  /// Called before each send with the number of messages sent so far; may be null.
  std::function<void(std::int64_t sent)> before_message = nullptr;
  std::function<bool()> deceit_if = nullptr;        ///< whether `deceit` applies now; null: always
  std::optional<LinkDefect> defect = std::nullopt;  ///< the only fault that a device supports
};

/// Wraps `transport` so that it has the faults in `wire`.
/// @throws InvalidArgument
std::shared_ptr<Transport> over(const Wire& wire, std::shared_ptr<Transport> transport);

void bind_wire(py::module_& m);

/// Adds Adversary, attack_table() and canonical_attack().
void bind_attack(py::module_& m);

/// Adds the c10d backend and its options.
void bind_backend(py::module_& m);

void bind_connections(py::module_& m);

/// Adds the implementation of byzccl.all_reduce, and makes the operators use its communicators.
void bind_direct_call(py::module_& m);

/// These add the classes of csrc/health/, and those of the extension that use them.
void bind_health_functions(py::module_& m);
void bind_health_monitor(py::module_& m);
void bind_health_suspects(py::module_& m);
void bind_health_inspections(py::module_& m);
void bind_health_replicas(py::module_& m);
void bind_health_checks(py::module_& m);
void bind_health_loop(py::module_& m);
void bind_health_driver(py::module_& m);
void bind_health_views(py::module_& m);

/// Adds Node.
void bind_node(py::module_& m);

/// Adds ReducerHook, WatchSchedule, StepStatistics and tensor/update_guard.hpp. Communicator must
/// already be bound.
void bind_reducer(py::module_& m);

/// Adds Membership, Newcomers, and the functions of elastic/reduction_sequence.hpp,
/// elastic/drift.hpp and replicas/measurements.hpp.
void bind_replicas(py::module_& m);

/// Adds Report, Explained and explain().
void bind_report(py::module_& m);

void bind_rule(py::module_& m);

/// Adds aggregate_serialized().
void bind_serialized(py::module_& m);

/// Adds TimedStore and StoreGather.
void bind_store(py::module_& m);

void bind_verifier(py::module_& m);

}  // namespace byzccl::torch
