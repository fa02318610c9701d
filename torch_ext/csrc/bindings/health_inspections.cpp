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

/// Converts a byzccl._monitor.operators.shared_messages.WrongCall, or a _C.WrongCollective.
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

}  // namespace

void bind_health_inspections(py::module_& m) {
  bind_finite_values(m);
  bind_verifier_findings(m);
}

}  // namespace byzccl::torch
