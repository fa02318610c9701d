// SPDX-License-Identifier: MIT
// Python bindings for ReducerHook, its step reports, and the parts that FSDP and the lab share.

#include "torch_ext/csrc/bindings/bindings.hpp"

#include <torch/csrc/Exceptions.h>

#include <algorithm>
#include <array>
#include <byzccl/aggregate.hpp>
#include <functional>
#include <memory>
#include <optional>
#include <stdexcept>
#include <string>
#include <utility>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"
#include "torch_ext/csrc/ddp/bucket_gradients.hpp"
#include "torch_ext/csrc/ddp/momentum.hpp"
#include "torch_ext/csrc/ddp/non_finite_gradients.hpp"
#include "torch_ext/csrc/ddp/step_statistics.hpp"
#include "torch_ext/csrc/ddp/watch_schedule.hpp"
#include "torch_ext/csrc/ddp/watched_step.hpp"
#include "torch_ext/csrc/tensor/guarded_updates.hpp"
#include "torch_ext/csrc/tensor/update_guard.hpp"

namespace byzccl::torch {

struct ReducerHookForTests {
  static constexpr auto kReadReportsLate = &ReducerHook::read_reports_late;
  static constexpr auto kUnread = &ReducerHook::unread;
};

namespace {

/// Wraps a Python Exception. The backward pass raises it as RuntimeError, like any failed step.
class Raised : public std::runtime_error {
 public:
  explicit Raised(const py::error_already_set& error)
      : std::runtime_error(error.what()), value(share(error.value())) {}
  std::shared_ptr<py::object> value;
};

/// Wraps a Python tamper function. KeyboardInterrupt and other exceptions that do not derive from
/// Exception propagate from the backward pass unchanged.
std::function<void(const at::Tensor&)> tamper_by(py::object function) {
  if (function.is_none()) return nullptr;
  return [shared = share(std::move(function))](const at::Tensor& buffer) {
    const py::gil_scoped_acquire gil;
    try {
      (*shared)(buffer);
    } catch (py::error_already_set& error) {
      if (error.matches(PyExc_Exception)) throw Raised(error);
      error.restore();
      python_error as_it_is;
      as_it_is.persist();
      throw as_it_is;
    }
  };
}

/// Returns the Python exception object for `error`, or None for null.
py::object object_of(const std::exception_ptr& error) {
  if (!error) return py::none();
  try {
    translate(error);
  } catch (python_error& raised) {
    raised.restore();
  } catch (const Raised& raised) {
    return *raised.value;
  } catch (const std::exception& raised) {
    py::set_error(PyExc_RuntimeError, raised.what());
  }
  return py::error_already_set().value();
}

/// Records one selection of FSDP or an adapter, which has packed a module's gradients together.
/// @param is_late  whether reading the report would wait for a device
void add_selection(StepStatistics& statistics, Pending pending, std::optional<Pending> measured,
                   const std::string& module, int voter, bool begins_step, bool is_late) {
  const auto describe = [module, voter, measured](Report report) mutable {
    StepReport record;
    record.report =
        measured ? with_distances(std::move(report), measured->report()) : std::move(report);
    record.deviating_parameter = module;
    if (!module.empty() && std::ranges::contains(record.report.broken, voter))
      record.own = {-1, module};
    if (record.report.buckets.size() <= 1) record.bucket_names = {module};
    return record;
  };
  UnreadReduction selection{std::move(pending), describe, begins_step};
  if (is_late) return statistics.add_unread(std::move(selection));
  statistics.add(selection.record_of(selection.pending.report()));
}

/// Records a step of a single voter, which reduces nothing. One number stands for its gradient.
void add_alone(StepStatistics& statistics, const Rule& rule) {
  const float one = 1;
  statistics.add(
      {.report = explain(std::array<const void*, 1>{&one}, 1, DType::kFloat32, rule), .own = {}});
}

std::shared_ptr<ReducerHook> attach_to(
    c10d::Reducer& reducer, const std::shared_ptr<Communicator>& communicator, const Rule& rule,
    NamedTensors parameters, bool buckets_may_be_skipped, py::object tamper,
    std::optional<at::ScalarType> compress, double weight_cap, double momentum, bool enforce,
    bool keeps_launch_order, bool lowers_f, bool widens, std::shared_ptr<HistoryFilter> history,
    bool checks_result, bool discards_non_finite, std::optional<double> ceiling,
    bool isolates_non_finite) {
  ReducerHookOptions options{rule,
                             weight_cap,
                             momentum,
                             std::move(parameters),
                             buckets_may_be_skipped,
                             tamper_by(std::move(tamper)),
                             compress,
                             enforce,
                             keeps_launch_order,
                             lowers_f,
                             widens,
                             std::move(history),
                             checks_result,
                             discards_non_finite,
                             ceiling,
                             isolates_non_finite};
  const py::gil_scoped_release release;
  std::shared_ptr<ReducerHook> hook(new ReducerHook(reducer, communicator, std::move(options)),
                                    WithoutGil<ReducerHook>());
  attach(hook, reducer);
  return hook;
}

void bind_update_guard(py::module_& m) {
  py::class_<GuardCounts>(m, "GuardCounts")
      .def_readonly("non_finite", &GuardCounts::non_finite)
      .def_readonly("run", &GuardCounts::run)
      .def_readonly("is_non_finite", &GuardCounts::is_non_finite)
      .def_readonly("is_zero", &GuardCounts::is_zero);
  py::class_<UpdateGuard>(m, "UpdateGuard")
      .def(py::init<>())
      .def(
          "apply",
          [](UpdateGuard& guard, const std::vector<at::Tensor>& gradients, bool enforce,
             bool begins_update, const std::optional<at::Tensor>& found_inf) {
            return guard.apply(gradients, {enforce, begins_update},
                               found_inf.value_or(at::Tensor()));
          },
          py::arg("gradients"), py::arg("enforce"), py::arg("begins_update"),
          py::arg("found_inf") = py::none(), NoGil())
      .def("counts", &UpdateGuard::counts, NoGil());
  py::class_<GuardedUpdates::Lasting>(m, "LastingParameters")
      .def(py::init<std::int64_t, std::int64_t, std::vector<at::Tensor>>(), py::arg("parameters"),
           py::arg("trained"), py::arg("others"));
  py::class_<GuardedUpdates>(m, "GuardedUpdates")
      .def(py::init<bool>(), py::arg("enforces"))
      .def(
          "apply",
          [](GuardedUpdates& self, const std::vector<at::Tensor>& gradients,
             std::uintptr_t first_parameter, bool has_new_gradients, bool is_replayed,
             const std::optional<at::Tensor>& found_inf,
             const std::optional<GuardedUpdates::Lasting>& lasting) {
            return self.apply(gradients, {first_parameter, has_new_gradients, is_replayed,
                                          found_inf.value_or(at::Tensor()), lasting});
          },
          py::arg("gradients"), py::arg("first_parameter"), py::arg("has_new_gradients"),
          py::arg("is_replayed"), py::arg("found_inf"), py::arg("lasting"), NoGil())
      .def("non_finite", &GuardedUpdates::non_finite, NoGil());
}

void bind_non_finite_gradients(py::module_& m) {
  using Self = NonFiniteGradients;
  py::class_<Self, std::shared_ptr<Self>>(m, "NonFiniteGradients")
      .def(py::init<>())
      .def(
          "begin_step",
          [](Self& self, StepStatistics& statistics, Communicator& communicator, const Rule& rule,
             const Ballot& ballot, bool may_isolate) {
            self.begin_step(statistics, communicator, rule, ballot, may_isolate);
          },
          py::arg("statistics"), py::arg("communicator"), py::arg("rule"), py::arg("ballot"),
          py::arg("may_isolate"), NoGil())
      .def_property_readonly("is_on",
                             [](const Self& self) { return self.mode() != Self::Mode::kOff; })
      .def_property_readonly("isolates",
                             [](const Self& self) { return self.mode() == Self::Mode::kIsolate; })
      .def("note_loss_scaler", &Self::note_loss_scaler)
      .def("look", &Self::look, py::arg("parameters"), py::arg("gradients"), NoGil())
      .def("set_aside", &Self::set_aside, py::arg("communicator"), py::arg("ballot"),
           py::arg("parameters"), py::arg("gradients"), NoGil())
      .def("restore", &Self::restore, py::arg("aside"), py::arg("results"), NoGil());
}

}  // namespace

void bind_reducer(py::module_& m) {
  bind_update_guard(m);
  bind_non_finite_gradients(m);
  m.def("advance_momentum", &advance_momentum, py::arg("last"), py::arg("gradient"),
        py::arg("beta"), py::arg("is_first"), NoGil());
  m.def("reduced_parameters", &reduced_parameters, py::arg("reducer"));
  m.def("with_distances", &with_distances, py::arg("report"), py::arg("measured"));

  using Each = std::vector<std::int64_t>;
  py::class_<StepCounts>(m, "StepCounts")
      .def(py::init<std::int64_t, Each, Each, Each, std::int64_t, std::int64_t>(), py::arg("steps"),
           py::arg("excluded"), py::arg("broken"), py::arg("altered"), py::arg("unguarded"),
           py::arg("passes"))
      .def_readonly("steps", &StepCounts::steps)
      .def_readonly("excluded", &StepCounts::excluded)
      .def_readonly("broken", &StepCounts::broken)
      .def_readonly("altered", &StepCounts::altered)
      .def_readonly("unguarded", &StepCounts::unguarded)
      .def_readonly("passes", &StepCounts::passes);

  py::class_<NotFinite>(m, "NotFinite")
      .def_property_readonly("bucket",
                             [](const NotFinite& found) {
                               return found.bucket < 0 ? std::nullopt : std::optional(found.bucket);
                             })
      .def_readonly("parameter", &NotFinite::parameter)
      .def_readonly("parameters", &NotFinite::parameters);

  py::class_<StepReport, std::shared_ptr<StepReport>>(m, "StepReport")
      .def_readonly("step", &StepReport::step)
      .def_readonly("report", &StepReport::report)
      .def_readonly("bucket_names", &StepReport::bucket_names)
      .def_readonly("own", &StepReport::own)
      .def_readonly("deviating_parameter", &StepReport::deviating_parameter);

  py::class_<ReducerHook, std::shared_ptr<ReducerHook>>(m, "ReducerHook")
      .def(py::init(&attach_to), py::arg("reducer"), py::arg("communicator"), py::arg("rule"),
           py::arg("parameters"), py::arg("buckets_may_be_skipped") = false,
           py::arg("tamper") = py::none(), py::arg("compress") = py::none(),
           py::arg("weight_cap") = kWeightCap, py::arg("momentum") = 0.0, py::arg("enforce") = true,
           py::arg("keeps_launch_order") = false, py::arg("lowers_f") = false,
           py::arg("widens") = false, py::arg("history") = py::none(),
           py::arg("checks_result") = false, py::arg("discards_non_finite") = false,
           py::arg("ceiling") = py::none(), py::arg("isolates_non_finite") = false)
      .def("use_rule", &ReducerHook::use_rule, py::arg("rule"))
      .def(
          "use_vote",
          [](ReducerHook& hook, bool participates, std::optional<double> weight) {
            hook.use_vote({participates, weight});
          },
          py::arg("participates"), py::arg("weight"))
      .def(
          "leave_out_once",
          [](ReducerHook& hook, bool has_joined, std::vector<int> voting, int counted_as_zeros) {
            hook.leave_out_once({has_joined, true, std::move(voting), counted_as_zeros});
          },
          py::arg("has_joined"), py::arg("voting"), py::arg("counted_as_zeros"))
      .def("ignore", &ReducerHook::ignore, py::arg("ranks"))
      .def("error", [](const ReducerHook& hook) { return object_of(hook.error()); })
      .def("report", &ReducerHook::report, NoGil())
      .def("counts", &ReducerHook::counts, NoGil())
      .def_property_readonly("budget",
                             [](const std::shared_ptr<ReducerHook>& hook) {
                               return std::shared_ptr<StepBudget>(hook, &hook->budget());
                             })
      .def_property_readonly("non_finite_gradients",
                             [](const std::shared_ptr<ReducerHook>& hook) {
                               return std::shared_ptr<NonFiniteGradients>(
                                   hook, &hook->non_finite_gradients());
                             })
      .def("watch", &ReducerHook::watch, py::arg("on"))
      .def("steps", &ReducerHook::steps, py::arg("first"), py::arg("all") = false, NoGil())
      .def("measure", &ReducerHook::measure, py::arg("every"), py::arg("rule"))
      .def("previous_outputs", &ReducerHook::previous_outputs, NoGil())
      .def("momentum", &ReducerHook::momentum, NoGil())
      .def("load", &ReducerHook::load, py::arg("counts"), py::arg("previous_outputs"),
           py::arg("momentum"), NoGil())
      .def("read_reports_late", ReducerHookForTests::kReadReportsLate, py::arg("late"))
      .def_property_readonly("begun", &ReducerHook::begun)
      .def_property_readonly("unread", ReducerHookForTests::kUnread);

  py::class_<WatchSchedule>(m, "WatchSchedule")
      .def(py::init<std::int64_t, std::int64_t>(), py::arg("every") = 0, py::arg("first") = 0)
      .def("measures", &WatchSchedule::measures, py::arg("step"));

  py::class_<StepStatistics, Holder<StepStatistics>>(m, "StepStatistics")
      .def(py::init([](int ranks) {
             return Holder<StepStatistics>(
                 new StepStatistics(ranks, StepStatistics::Selections::kSeveralPerStep));
           }),
           py::arg("ranks"))
      .def("add", &add_selection, py::arg("pending"), py::arg("measured"), py::arg("module"),
           py::arg("voter"), py::arg("begins_step"), py::arg("is_late"), NoGil())
      .def("add_alone", &add_alone, py::arg("rule"), NoGil())
      .def("follow_replays", &StepStatistics::follow_replays, py::arg("communicator"), NoGil())
      .def("late_error",
           [](const StepStatistics& statistics) { return object_of(statistics.late_error()); })
      .def("watch", &StepStatistics::watch, py::arg("on"))
      .def("steps", &StepStatistics::steps, py::arg("first"), py::arg("all"), NoGil())
      .def(
          "last",
          [](StepStatistics& statistics) {
            const StepStatistics::Step last = statistics.last();
            return last ? std::optional(last->report) : std::nullopt;
          },
          NoGil())
      .def("counts", &StepStatistics::counts, NoGil())
      .def("load", &StepStatistics::load, py::arg("counts"), NoGil());
}

}  // namespace byzccl::torch
