// SPDX-License-Identifier: MIT
// Binds the sources that judge each reduction: csrc/health/suspects/, and the Driver.

#include <pybind11/chrono.h>

#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "csrc/health/monitor.hpp"
#include "csrc/health/suspects/log_fields.hpp"
#include "csrc/health/suspects/outliers.hpp"
#include "csrc/health/suspects/reasons.hpp"
#include "csrc/health/suspects/rule_traits.hpp"
#include "torch_ext/csrc/bindings/health.hpp"
#include "torch_ext/csrc/replicas/driver.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch {
namespace {

using health::Machine;
using health::Monitor;
using health::Outliers;
using health::RankRecord;
using health::Suspicion;
using health::WatchOptions;

std::vector<int> ascending(const std::set<int>& ranks) { return {ranks.begin(), ranks.end()}; }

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

/// Converts a byzccl._collectives.voters.Voters, except for its functions, which may refer to a
/// model.
health::Voters plain_voters(const py::handle& voters) {
  const py::object ranks = voters.attr("ranks")();
  return {.ranks = {.job_ranks = ranks.attr("job_ranks").cast<std::vector<int>>(),
                    .own = ranks.attr("own").cast<int>(),
                    .machine = machines_in(ranks.attr("machines")),
                    .per_row = ranks.attr("per_row").cast<int>(),
                    .subgroups = ranks.attr("subgroups").cast<int>()},
          .kind = voters.attr("kind").cast<std::string>(),
          .machine = machines_in(voters.attr("machines")),
          .momentum = voters.attr("momentum").cast<double>(),
          .lists_devices = py::len(voters.attr("devices")) > 0};
}

/// `source` is the byzccl._monitor.watch.outliers.Outliers that owns the result. It is held weakly,
/// because the garbage collector would not see a cycle through C++.
std::unique_ptr<Outliers> make_outliers(const py::handle& source, TimedStore& store,
                                        bool is_relative, std::chrono::milliseconds patience) {
  const py::weakref weak(source);
  Outliers::Job job{
      .voters = plain_voters(source.attr("voters")),
      .is_relative = is_relative,
      .store = std::shared_ptr<Store>(std::shared_ptr<void>(), &store),
      .ignored = [weak] { return weak().attr("exclusions").attr("rows").cast<std::set<int>>(); },
      .ignore =
          [weak](const std::set<int>& rows) { weak().attr("exclusions").attr("ignore")(rows); },
      .patience = patience};
  job.voters.lost = [weak, width = job.voters.ranks.per_row] {
    std::set<int> rows;
    for (const py::handle rank : weak().attr("voters").attr("lost_ranks")())
      rows.insert(rank.cast<int>() / width);
    return rows;
  };
  job.voters.may_join = [weak] { return weak().attr("voters").attr("may_join")().cast<bool>(); };
  const WatchOptions options =
      options_of(source.attr("limits"), source.attr("policy").cast<std::string>(),
                 source.attr("on_exceed").cast<std::string>());
  return std::make_unique<Outliers>(std::move(job), options);
}

/// `reduction` is like a StepReport.
health::ReductionDetails details_of(const py::handle& reduction) {
  health::ReductionDetails details;
  if (const py::object own = reduction.attr("own"); !own.is_none()) {
    details.not_finite = {own.attr("parameter").cast<std::string>(),
                          own.attr("bucket").cast<std::optional<int>>(),
                          own.attr("parameters").cast<int>()};
  }
  details.deviating_parameter = reduction.attr("deviating_parameter").cast<std::string>();
  details.bucket_names = reduction.attr("bucket_names").cast<std::vector<std::string>>();
  return details;
}

/// A byzccl._monitor.monitor.Step, with the reports that it points to.
struct PythonStep {
  explicit PythonStep(const py::handle& source)
      : list(source.attr("reports")),
        reports(list),
        step{source.attr("number").cast<std::int64_t>(), reports.all} {}

  py::object list;
  CoreReports reports;
  health::Step step;
};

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
  py::class_<health::RankSight>(m, "RankSight")
      .def_readonly("excluded", &health::RankSight::excluded)
      .def_readonly("ratio", &health::RankSight::ratio);

  py::class_<Suspicion>(m, "Suspicion")
      .def(py::init([](int n, const py::handle& limits, bool is_relative) {
             return Suspicion(n, limits_of(limits), "rank", is_relative);
           }),
           py::arg("n"), py::arg("limits"), py::arg("is_relative") = false)
      .def(
          "observe",
          [](Suspicion& self, std::int64_t step, const py::list& reports, std::set<int> ignored) {
            return self.observe(step, CoreReports(reports).all, {.ignored = std::move(ignored)});
          },
          py::arg("step"), py::arg("reports"), py::arg("ignored") = std::set<int>())
      .def_property_readonly("next_step", &Suspicion::next_step)
      .def("suspects", [](const Suspicion& self) { return ascending(self.suspects()); })
      .def("firm_suspects", [](const Suspicion& self) { return ascending(self.firm_suspects()); })
      .def("lasting",
           [](const Suspicion& self) {
             std::map<int, std::string> reasons;
             for (const auto& [rank, spell] : self.lasting()) reasons[rank] = reason_for(spell);
             return reasons;
           })
      .def("is_blind", &Suspicion::is_blind)
      .def("is_near", &Suspicion::is_near, py::arg("rank"))
      .def("forgive", &Suspicion::forgive, py::arg("rank"))
      .def(
          "reason",
          [](const Suspicion& self, int rank) {
            return reason_for(self.cause(rank), self.record(rank, {}, false), self.limits());
          },
          py::arg("rank"))
      .def(
          "record",
          [](const Suspicion& self, int rank, const py::handle& machine, bool ignored) {
            return python_record(self.record(rank, machine_of(machine), ignored));
          },
          py::arg("rank"), py::arg("machine"), py::arg("ignored"));

  py::class_<health::EqualGradients>(m, "EqualGradients")
      .def(py::init<std::int64_t, std::int64_t>(), py::arg("k"), py::arg("later"))
      .def(
          "observe",
          [](health::EqualGradients& self, const py::list& reports) {
            py::list groups;
            for (const std::set<int>& group : self.observe(CoreReports(reports).all))
              groups.append(py::tuple(py::cast(ascending(group))));
            return groups;
          },
          py::arg("reports"))
      .def("streak", &health::EqualGradients::streak, py::arg("group"));
}

void bind_outliers(py::module_& m) {
  m.def(
      "start_fields",
      [](const std::string& rule, bool is_enforced, const py::handle& limits,
         const py::handle& voters) {
        return start_fields(rule, is_enforced, options_of(limits, "warn", "warn"),
                            plain_voters(voters));
      },
      py::arg("rule"), py::arg("enforced"), py::arg("limits"), py::arg("voters"));
  m.def(
      "step_fields",
      [](std::int64_t step, const health::Observation& sights, const py::list& reports) {
        return step_fields(step, sights, CoreReports(reports).all);
      },
      py::arg("step"), py::arg("sights"), py::arg("reports"));

  py::class_<Outliers>(m, "Outliers")
      .def_readonly_static("PATIENCE", &Outliers::kPatience)
      .def_property_readonly_static(
          "STORE_LIMIT_MS",
          [](const py::handle&) { return health::SelfReports::kStoreLimit.count(); })
      .def(py::init(&make_outliers), py::keep_alive<1, 3>(), py::arg("source"), py::arg("store"),
           py::arg("is_relative"), py::arg("patience"))
      .def(
          "set_options",
          [](Outliers& self, const py::handle& limits, const std::string& policy,
             const std::string& on_exceed) {
            self.set_options(options_of(limits, policy, on_exceed));
          },
          py::arg("limits"), py::arg("policy"), py::arg("on_exceed"))
      .def("take_over", &Outliers::take_over, py::arg("old"))
      .def("forget_steps", &Outliers::forget_steps)
      .def("release", &Outliers::release, py::arg("row"))
      .def(
          "after_step",
          [](Outliers& self, Monitor& monitor, const py::handle& step) {
            self.after_step(monitor, PythonStep(step).step, [&](std::size_t index) {
              return details_of(py::object(step.attr("reductions")[py::int_(index)]));
            });
          },
          py::arg("monitor"), py::arg("step"))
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
      .def("unconfirmed", &Outliers::unconfirmed, py::arg("monitor"))
      .def("metrics", [](const Outliers& self) { return health::Json(self.metrics()); })
      .def("log_header", &Outliers::log_header, py::arg("rule"), py::arg("enforced"))
      .def("repeat_entries", &Outliers::repeat_entries, py::arg("since"));
}

/// `source` is the byzccl._monitor.sources.driver.Driver that owns `driver`.
void after_reduction(replicas::Driver& driver, py::handle source, py::handle monitor,
                     py::handle step, std::int64_t own_run, bool is_non_finite,
                     bool has_shown_overflow) {
  using Ids = health::LastingNotices::Ids;
  const auto passes = [=] {
    return monitor.attr("optimizers").attr("reductions_per_update")().cast<std::int64_t>();
  };
  const auto search = [=] {
    return source.attr("search")(monitor).cast<std::optional<health::Damage>>();
  };
  const replicas::Driver::Loop loop{
      .updates = {own_run, is_non_finite, passes},
      .stalls = {.search = search,
                 .has_non_finite = [=] { return is_non_finite; },
                 .check_now = [=] { return source.attr("checks_now")(monitor).cast<bool>(); }},
      .names_of =
          [=](const Ids& ids) {
            return source.attr("names_of")(monitor, ids).cast<std::vector<std::string>>();
          },
      .has_shown_overflow = has_shown_overflow,
      .note_wrong_sum =
          [](const health::WrongResult& wrong) {
            class_of("byzccl._monitor.sources.kept_sums", "tell_observers")(health::Finding(wrong));
          }};
  driver.after_reduction(monitor.attr("core").cast<Monitor&>(), PythonStep(step).step, loop);
}

void bind_driver(py::module_& m) {
  using py::literals::operator""_a;
  using replicas::Driver;
  py::class_<Driver>(m, "Driver")
      .def(py::init<bool>(), "enforces"_a)
      .def("after_reduction", &after_reduction, "source"_a, "monitor"_a, "step"_a, "own_run"_a,
           "is_non_finite"_a, "has_shown_overflow"_a)
      .def("after_update", &Driver::after_update, "next_step"_a, "was_skipped"_a)
      .def("note_lasting", &Driver::note_lasting, "parameters"_a, "isolates"_a)
      .def("was_non_finite", &Driver::was_non_finite)
      .def("inspection", &Driver::inspection)
      .def("metrics", [](const Driver& self) { return health::Json(self.metrics()); })
      .def("counters", [](const Driver& self) { return health::Json(self.counters()); })
      .def(
          "resume",
          [](Driver& self, const std::map<std::string, std::int64_t>& counters) {
            self.resume({counters.begin(), counters.end()});
          },
          "counters"_a)
      .def("after_load", &Driver::after_load);
  m.attr("LONG_RUN") = health::LostUpdates::kLongRun;
  m.attr("LONG_START") = health::LostUpdates::kLongStart;
  m.attr("MOST_LOST") = health::LostUpdates::kMostLost;
}

}  // namespace

void bind_health_suspects(py::module_& m) {
  py::register_local_exception_translator(&translate_suspect_error);
  bind_rule_traits(m);
  bind_suspicion(m);
  bind_outliers(m);
  bind_driver(m);
}

}  // namespace byzccl::torch
