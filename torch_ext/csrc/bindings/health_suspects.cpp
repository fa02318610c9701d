// SPDX-License-Identifier: MIT
// Binds what a watch sets and reads of csrc/health/suspects/.

#include <pybind11/chrono.h>

#include <functional>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "csrc/health/monitor.hpp"
#include "csrc/health/suspects/log_fields.hpp"
#include "csrc/health/suspects/outliers.hpp"
#include "csrc/health/suspects/rule_traits.hpp"
#include "torch_ext/csrc/bindings/health.hpp"

namespace byzccl::torch {
namespace {

using health::Machine;
using health::Monitor;
using health::Outliers;
using health::RankRecord;
using health::Suspicion;
using health::WatchOptions;

Machine machine_of(const py::handle& machine) {
  return {machine.attr("host").cast<std::string>(), machine.attr("gpu").cast<std::string>()};
}

health::Limits limits_of(const py::handle& limits) {
  return {limits.attr("threshold").cast<double>(), limits.attr("k").cast<std::int64_t>(),
          limits.attr("m").cast<std::int64_t>()};
}

WatchOptions options_of(const py::handle& limits, const std::string& policy,
                        const std::string& on_exceed) {
  const auto [threshold, k, m] = limits_of(limits);
  return {threshold, k, m, health::parse_policy(policy), on_exceed == "raise" || policy != "warn"};
}

py::object python_record(const RankRecord& record) {
  return construct("byzccl._monitor.watch.suspicion", "RankRecord", record);
}

py::tuple python_records(const std::vector<RankRecord>& records) {
  py::list all;
  for (const RankRecord& record : records) all.append(python_record(record));
  return {all};
}

std::function<Machine(int)> machines_in(py::object machines) {
  return [all = std::move(machines)](int index) {
    return machine_of(py::object(all[py::int_(index)]));
  };
}

/// `host` is the byzccl._monitor.monitor.Host that has the voters. It is held weakly, because the
/// garbage collector would not see a cycle through C++.
std::shared_ptr<Outliers> make_outliers(const py::handle& host, const py::object& store,
                                        bool is_relative, std::chrono::milliseconds patience,
                                        const py::handle& limits, const std::string& policy,
                                        const std::string& on_exceed) {
  const py::weakref weak(host);
  const py::object voters = host.attr("voters");
  const py::object given = voters.attr("ranks")();
  const health::Ranks ranks{.job_ranks = given.attr("job_ranks").cast<std::vector<int>>(),
                            .own = given.attr("own").cast<int>(),
                            .machine = machines_in(given.attr("machines")),
                            .per_row = given.attr("per_row").cast<int>(),
                            .subgroups = given.attr("subgroups").cast<int>()};
  const auto lost = [weak, width = ranks.per_row] {
    std::set<int> rows;
    for (const py::handle rank : weak().attr("voters").attr("lost_ranks")())
      rows.insert(rank.cast<int>() / width);
    return rows;
  };
  Outliers::Job job{
      .voters = {.ranks = ranks,
                 .kind = voters.attr("kind").cast<std::string>(),
                 .machine = machines_in(voters.attr("machines")),
                 .lost = lost,
                 .may_join =
                     [weak] { return weak().attr("voters").attr("may_join")().cast<bool>(); },
                 .momentum = voters.attr("momentum").cast<double>(),
                 .lists_devices = py::len(voters.attr("devices")) > 0},
      .is_relative = is_relative,
      .store = store_of(store),
      .ignored = [weak] { return weak().attr("gradients").attr("rows").cast<std::set<int>>(); },
      .ignore =
          [weak](const std::set<int>& rows) { weak().attr("gradients").attr("ignore")(rows); },
      .patience = patience};
  return std::make_shared<Outliers>(std::move(job), options_of(limits, policy, on_exceed));
}

void translate_suspect_error(std::exception_ptr thrown) {
  try {
    std::rethrow_exception(std::move(thrown));
  } catch (const SuspectError& error) {
    const py::object type = py::module_::import("byzccl.errors").attr("SuspectError");
    py::set_error(type, type(python_of(health::Json(error.what())), error.suspects()));
  }
}

void bind_rule_traits(py::module_& m) {
  using Text = const std::string&;
  m.def(
      "tolerated", [](Text rule, int n) { return health::tolerated(Rule::parse(rule), n); },
      py::arg("rule"), py::arg("n"));
  m.def(
      "protects", [](Text rule, int n) { return health::protects(Rule::parse(rule), n); },
      py::arg("rule"), py::arg("n"));
  m.def(
      "measures_ranks",
      [](Text rule, int n) { return health::measures_ranks(Rule::parse(rule), n); },
      py::arg("rule"), py::arg("n"));
  m.def(
      "alters_only_outliers",
      [](Text rule) { return health::alters_only_outliers(Rule::parse(rule)); }, py::arg("rule"));
  m.def(
      "can_exclude",
      [](Text rule, int row, const std::set<int>& ignored, int voters, int subgroups) {
        return health::can_exclude(Rule::parse(rule), row, ignored, voters, subgroups);
      },
      py::arg("rule"), py::arg("row"), py::arg("ignored"), py::arg("voters"), py::arg("subgroups"));
  m.def(
      "may_be_scaled",
      [](const py::list& reports) { return health::may_be_scaled(CoreReports(reports).all); },
      py::arg("reports"));
  m.def(
      "check_limits", [](const py::handle& limits) { limits_of(limits).check(); },
      py::arg("limits"));
  m.def(
      "check_policy",
      [](Text policy, Text rule) {
        health::checked_options({.policy = health::parse_policy(policy)}, Rule::parse(rule));
      },
      py::arg("policy"), py::arg("rule"));
}

void bind_suspicion(py::module_& m) {
  py::class_<Suspicion>(m, "Suspicion")
      .def_property_readonly("next_step", &Suspicion::next_step)
      .def("is_blind", &Suspicion::is_blind)
      .def("is_near", &Suspicion::is_near, py::arg("rank"))
      .def(
          "record",
          [](const Suspicion& self, int rank, const py::handle& machine, bool ignored) {
            return python_record(self.record(rank, machine_of(machine), ignored));
          },
          py::arg("rank"), py::arg("machine"), py::arg("ignored"));
}

void bind_outliers(py::module_& m) {
  py::class_<Outliers, std::shared_ptr<Outliers>>(m, "Outliers")
      .def_readonly_static("PATIENCE", &Outliers::kPatience)
      .def_property_readonly_static(
          "STORE_LIMIT_MS",
          [](const py::handle&) { return health::SelfReports::kStoreLimit.count(); })
      .def(py::init(&make_outliers), py::arg("host"), py::arg("store"), py::arg("is_relative"),
           py::arg("patience"), py::arg("limits"), py::arg("policy"), py::arg("on_exceed"))
      .def(
          "set_options",
          [](Outliers& self, const py::handle& limits, const std::string& policy,
             const std::string& on_exceed) {
            self.set_options(options_of(limits, policy, on_exceed));
          },
          py::arg("limits"), py::arg("policy"), py::arg("on_exceed"))
      .def("take_over", &Outliers::take_over, py::arg("old"))
      .def("forget_steps", &Outliers::forget_steps)
      .def("count_lasting", &Outliers::count_lasting, py::arg("monitor"))
      .def("act", &Outliers::act, py::arg("monitor"))
      .def_property_readonly("suspicion", &Outliers::suspicion)
      .def_property_readonly("rule", &Outliers::rule)
      .def(
          "records",
          [](Outliers& self, const Monitor& monitor) {
            return python_records(self.records(monitor));
          },
          py::arg("monitor"))
      .def(
          "suspects",
          [](Outliers& self, const Monitor& monitor) {
            return python_records(self.suspects(monitor));
          },
          py::arg("monitor"))
      .def("take_new_suspect",
           [](Outliers& self) {
             const std::optional<RankRecord> record = self.take_new_suspect();
             return record ? python_record(*record) : py::none();
           })
      .def("unconfirmed", &Outliers::unconfirmed, py::arg("monitor"));
}

}  // namespace

void bind_health_suspects(py::module_& m) {
  py::register_local_exception_translator(&translate_suspect_error);
  bind_rule_traits(m);
  bind_suspicion(m);
  bind_outliers(m);
}

}  // namespace byzccl::torch
