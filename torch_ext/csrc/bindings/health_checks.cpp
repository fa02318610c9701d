// SPDX-License-Identifier: MIT
// Binds the order of a check. The Python objects that a call gets supply its functions, and no
// lasting object of C++ refers to them, because the garbage collector would not see that.

#include <pybind11/chrono.h>

#include <chrono>
#include <memory>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "csrc/health/inspections/confirmation.hpp"
#include "csrc/health/monitor.hpp"
#include "torch_ext/csrc/bindings/fetch.hpp"
#include "torch_ext/csrc/bindings/health.hpp"
#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/replicas/model_check.hpp"
#include "torch_ext/csrc/replicas/periodic_checks.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch {
namespace {

using health::Confirmation;
using health::Inspected;
using health::Inspections;
using health::Json;
using health::Meetings;
using py::literals::operator""_a;
using replicas::ModelCheck;
using replicas::PeriodicChecks;
using Step = std::int64_t;

health::Monitor& core_of(py::handle monitor) {
  return monitor.attr("core").cast<health::Monitor&>();
}

Inspections inspections_of(py::handle monitor) {
  return monitor.attr("together")().cast<Inspections>();
}

py::object loads(std::string_view text) { return class_of("json", "loads")(py::bytes(text)); }

health::Findings findings_in(const py::object& found) {
  return py::list(found).cast<health::Findings>();
}

/// As Inspections::explain.
std::string explain_to_python(const std::exception& error) {
  const auto* const raised = dynamic_cast<const py::error_already_set*>(&error);
  if (raised == nullptr) return message_of(error);
  if (raised->trace()) raised->value().attr("__traceback__") = raised->trace();
  if (class_of("byzccl._base.interrupts", "is_interrupt")(raised->value()).cast<bool>()) throw;
  return text_of(class_of("byzccl._base.user_input", "error_line")(raised->value()));
}

/// Converts a byzccl._monitor.monitor.Inspection.
health::Inspection inspection_of(const py::object& monitor, const py::object& each) {
  if (const py::object own = each.attr("in_core")(monitor); !own.is_none())
    return own.cast<health::Inspection>();
  health::Inspection made{each.attr("name").cast<std::string>()};
  made.report = [=](Step step) {
    auto [report, details] =
        each.attr("texts")(monitor, step).cast<std::pair<std::string, std::string>>();
    return health::Inspection::Texts{std::move(report), std::move(details)};
  };
  made.merge = [=](const health::TextsByRank& texts, const FetchDetails& fetch) {
    const auto alive = std::make_shared<FetchDetails>(fetch);
    const py::object bound = py::cast(BoundFetch{alive});
    const py::object parse = each.attr("parse");
    std::unordered_map<std::string_view, py::object> known;
    py::dict reports;
    for (const auto& [rank, text] : texts) {
      py::object& report = known[text];
      if (!report) report = parse(py::bytes(text), bound, rank);
      reports[py::int_(rank)] = report;
    }
    return class_of("json", "dumps")(each.attr("merge")(monitor, reports)).cast<std::string>();
  };
  const auto judging = [&](const char* method) {
    return [=](Step step, const std::string& merged) {
      return findings_in(each.attr(method)(monitor, step, loads(merged)));
    };
  };
  made.judge = judging("judge");
  made.is_in_model_check = each.attr("is_in_model_check").cast<bool>();
  if (made.name == health::kFiniteValues) made.ruin = judging("ruin");
  if (const py::object confirmation = each.attr("confirmation"); !confirmation.is_none()) {
    made.confirmation = confirmation.cast<Confirmation*>();
    made.confirm = [=](const std::optional<std::string>& later) {
      return findings_in(each.attr("confirm")(monitor, later ? loads(*later) : py::none()));
    };
  }
  return made;
}

/// The texts are for a caller that gathers them in its own way.
void bind_inspections(py::module_& m) {
  using Texts = std::pair<std::string, std::string>;
  const py::class_<health::Inspection> inspection(m, "Inspection");
  py::class_<Inspections>(m, "Inspections")
      .def(py::init([](const py::object& monitor, const std::vector<py::object>& inspections) {
             // The function keeps the monitor alive.
             Inspections made{core_of(monitor), {}, [monitor](const std::exception& error) {
                                return explain_to_python(error);
                              }};
             for (const py::object& each : inspections)
               made.all.push_back(inspection_of(monitor, each));
             return made;
           }),
           "monitor"_a, "inspections"_a)
      .def(
          "report",
          [](const Inspections& self, Step step) {
            const Inspections::Reports own = self.report(step);
            return Texts(health::json_text(own.reports), own.details);
          },
          "step"_a)
      .def(
          "merge",
          [](const Inspections& self, const std::map<int, Texts>& reports) {
            health::TextsByRank texts;
            for (const auto& [rank, own] : reports) texts.emplace(rank, own.first);
            const auto fetch = [&](int rank) { return std::string_view(reports.at(rank).second); };
            const health::ParsedReports<Inspected> parsed(texts);
            return health::json_text(self.merge(parsed.by_rank, fetch));
          },
          "reports"_a)
      .def(
          "judge",
          [](const Inspections& self, Step step, const std::string& merged) {
            return self.judge(step, health::from_text<Inspected>(merged), /*is_extra=*/false);
          },
          "step"_a, "merged"_a)
      .def("confirm", [](const Inspections& self) { self.confirm(); })
      .def("before_close", &Inspections::before_close);
}

/// `checks` is a byzccl._monitor.sources.checks.Checks.
PeriodicChecks::Loop loop_of(py::handle checks) {
  PeriodicChecks::Loop loop{
      .monitor = core_of(checks.attr("_monitor")),
      .verifier = checks.attr("core").cast<Verifier&>(),
      .inspections = [checks] { return inspections_of(checks.attr("_monitor")); },
      .can_exclude = [checks] { return checks.attr("_can_exclude")().cast<bool>(); },
      .remedy =
          [](const std::string& kind) {
            return text_of(class_of("byzccl._monitor.operators.unseen", "REMEDIES")[py::str(kind)]);
          },
      .summary = [checks] { return text_of(checks.attr("summary")()); },
      .why_no_step =
          [checks](Step step) {
            return checks.attr("_why_no_step")(step).cast<std::optional<std::string>>();
          },
      .unblock =
          [](const std::function<void()>& work) {
            const py::gil_scoped_acquire gil;
            work();
          }};
  if (checks.attr("messages").is_none()) return loop;
  loop.share = [checks](Step step, const std::string& records) {
    return checks.attr("messages").attr("share")(step, py::bytes(records)).cast<std::string>();
  };
  loop.add_shared = [checks](Step step, const std::string& key, const std::string& own) {
    const py::object ranks = checks.attr("_monitor").attr("ranks");
    checks.attr("messages").attr("add")(step, key, py::bytes(own), ranks);
  };
  return loop;
}

void bind_periodic_checks(py::module_& m) {
  using Unseen = std::optional<PeriodicChecks::Attachment::Unseen>;
  m.attr("UNSEEN_BACKWARD") = replicas::kUnseenBackward;
  m.attr("UNSEEN_BACKWARD_REPLAYS") = replicas::kUnseenBackwardReplays;
  m.attr("UNSEEN_BYTES") = replicas::kUnseenBytes;
  const py::class_<PeriodicChecks::Reports> reports(m, "ModelReports");
  py::class_<PeriodicChecks>(m, "PeriodicChecks")
      .def(py::init<>())
      .def(
          "inspect",
          [](PeriodicChecks& self, py::handle checks, Step step) {
            return self.inspect(loop_of(checks), step);
          },
          "checks"_a, "step"_a)
      .def_static(
          "attach",
          [](py::handle checks, const Json& moment, const Json& unseen, bool is_frozen, bool infers,
             const PeriodicChecks::Reports* own) {
            PeriodicChecks::attach(loop_of(checks), {moment.get<std::optional<health::Moment>>(),
                                                     unseen.get<Unseen>(), is_frozen, infers, own});
          },
          "checks"_a, "moment"_a = py::none(), "unseen"_a = py::none(), "is_frozen"_a = false,
          "infers"_a = false, "reports"_a = py::none())
      .def(
          "follow_suspect",
          [](PeriodicChecks& self, py::handle checks) { self.follow_suspect(loop_of(checks)); },
          "checks"_a)
      .def(
          "restart", [](PeriodicChecks& self, py::handle checks) { self.restart(loop_of(checks)); },
          "checks"_a)
      .def_static(
          "collect",
          [](py::handle checks, std::optional<Step> step, const std::vector<int>& lost) {
            return PeriodicChecks::collect(loop_of(checks), step, lost);
          },
          "checks"_a, "step"_a, "lost"_a)
      .def(
          "take",
          [](PeriodicChecks& self, py::handle checks, Step step, const VerifierResults& results) {
            self.take(loop_of(checks), step, results);
          },
          "checks"_a, "step"_a, "results"_a)
      .def_property_readonly("wrong_collectives", &PeriodicChecks::wrong_collectives);
}

/// Runs `work` inside of a context manager that only cleans up.
void within(const py::object& context, const ModelCheck::Work& work) {
  const auto leave = [&] { context.attr("__exit__")(py::none(), py::none(), py::none()); };
  context.attr("__enter__")();
  try {
    work();
  } catch (const std::exception&) {
    leave();
    throw;
  }
  leave();
}

/// `meetings` is a byzccl._monitor.sources.meetings.Meetings. Python's sleep runs signal handlers.
Meetings::Member member_of(py::handle monitor, py::handle meetings) {
  return {core_of(monitor), as<std::vector<int>>(meetings.attr("lost")()), [](Clock::duration x) {
            class_of("time", "sleep")(std::chrono::duration<double>(x).count());
          }};
}

/// `source` is a byzccl._monitor.sources.model_check.ModelCheck.
ModelCheck model_check_of(Meetings& meetings, py::handle monitor, py::handle source, Step step) {
  using Work = ModelCheck::Work;
  ModelCheck call{.monitor = core_of(monitor),
                  .meetings = meetings,
                  .member = member_of(monitor, source.attr("meetings")),
                  .step = step,
                  .occasion = "",  // The ranks need not count the same steps.
                  .results = std::nullopt,
                  .inspections = [monitor] { return inspections_of(monitor); },
                  .unverified =
                      [source](const Work& work) {
                        within(source.attr("meetings").attr("unverified")(), work);
                      },
                  .repairs = [monitor] { return monitor.attr("repairs")().cast<bool>(); },
                  .repair = [=] { monitor.attr("repair")(step, /*has_met=*/true); },
                  .out_of_turn =
                      [=](bool is_final, const Work& work) {
                        within(source.attr("out_of_turn")(monitor, is_final), work);
                      },
                  .may_meet = [=] { return source.attr("may_meet")(monitor).cast<bool>(); },
                  .has_model = [monitor] { return py::len(monitor.attr("modules")()) > 0; },
                  .search =
                      [=] {
                        const py::object found = source.attr("values").attr("last_search")(monitor);
                        return found.cast<std::optional<health::Damage>>();
                      }};
  if (const py::object checks = source.attr("checks"); !checks.is_none()) {
    call.results.emplace(ModelCheck::Results{
        .verifier = checks.attr("core").cast<Verifier&>(),
        .post = [=] { return Outstanding(checks.attr("post_before")(step).cast<int>()); },
        .outstanding = [=] { return Outstanding(checks.attr("outstanding")().cast<int>()); },
        .take_posted = [=] { checks.attr("take_posted")(step); },
        .knows_ranks = source.attr("knows_ranks")().cast<bool>()});
  }
  return call;
}

void bind_meetings(py::module_& m) {
  using Timeout = std::chrono::microseconds;
  py::class_<Meetings>(m, "Meetings")
      .def(py::init([](TimedStore* store) {
             return Meetings(store, [=](const std::string& key) { return store->increment(key); });
           }),
           "store"_a, py::keep_alive<1, 2>())
      .def(
          "confirm",
          [](Meetings& self, py::handle monitor, py::handle meetings,
             std::optional<Timeout> timeout) {
            return self.confirm(member_of(monitor, meetings), inspections_of(monitor),
                                timeout.value_or(Meetings::kConfirmationTime));
          },
          "monitor"_a, "meetings"_a, "timeout"_a)
      .def(
          "check_model",
          [](Meetings& self, py::handle monitor, py::handle source, Step step, Timeout timeout,
             bool has_steps) {
            const auto answer =
                model_check_of(self, monitor, source, step).check(timeout, has_steps);
            if (!answer.has_value()) throw replicas::failed_model_check(answer.error());
            return *answer;
          },
          "monitor"_a, "source"_a, "step"_a, "timeout"_a, "has_steps"_a)
      .def(
          "meet",
          [](Meetings& self, py::handle monitor, py::handle source, Step step,
             const std::string& text, Timeout timeout) {
            return model_check_of(self, monitor, source, step).meet(text, timeout);
          },
          "monitor"_a, "source"_a, "step"_a, "text"_a, "timeout"_a)
      .def(
          "close_model",
          [](Meetings& self, py::handle monitor, py::handle source, Step step, bool has_loaded) {
            return model_check_of(self, monitor, source, step).close(has_loaded);
          },
          "monitor"_a, "source"_a, "step"_a, "has_loaded"_a);
}

}  // namespace

void bind_health_checks(py::module_& m) {
  bind_inspections(m);
  bind_periodic_checks(m);
  bind_meetings(m);
}

}  // namespace byzccl::torch
