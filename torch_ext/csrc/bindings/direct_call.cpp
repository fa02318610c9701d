// SPDX-License-Identifier: MIT
// Makes direct calls use the communicators of byzccl._collectives.all_reduce, Python's signals and
// its errors.

#include "torch_ext/csrc/backend/direct_call.hpp"

#include <atomic>
#include <tuple>

#include "torch_ext/csrc/bindings/bindings.hpp"

namespace byzccl::torch {
namespace {

/// A byzccl.Communicator. It is not owned, so that forget() and the end of its group close it.
class PythonCommunicator final : public KeptCommunicator {
 public:
  explicit PythonCommunicator(const py::object& owner) : owner_(share(py::weakref(owner))) {}

  /// It needs the GIL, and returns None if the object no longer exists.
  py::object owner() const { return (*owner_)(); }

  std::shared_ptr<Communicator> open() override {
    const py::gil_scoped_acquire gil;
    const py::object kept = owner();
    const py::object state = kept.is_none() ? kept : kept.attr("_before_direct_call")();
    if (state.is_none()) return nullptr;
    auto [core, owes_copies] = state.cast<std::pair<std::shared_ptr<Communicator>, bool>>();
    owes_copies_ = owes_copies;
    return std::move(core);
  }

  /// Python takes over only if the wait is long, or if earlier calls still need its work.
  void wait(Pending& pending) override {
    if (owes_copies_ || !pending.wait_for(kSlice)) {
      const py::gil_scoped_acquire gil;
      if (const py::object kept = owner(); !kept.is_none()) return hand_over(kept, pending);
    }
    pending.wait();
  }

  void note_failure(const TransportError& error) override {
    const py::gil_scoped_acquire gil;
    translate(std::make_exception_ptr(error));
    const py::error_already_set translated;
    if (const py::object kept = owner(); !kept.is_none()) kept.attr("_fail")(translated.value());
  }

 private:
  /// A signal that is already pending would raise before Python has learned of the call.
  static void hand_over(const py::object& kept, const Pending& pending) {
    try {
      see_signals();
    } catch (const py::error_already_set&) {
      kept.attr("_abandon")(pending);
      throw;
    }
    kept.attr("_wait")(pending);
  }

  const std::shared_ptr<py::object> owner_;
  std::atomic<bool> owes_copies_ = false;
};

class PythonHost final : public DirectHost {
 public:
  std::shared_ptr<KeptCommunicator> connect(const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                            CommunicatorOptions options, at::Device device,
                                            bool survives) const override {
    const py::gil_scoped_acquire gil;
    py::dict given;
    given["algorithm"] = to_text(options.algorithm);
    given["timeout"] = py::module_::import("datetime")
                           .attr("timedelta")(py::arg("milliseconds") = options.timeout.count());
    const bool is_checked = options.integrity != Integrity::kNone;
    if (is_checked || !options.tests_results) given["integrity"] = to_text(options.integrity);
    if (options.integrity == Integrity::kAudited) given["audit_rate"] = options.audit_rate;
    given["sketch_seed"] = options.sketch_seed;
    given["ranks_per_voter"] = options.ranks_per_voter;
    if (options.ranks_per_voter == kRanksOfNode) given["ranks_per_voter"] = "node";
    given["fused"] = to_text(options.fused);
    if (!options.prefers_plans) given["planned"] = options.planned;
    const py::object made = py::module_::import("byzccl._collectives.all_reduce")
                                .attr("_connect")(group, device, given, survives);
    return made.is_none() ? nullptr : std::make_shared<PythonCommunicator>(made);
  }

  [[noreturn]] void rethrow() const override {
    const py::gil_scoped_acquire gil;
    try {
      throw;
    } catch (const Error&) {
      translate(std::current_exception());
    }
    throw py::error_already_set();
  }
};

DirectKeywords direct_keywords_of(const py::kwargs& given) {
  DirectKeywords keywords;
  const auto read = [&]<class T>(const char* name, std::optional<T>& value) {
    if (given.contains(name)) value = given[name].cast<std::optional<T>>();
  };
  read("timeout", keywords.timeout);
  read("against", keywords.against);
  read("algorithm", keywords.algorithm);
  read("integrity", keywords.integrity);
  read("audit_rate", keywords.audit_rate);
  read("sketch_seed", keywords.sketch_seed);
  read("ranks_per_voter", keywords.ranks_per_voter);
  read("survive", keywords.survive);
  read("planned", keywords.planned);
  read("weights", keywords.weights);
  read("participating", keywords.participating);
  read("weight_cap", keywords.weight_cap);
  read("enforce", keywords.enforce);
  return keywords;
}

using Group = c10::intrusive_ptr<c10d::ProcessGroup>;
using RuleText = std::optional<std::string>;

void all_reduce_in_place(const at::Tensor& tensor, const RuleText& rule, const Group& group,
                         const DirectKeywords& keywords) {
  const DirectCall call(group, keywords, tensor.device());
  if (!call.is_connected()) return static_cast<void>(call.rule(rule));
  Pending pending = call.all_reduce(tensor, rule, std::nullopt);
  wait_for(*call.kept(), pending);
}

/// Returns the byzccl.Communicator, or None in a fake group, and the call's rule and ballot.
py::tuple resolve_direct_call(const RuleText& rule, const Group& group,
                              const DirectKeywords& keywords, const at::Device& device) {
  const auto [kept, text, ballot] = [&] {
    const py::gil_scoped_release release;
    const DirectCall call(group, keywords, device);
    return std::tuple(call.kept(), to_text(call.rule(rule)), call.ballot_for(rule));
  }();
  const auto* const in_python = dynamic_cast<const PythonCommunicator*>(kept.get());
  return py::make_tuple(in_python != nullptr ? in_python->owner() : py::none(), text, ballot);
}

void refuse_direct_call(const std::string& mistake, const Group& group,
                        const DirectKeywords& keywords, const at::Device& device) {
  const DirectCall call(group, keywords, device);
  if (call.is_connected()) call.communicator().refuse(mistake);
}

}  // namespace

void bind_direct_call(py::module_& m) {
  static const auto& host = *new PythonHost;  // Threads may use it at exit.
  DirectHost::use(host);
  py::class_<DirectKeywords>(m, "DirectKeywords").def(py::init(&direct_keywords_of));
  m.def("all_reduce_in_place", &all_reduce_in_place, py::arg("tensor"), py::arg("rule"),
        py::arg("group"), py::arg("keywords"), NoGil());
  m.def("resolve_direct_call", &resolve_direct_call, py::arg("rule"), py::arg("group"),
        py::arg("keywords"), py::arg("device"));
  m.def("refuse_direct_call", &refuse_direct_call, py::arg("mistake"), py::arg("group"),
        py::arg("keywords"), py::arg("device"), NoGil());
}

}  // namespace byzccl::torch
