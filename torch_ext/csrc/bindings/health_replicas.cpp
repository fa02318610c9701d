// SPDX-License-Identifier: MIT
// Binds the comparison of replicas, and their repair.

#include <pybind11/functional.h>

#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "csrc/health/monitor.hpp"
#include "torch_ext/csrc/bindings/bindings.hpp"
#include "torch_ext/csrc/bindings/health.hpp"
#include "torch_ext/csrc/replicas/replica_inspection.hpp"

namespace byzccl::torch {
namespace {

using health::Confirmation;
using health::Json;
using health::Monitor;
using py::literals::operator""_a;
using replicas::RepairPlan;
using replicas::ReplicaInspection;
using Merged = ReplicaInspection::Merged;
using Step = std::int64_t;

at::Tensor tensor_if_any(py::handle value) {
  return value.is_none() ? at::Tensor() : value.cast<at::Tensor>();
}

/// Converts what ReplicaComparison._described() returns.
replicas::HeldParameters parameters_of(const py::iterable& described) {
  replicas::HeldParameters parameters;
  for (const py::handle each : described) {
    const auto [key, held, local, gradient] =
        each.cast<std::tuple<std::string, py::object, py::object, py::object>>();
    parameters.push_back({.name = held.attr("name").cast<std::string>(),
                          .parameter = held.attr("parameter").cast<at::Tensor>(),
                          .label = local.is_none() ? "" : held.attr("label").cast<std::string>(),
                          .is_trained = held.attr("is_trained").cast<bool>(),
                          .state = held.attr("state").cast<std::map<std::string, at::Tensor>>(),
                          .is_master = held.attr("is_master").cast<bool>(),
                          .key = key,
                          .local = tensor_if_any(local),
                          .gradient = tensor_if_any(gradient),
                          .is_learnt = held.attr("is_learnt").cast<bool>()});
  }
  return parameters;
}

std::pair<Json, std::string> report(ReplicaInspection& self, const Monitor& monitor, Step step,
                                    const py::iterable& parameters, NamedTensors buffers,
                                    bool has_others, bool has_masters, bool is_in_pass,
                                    std::int64_t position, std::optional<std::int64_t> agreements) {
  const ReplicaInspection::Model model{parameters_of(parameters),
                                       std::move(buffers),
                                       has_others,
                                       has_masters,
                                       is_in_pass,
                                       position,
                                       agreements};
  const py::gil_scoped_release released;
  std::string details;
  Json own = self.report(monitor, step, model, details);
  return {std::move(own), std::move(details)};
}

Json merge(const ReplicaInspection& self, const Monitor& monitor, const py::dict& reports,
           const py::function& details_of) {
  std::deque<std::optional<std::string>> fetched;
  const auto fetch = [&](int rank) -> std::optional<std::string_view> {
    return fetched.emplace_back(details_of(rank).cast<std::optional<std::string>>());
  };
  return self.merge(monitor, ConvertedReports<ReplicaInspection::Report>(reports).by_rank, fetch);
}

void bind_inspection(py::module_& m) {
  py::class_<Confirmation>(m, "Confirmation")
      .def_property_readonly("is_waiting", &Confirmation::is_waiting)
      .def_property_readonly("step", &Confirmation::step)
      .def("is_overdue", &Confirmation::is_overdue, "step"_a)
      .def("wait_from", &Confirmation::wait_from, "step"_a);
  py::class_<ReplicaInspection>(m, "ReplicaInspection")
      .def(py::init([](const NamedTensors& parameters, bool keys_vary) {
             replicas::HeldParameters held;
             for (const auto& [name, tensor] : parameters) held.push_back({name, tensor});
             return ReplicaInspection(held, {.sees_loads = true, .keys_vary = keys_vary});
           }),
           "parameters"_a, "keys_vary"_a)
      .def("report", &report, "monitor"_a, "step"_a, "parameters"_a, "buffers"_a, "has_others"_a,
           "has_masters"_a, "is_in_pass"_a, "position"_a, "agreements"_a)
      .def("merge", &merge, "monitor"_a, "reports"_a, "details_of"_a)
      .def(
          "judge",
          [](ReplicaInspection& self, const Monitor& monitor, Step step, const Json& merged,
             bool can_repair) {
            return self.judge(monitor, step, merged.get<Merged>(), true, can_repair);
          },
          "monitor"_a, "step"_a, "merged"_a, "can_repair"_a)
      .def(
          "confirm",
          [](ReplicaInspection& self, const Monitor& monitor, const Json& later, bool can_repair) {
            std::optional<Merged> merged;
            if (!later.is_null()) merged.emplace(later.get<Merged>());
            return self.confirm(monitor, merged, can_repair);
          },
          "monitor"_a, "later"_a, "can_repair"_a)
      .def(
          "note_origins",
          [](ReplicaInspection& self, const py::dict& values) {
            NamedTensors named;
            for (const auto& [key, each] : values)
              named.emplace_back(key.cast<std::string>(), tensor_if_any(each));
            const py::gil_scoped_release released;
            self.note_origins(named);
          },
          "values"_a)
      .def("begin_out_of_turn", &ReplicaInspection::begin_out_of_turn, "is_final"_a)
      .def("end_out_of_turn", &ReplicaInspection::end_out_of_turn)
      .def("forget_origins", &ReplicaInspection::forget_origins)
      .def("note_loaded_state", &ReplicaInspection::note_loaded_state, "mark"_a)
      .def("after_load", &ReplicaInspection::after_load)
      .def("drop_learnt", &ReplicaInspection::drop_learnt, "step"_a, "names"_a)
      .def("take_repairs", &ReplicaInspection::take_repairs)
      .def_property_readonly("confirmation", &ReplicaInspection::confirmation)
      .def_property_readonly("last", [](const ReplicaInspection& x) { return Json(x.last()); })
      .def_property_readonly("compared", &ReplicaInspection::compared)
      .def_property_readonly("damaged_replicas", &ReplicaInspection::damaged_replicas);
}

void bind_repair(py::module_& m) {
  py::class_<RepairPlan>(m, "RepairPlan")
      .def_readwrite("donors", &RepairPlan::donors)
      .def_readwrite("wanted", &RepairPlan::wanted)
      .def_property_readonly("key", &RepairPlan::key);
  m.def(
      "repair",
      [](const Communicator& job, const c10::intrusive_ptr<c10d::Store>& store,
         const RepairPlan& plan, const ReplicaInspection& inspection, const py::object& parameters,
         const NamedTensors& buffers, const decltype(replicas::RepairHost::connect)& connect) {
        std::optional<replicas::RepairedTensors> own;
        if (!parameters.is_none()) own = inspection.repairable(parameters_of(parameters));
        const py::gil_scoped_release released;
        replicas::repair_or_throw(job, store, plan, own ? &*own : nullptr, buffers,
                                  inspection.scales(), {connect, see_signals});
      },
      "job"_a, "store"_a, "plan"_a, "inspection"_a, "parameters"_a, "buffers"_a, "connect"_a);
}

}  // namespace

void bind_health_replicas(py::module_& m) {
  bind_inspection(m);
  bind_repair(m);
}

}  // namespace byzccl::torch
