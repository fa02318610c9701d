// SPDX-License-Identifier: MIT
// Python bindings for the inspections of the model.

#include <torch/csrc/utils/pybind.h>

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "csrc/health/inspections/earlier_runs.hpp"
#include "csrc/health/inspections/gradient_notices.hpp"
#include "csrc/health/inspections/lost_updates.hpp"
#include "csrc/health/inspections/stalls.hpp"
#include "csrc/health/monitor.hpp"
#include "torch_ext/csrc/bindings/health.hpp"
#include "torch_ext/csrc/replicas/finite_values.hpp"
#include "torch_ext/csrc/replicas/verifier_findings.hpp"

namespace byzccl::torch {
namespace {

using health::Damage;
using health::Finding;
using health::Json;
using health::Monitor;
using py::literals::operator""_a;

/// Converts the reports by rank. It converts an object that ranks share only once.
template <class Report>
class ConvertedReports {
 public:
  explicit ConvertedReports(const py::dict& reports) {
    for (const auto& [rank, report] : reports) {
      const auto [place, is_new] = distinct_.try_emplace(report.ptr());
      if (is_new) place->second = as<Report>(report);
      by_rank.emplace_hint(by_rank.end(), py::cast<int>(rank), &place->second);
    }
  }

  health::ByRank<Report> by_rank;

 private:
  std::unordered_map<const PyObject*, Report> distinct_;
};

/// Returns a function that borrows `callable` for one call of a binding, or null for None.
template <class Result, class... Arguments>
std::function<Result(Arguments...)> borrowed(const py::handle& callable) {
  if (callable.is_none()) return nullptr;
  return [callable](Arguments... arguments) { return py::cast<Result>(callable(arguments...)); };
}

/// Converts byzccl._monitor.sources.finite_values._Saved, with the values that can be read of each.
std::vector<replicas::SavedTensor> saved_tensors_of(const py::list& saved, const py::list& values) {
  std::vector<replicas::SavedTensor> tensors;
  std::unordered_map<std::uintptr_t, std::size_t> places;  // by id()
  for (std::size_t i = 0; i < saved.size(); ++i) {
    const py::tuple fields = saved[i];
    const py::object tensor = fields[1];
    const py::object parameter = fields[5];
    const py::object own = values[i];
    places.emplace(reinterpret_cast<std::uintptr_t>(tensor.ptr()), i);
    std::optional<std::size_t> state_of;
    if (!parameter.is_none()) state_of = places.at(parameter.cast<std::uintptr_t>());
    tensors.push_back(
        {fields[0].cast<std::string>(), tensor.cast<at::Tensor>(), fields[2].cast<bool>(),
         fields[3].cast<bool>(), state_of, fields[4].cast<std::uintptr_t>(),
         own.is_none() ? at::Tensor() : own.cast<at::Tensor>(), fields[6].cast<bool>()});
  }
  return tensors;
}

void bind_finite_values(py::module_& m) {
  using health::DamageJudge;
  using replicas::FiniteValues;
  using replicas::SavedModel;
  py::class_<Damage>(m, "Damage").def("report_last", &Damage::report_last, "monitor"_a, "step"_a);
  py::class_<SavedModel>(m, "SavedModel")
      .def(py::init([](const py::list& saved, const py::list& values, bool knows_modules,
                       bool has_unreadable, bool shards_state, const py::object& shard_of) {
             return SavedModel{saved_tensors_of(saved, values), knows_modules, has_unreadable,
                               shards_state, borrowed<SavedModel::Shard, std::size_t>(shard_of)};
           }),
           "saved"_a, "values"_a, "knows_modules"_a = true, "has_unreadable"_a = false,
           "shards_state"_a = false, "shard_of"_a = py::none(), py::keep_alive<1, 7>());
  py::class_<FiniteValues>(m, "FiniteValues")
      .def(py::init<>())
      .def(
          "report",
          [](FiniteValues& values, const Monitor& monitor, const SavedModel& model) {
            return Json(values.report(monitor, model));
          },
          "monitor"_a, "model"_a)
      .def_static(
          "merge",
          [](const py::dict& all) {
            return Json(DamageJudge::merge(ConvertedReports<FiniteValues::Report>(all).by_rank));
          },
          "reports"_a)
      .def(
          "judge",
          [](FiniteValues& values, const Monitor& monitor, std::int64_t step, const Json& merged,
             bool repairs, const py::object& knows_modules) {
            return values.judge(monitor, step, merged.get<DamageJudge::Merged>(), repairs,
                                borrowed<bool>(knows_modules));
          },
          "monitor"_a, "step"_a, "merged"_a, "repairs"_a, "knows_modules"_a)
      .def_static(
          "ruin",
          [](const Monitor& monitor, std::int64_t step, const Json& merged) {
            return DamageJudge::ruin(monitor, step, merged.get<DamageJudge::Merged>());
          },
          "monitor"_a, "step"_a, "merged"_a)
      .def("search", &FiniteValues::search, "monitor"_a, "model"_a)
      .def("read_freed", &FiniteValues::read_freed, "monitor"_a, "model"_a)
      .def("damage_of_freed", &FiniteValues::damage_of_freed)
      .def("resume", &FiniteValues::resume)
      .def("after_load", &FiniteValues::after_load);
}

void bind_lost_updates(py::module_& m) {
  using health::LostUpdates;
  py::class_<LostUpdates> lost(m, "LostUpdates");
  lost.def(py::init<>())
      .def("note_end", &LostUpdates::note_end, "next_step"_a, "was_skipped"_a)
      .def(
          "after_step",
          [](LostUpdates& self, const Monitor& monitor, std::int64_t step,
             const py::object& reports, std::int64_t own_run, bool is_non_finite,
             const py::object& reductions_per_update) {
            CoreReports core(reports);
            return self.after_step(
                monitor, {step, std::move(core.all)},
                {own_run, is_non_finite, borrowed<std::int64_t>(reductions_per_update)});
          },
          "monitor"_a, "step"_a, "reports"_a, "own_run"_a, "is_non_finite"_a,
          "reductions_per_update"_a)
      .def("was_non_finite", &LostUpdates::was_non_finite)
      .def("after_load", &LostUpdates::after_load)
      .def("report", [](const LostUpdates& self) { return Json(self.report()); })
      .def_static(
          "merge",
          [](const py::dict& all) {
            return Json(LostUpdates::merge(ConvertedReports<LostUpdates::Loss>(all).by_rank));
          },
          "reports"_a)
      .def(
          "judge",
          [](LostUpdates& self, std::int64_t step, const Json& merged) {
            return self.judge(step, merged.get<LostUpdates::Loss>());
          },
          "step"_a, "merged"_a);
  m.attr("LONG_RUN") = LostUpdates::kLongRun;
  m.attr("LONG_START") = LostUpdates::kLongStart;
  m.attr("MOST_LOST") = LostUpdates::kMostLost;
}

void bind_stalls(py::module_& m) {
  using health::Stalls;
  py::class_<Stalls> stalls(m, "Stalls");
  stalls.def(py::init<>())
      .def(
          "after_step",
          [](Stalls& self, const Monitor& monitor, std::int64_t step, const py::object& reports,
             const py::object& search, const py::object& has_non_finite,
             const py::object& check_now, const py::object& is_stalled_alone,
             const py::object& have_all_looked) {
            CoreReports core(reports);
            const Stalls::Loop loop{borrowed<std::optional<Damage>>(search),
                                    borrowed<bool>(has_non_finite), borrowed<bool>(check_now),
                                    borrowed<bool>(is_stalled_alone),
                                    borrowed<bool, const std::string&>(have_all_looked)};
            return self.after_step(monitor, {step, std::move(core.all)}, loop);
          },
          "monitor"_a, "step"_a, "reports"_a, "search"_a, "has_non_finite"_a, "check_now"_a,
          "is_stalled_alone"_a, "have_all_looked"_a)
      .def(
          "look_now",
          [](Stalls& self, const Monitor& monitor, std::int64_t step, const py::object& search,
             bool is_final) {
            return self.look_now(monitor, step, {borrowed<std::optional<Damage>>(search)},
                                 is_final);
          },
          "monitor"_a, "step"_a, "search"_a, "is_final"_a)
      .def("resume", &Stalls::resume);
  m.attr("STALL_PERIOD") = Stalls::kPeriod;
}

void bind_earlier_runs(py::module_& m) {
  using health::KnownFaults;
  using health::RepeatedFailures;
  py::class_<KnownFaults>(m, "KnownFaults")
      .def_static(
          "report", [](const Monitor& monitor) { return Json(KnownFaults::report(monitor)); },
          "monitor"_a)
      .def_static(
          "merge",
          [](const Monitor& monitor, const py::dict& reports, const py::object& machines) {
            const ConvertedReports<KnownFaults::Report> all(reports);
            return Json(KnownFaults::merge(monitor, all.by_rank, [&] {
              return as<std::vector<health::Machine>>(py::list(machines));
            }));
          },
          "monitor"_a, "reports"_a, "machines"_a)
      .def_static(
          "judge",
          [](const Monitor& monitor, std::int64_t step, const Json& merged) {
            return KnownFaults::judge(monitor, step, merged.get<KnownFaults::Merged>());
          },
          "monitor"_a, "step"_a, "merged"_a);
  py::class_<RepeatedFailures>(m, "RepeatedFailures")
      .def(py::init<>())
      .def(
          "ask",
          [](RepeatedFailures& self, const Monitor& monitor, const std::string& weights,
             const std::string& options, const py::object& start) {
            return self.ask(monitor, {weights, options, borrowed<std::string>(start)});
          },
          "monitor"_a, "weights"_a, "options"_a, "start"_a)
      .def("before_action", &RepeatedFailures::before_action, "monitor"_a)
      .def(
          "before_stop",
          [](const RepeatedFailures& self, const Monitor& monitor, std::int64_t step,
             const std::string& weights, const std::string& options, const py::object& start) {
            return self.before_stop(monitor, step,
                                    {weights, options, borrowed<std::string>(start)});
          },
          "monitor"_a, "step"_a, "weights"_a, "options"_a, "start"_a);
}

/// Converts a byzccl._monitor.verifier.shared_messages.WrongCall, or a _C.WrongCollective.
WrongCollective wrong_call_of(const py::handle& call) {
  return {.step = call.attr("step").cast<std::int64_t>(),
          .name = call.attr("name").cast<std::string>(),
          .group = call.attr("group").cast<std::string>(),
          .dtype = call.attr("dtype").cast<std::string>(),
          .elements = call.attr("elements").cast<std::int64_t>(),
          .job_ranks = call.attr("job_ranks").cast<std::vector<int>>(),
          .reason = call.attr("reason").cast<std::string>(),
          .recurs = call.attr("recurs").cast<bool>(),
          .sender = call.attr("sender").cast<std::optional<int>>()};
}

void bind_verifier_findings(py::module_& m) {
  m.attr("ROUNDED_SUMS") = replicas::kRoundedSums;
  m.def(
      "wrong_collective",
      [](const py::object& call) {
        return Finding(replicas::wrong_collective(wrong_call_of(call)));
      },
      "call"_a);
  m.def(
      "improbable_sum",
      [](std::int64_t step, const std::string& reason) {
        return Finding(replicas::improbable_sum(step, reason));
      },
      "step"_a, "reason"_a);
  m.def(
      "ended_checks",
      [](std::int64_t step, const std::string& problem) {
        return Finding(replicas::ended_checks(step, problem));
      },
      "step"_a, "problem"_a);
}

void bind_gradient_notices(py::module_& m) {
  using health::GuardNotices;
  using health::LastingNotices;
  py::class_<GuardNotices>(m, "GuardNotices")
      .def(py::init<bool>(), "enforces"_a)
      .def(
          "after_step",
          [](GuardNotices& self, const Monitor& monitor, std::int64_t step,
             const py::object& reports, std::int64_t non_finite) {
            CoreReports core(reports);
            return self.after_step(monitor, {step, std::move(core.all)}, non_finite);
          },
          "monitor"_a, "step"_a, "reports"_a, "non_finite"_a)
      .def("before_close", &GuardNotices::before_close, "monitor"_a, "non_finite"_a);
  py::class_<LastingNotices>(m, "LastingNotices")
      .def(py::init<bool>(), "enforces"_a)
      .def("note", &LastingNotices::note, "parameters"_a, "isolates"_a)
      .def(
          "after_step",
          [](LastingNotices& self, const Monitor& monitor, std::int64_t step,
             const py::object& names_of) {
            using Names = std::vector<std::string>;
            return self.after_step(monitor, step,
                                   borrowed<Names, const LastingNotices::Ids&>(names_of));
          },
          "monitor"_a, "step"_a, "names_of"_a);
}

}  // namespace

void bind_health_inspections(py::module_& m) {
  bind_finite_values(m);
  bind_lost_updates(m);
  bind_stalls(m);
  bind_earlier_runs(m);
  bind_verifier_findings(m);
  bind_gradient_notices(m);
}

}  // namespace byzccl::torch
