// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/bindings/register_rule.hpp"

#include <ATen/ops/empty.h>
#include <c10/core/InferenceMode.h>
#include <c10/core/impl/LocalDispatchKeySet.h>

#include <algorithm>
#include <atomic>
#include <byzccl/error.hpp>
#include <byzccl/pause.hpp>
#include <byzccl/register_rule.hpp>
#include <chrono>
#include <string>
#include <vector>

namespace byzccl::torch {
namespace {

/// Marks a call of a rule's function. Python kills a thread that asks for the GIL during its
/// shutdown, so the exit refuses new calls and waits for the running ones.
class RunningRule {
 public:
  RunningRule() {
    ++running_;
    if (!is_exiting_) return;
    --running_;
    throw Error("an error, because Python is exiting");
  }
  ~RunningRule() { --running_; }
  RunningRule(const RunningRule&) = delete;
  RunningRule& operator=(const RunningRule&) = delete;

  /// The wait is limited, because a forked child inherits the count but not the threads.
  static void end_all() {
    is_exiting_ = true;
    const Deadline deadline = Clock::now() + std::chrono::seconds(10);
    while (running_ > 0 && Clock::now() < deadline) pause_for(std::chrono::milliseconds(1));
  }

 private:
  static inline std::atomic<int> running_ = 0;
  static inline std::atomic<bool> is_exiting_ = false;
};

std::vector<double> call_rule(py::handle function, const DistanceMatrix& distances, int f) {
  const RunningRule running;
  const py::gil_scoped_acquire gil;
  // The function gets the state of a new thread, also within an operator, which excludes autograd.
  const c10::InferenceMode inference(false);
  const c10::impl::ForceDispatchKeyGuard keys(c10::default_included_set, c10::default_excluded_set);
  try {
    const at::Tensor tensor = at::empty({distances.n, distances.n}, at::kDouble);
    std::ranges::copy(distances.values, tensor.mutable_data_ptr<double>());
    return function(tensor, f).cast<std::vector<double>>();
  } catch (const py::error_already_set& error) {  // Only its text may outlive the GIL.
    const std::string text = py::str(error.value());
    if (error.matches(PyExc_KeyboardInterrupt)) PyErr_SetInterrupt();  // Ctrl-C must not be lost.
    throw Error(text.empty() ? Py_TYPE(error.value().ptr())->tp_name : text);
  }
}

}  // namespace

void bind_register_rule(py::module_& m) {
  m.def(
      "register_rule",
      [](const std::string& name, const py::function& function) {
        const py::handle kept = function;
        register_rule(name, [kept](const DistanceMatrix& distances, int f) {
          return call_rule(kept, distances, f);
        });
        kept.inc_ref();  // It is never released, because a thread may still be about to call it.
      },
      py::arg("name"), py::arg("function"));
  // This precedes the package's other exit handlers, so it runs after they have closed their
  // communicators.
  py::module_::import("atexit").attr("register")(py::cpp_function(&RunningRule::end_all, NoGil()));
}

}  // namespace byzccl::torch
