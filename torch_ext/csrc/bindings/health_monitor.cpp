// SPDX-License-Identifier: MIT
// Binds the monitor and its parts, for the sources that Python adds to those of the Driver.

#include <pybind11/stl/filesystem.h>

#include <memory>
#include <string>
#include <utility>

#include "csrc/health/monitor.hpp"
#include "csrc/health/new_checkpoint.hpp"
#include "torch_ext/csrc/bindings/health.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch {
namespace {

using namespace health;  // NOLINT(google-build-using-namespace)
using health::Verdict;
using Step = std::int64_t;
using Path = std::filesystem::path;
using ReleasingGil = py::call_guard<py::gil_scoped_release>;

Evidence evidence_in(const Finding& finding) {
  if (const auto* const passed = std::get_if<Passed>(&finding)) return *passed;
  if (const auto* const failed = std::get_if<Failed>(&finding)) return *failed;
  return std::get<NotCovered>(finding);
}

py::object python_moment(const std::optional<Moment>& moment) {
  if (!moment) return py::none();
  return class_of("byzccl._monitor.advice", "Moment")(*python_of(Json(*moment)));
}

py::list python_verdicts(const std::vector<Verdict>& verdicts) {
  py::list all;
  for (const Verdict& each : verdicts) all.append(python_verdict(each));
  return all;
}

py::object python_standing(const Standing& each) {
  return class_of("byzccl._base.verdict", "Standing")(python_verdict(each.verdict), each.code,
                                                      Json(each.said), each.stops, each.is_damage);
}

template <class Key>
// NOLINTNEXTLINE(performance-unnecessary-value-param): Python may change the original.
py::dict python_standings(InOrder<Key, Standing> standings) {
  py::dict all;
  for (const auto& [key, each] : standings) all[py::cast(key)] = python_standing(each);
  return all;
}

/// Converts a byzccl._base.settings.Settings.
Settings settings_of(py::handle settings) {
  return {on_fault_of(settings.attr("on_fault")),
          settings.attr("enforces").cast<bool>(),
          settings.attr("verify_every").cast<std::int64_t>(),
          settings.attr("exclude_file").cast<std::optional<Path>>(),
          settings.attr("verifies_by_default").cast<bool>(),
          settings.attr("trusts_ranks").cast<bool>()};
}

/// Keeps an object alive for threads that may lack the GIL.
std::shared_ptr<py::object> kept_alive(py::object object) {
  return {new py::object(std::move(object)), [](py::object* kept) {
            const py::gil_scoped_acquire gil;
            delete kept;
          }};
}

void translate_health_error(std::exception_ptr thrown) {
  try {
    std::rethrow_exception(std::move(thrown));
  } catch (const std::filesystem::filesystem_error& error) {
    const py::object raised = py::handle(PyExc_OSError)(
        error.code().value(), error.code().message(), py::str(py::cast(error.path1())));
    py::set_error(py::type::of(raised), raised);
  } catch (const Json::exception& error) {  // A value of a log or a state has another type.
    py::set_error(PyExc_TypeError, error.what());
  }
}

void bind_log(py::module_& m) {
  py::class_<RunLog, std::shared_ptr<RunLog>>(m, "RunLog")
      .def_property_readonly("is_open", &RunLog::is_open)
      .def_property_readonly("has_ended", &RunLog::has_ended)
      .def_property_readonly("path", &RunLog::path)
      .def("deliver_mail", &RunLog::deliver_mail, ReleasingGil())
      .def(
          "amend",
          [](RunLog& log, const py::object& warning, int job_rank) {
            const Json entry = warning_fields(warning_of(warning), job_rank, 1);
            {
              const py::gil_scoped_release release;
              log.amend("warning", entry);
            }
            for (const Warning& error : log.take_errors()) announce(error);
          },
          py::arg("warning"), py::arg("job_rank"));
}

void bind_record(py::module_& m) {
  py::class_<Record>(m, "Record")
      .def_property_readonly("standing",
                             [](const Record& x) { return python_standings(x.standing()); })
      .def_property_readonly("damage", [](const Record& x) { return python_standings(x.damage()); })
      .def_property_readonly("wrong_since", &Record::wrong_since)
      .def_property_readonly("resumptions", &Record::resumptions)
      .def_property_readonly(
          "releases",
          [](const Record& x) { return class_of("collections", "Counter")(x.releases()); })
      .def_property_readonly("own_clean",
                             [](const Record& x) { return python_moment(x.own_clean()); })
      .def_property_readonly("clean", [](const Record& x) { return python_moment(x.clean()); })
      .def(
          "not_covered",
          [](const Record& x, const std::string& without) {
            return python_with(x.not_covered(without), /*has_tuples=*/true);
          },
          py::arg("without") = "")
      .def(
          "last_evidence",
          [](const Record& x, const std::string& source) {
            const std::optional<Evidence> last = x.last_evidence(source);
            return last ? python_of(as_finding(*last)) : py::none();
          },
          py::arg("source"))
      .def("failing", &Record::failing, py::arg("only_with_proof") = false)
      .def(
          "stops",
          [](const Record& x, const py::object& on_fault) {
            return !x.causes(on_fault_of(on_fault)).empty();
          },
          py::arg("on_fault"))
      .def(
          "rare_fault",
          [](const Record& x, std::int64_t every) { return Json(x.rare_fault(every)); },
          py::arg("every"))
      .def("verdicts", [](const Record& x) { return py::tuple(python_verdicts(x.verdicts())); });
}

void bind_reporter(py::module_& m) {
  py::class_<Reporter>(m, "Reporter")
      .def_property_readonly("log", &Reporter::shared_log)
      .def_property(
          "heartbeat", [](const Reporter& x) { return x.heartbeat.count(); },
          [](Reporter& x, double seconds) { x.heartbeat = std::chrono::duration<double>(seconds); })
      .def_property_readonly("checks", [](const Reporter& x) { return x.counts.checks; })
      .def(
          "connect",
          [](Reporter& x, const py::object& store, const py::object& mail, bool reads) {
            x.connect(store_of(store), store_of(mail), reads);
          },
          py::arg("store"), py::arg("mail"), py::arg("reads"))
      .def("start_log", &Reporter::start_log)
      .def("end_findings", &Reporter::end_findings, py::arg("step"))
      .def(
          "tell", [](Reporter& x, const py::object& notice) { return x.tell(notice_of(notice)); },
          py::arg("notice"))
      .def(
          "record_warning",
          [](Reporter& x, const py::object& logged) {
            const Warning warning = warning_of(logged);
            warning.code == "step-failed" ? x.record_failure(warning) : x.record_warning(warning);
          },
          py::arg("warning"))
      .def(
          "write",
          [](Reporter& x, const std::string& event, const py::kwargs& given) {
            x.write(event, json_of(given));
          },
          py::arg("event"))
      .def("metrics", [](const Reporter& x) {
        py::dict all;
        for (const auto& [name, value] : x.metrics()) all[py::str(name)] = value;
        return all;
      });
}

void bind_verdicts(py::module_& m) {
  py::class_<Verdicts>(m, "Verdicts")
      .def_property_readonly("last_attempt",
                             [](const Verdicts& x) { return joined({}, x.last_attempt()); })
      .def("recall_faults", &Verdicts::recall_faults, py::arg("log"))
      .def("note_shards", &Verdicts::note_shards)
      .def(
          "verdict",
          [](const Verdicts& x, int rank) {
            const std::optional<Verdict> verdict = x.verdict(rank);
            return verdict ? python_verdict(*verdict) : py::none();
          },
          py::arg("rank"))
      .def("is_faulty", &Verdicts::is_faulty, py::arg("rank"))
      .def(
          "verdict_of",
          [](const Verdicts& x, Step step, int rank, const Json& diagnosis,
             const py::object& among) {
            return python_verdict(
                x.verdict_of(step, rank, diagnosis.get<Diagnosis>(), ranks_of(among)));
          },
          py::arg("step"), py::arg("rank"), py::arg("diagnosis"), py::arg("among"))
      .def(
          "publish",
          [](Verdicts& x, Step step, const py::object& diagnoses, const py::object& subjects,
             const py::object& among) {
            return python_verdicts(x.publish(step, diagnoses_of(diagnoses),
                                             as<std::vector<int>>(subjects),
                                             among.is_none() ? x.ranks() : ranks_of(among)));
          },
          py::arg("step"), py::arg("diagnoses"), py::arg("subjects") = py::tuple(),
          py::arg("among") = py::none())
      .def(
          "list_hosts",
          [](Verdicts& x, const Json& verdicts, const std::optional<Path>& path) {
            x.list_hosts(verdicts.get<std::vector<Verdict>>(), path);
          },
          py::arg("verdicts"), py::arg("path"))
      .def("known_faults", [](const Verdicts& x) {
        return python_with(Json::array({x.known_faults(), x.listed_hosts()}), true);
      });
}

void bind_checks(py::module_& m) {
  py::class_<Checks>(m, "Checks")
      .def_property_readonly("longest_delay", &Checks::longest_delay)
      .def("note_repair", &Checks::note_repair, py::arg("step"), py::arg("rank"), py::arg("place"))
      .def(
          "note_check",
          [](Checks& x, const Json& moment, Step delay) {
            x.note_check(moment.get<std::optional<Moment>>(), delay);
          },
          py::arg("moment"), py::arg("delay") = 0)
      .def(
          "conclude",
          [](Checks& x, Step step, const Finding& devices, const std::vector<std::string>& names) {
            x.conclude(step, evidence_in(devices), names);
          },
          py::arg("step"), py::arg("devices"), py::arg("inspections"))
      .def("note_judged", &Checks::note_judged, py::arg("step"), py::arg("has_passed"));
}

void bind_monitor(py::module_& m) {
  py::class_<Monitor>(m, "Monitor")
      .def_property_readonly("record", &Monitor::record)
      .def_property_readonly("reporter", py::overload_cast<>(&Monitor::reporter))
      .def_property_readonly("verdicts", py::overload_cast<>(&Monitor::verdicts))
      .def_property_readonly("checks", py::overload_cast<>(&Monitor::checks))
      .def(
          "preset", [](Monitor& x, const py::object& settings) { x.preset(settings_of(settings)); },
          py::arg("settings"))
      .def(
          "configure",
          [](Monitor& x, const py::object& settings) { x.configure(settings_of(settings)); },
          py::arg("settings"))
      .def("open_log", &Monitor::open_log, py::arg("path"))
      .def("stop_if_damaged", [](Monitor& x) { may_stop(x, [&] { x.stop_if_damaged(); }); })
      .def(
          "close",
          [](Monitor& x, const py::object& error, bool is_stop, bool stops) {
            const auto warning = error.is_none() ? std::nullopt : std::optional(warning_of(error));
            may_stop(x, [&] { x.close(warning, is_stop, stops); });
          },
          py::arg("error"), py::arg("is_stop"), py::arg("may_stop"))
      .def(
          "take",
          [](Monitor& x, const std::string& source, const Finding& found) {
            x.take(source, found);
          },
          py::arg("source"), py::arg("finding"))
      .def("allow_damage", &Monitor::allow_damage, py::arg("step"))
      .def("end_allowance", &Monitor::end_allowance, py::arg("step"))
      .def_property_readonly("has_stopped", &Monitor::has_stopped)
      .def("saved", [](const Monitor& x) { return python_with(x.saved(), /*has_tuples=*/true); })
      .def(
          "load",
          [](Monitor& x, Step step, const Json& state) { x.load(step, state.get<Saved>()); },
          py::arg("step"), py::arg("state"))
      .def(
          "resume", [](Monitor& x, const Json& state) { x.resume(state.get<Saved>()); },
          py::arg("state"))
      .def("align", &Monitor::align, py::arg("has_resumed"))
      .def("rewind", &Monitor::rewind, py::arg("step"));
}

void bind_new_checkpoint(py::module_& m) {
  py::class_<NewCheckpoint>(m, "NewCheckpoint")
      .def(py::init<Reporter&, Path, Step>(), py::arg("reporter"), py::arg("path"), py::arg("step"),
           py::keep_alive<1, 2>())
      .def_static("unfinished", &NewCheckpoint::unfinished, py::arg("path"))
      .def("finish", &NewCheckpoint::finish)
      .def("close", &NewCheckpoint::close, ReleasingGil());
  m.def("record_checkpoint", &record_checkpoint, py::arg("reporter"), py::arg("path"),
        py::arg("files"), py::arg("step"));
}

}  // namespace

py::object python_verdict(const Verdict& verdict) {
  return construct("byzccl._base.verdict", "Verdict", verdict);
}

void may_stop(const Monitor& monitor, const std::function<void()>& call) {
  try {
    call();
  } catch (const FaultyDeviceError& error) {
    const char* name = "FaultyDeviceError";
    if (dynamic_cast<const CollectiveError*>(&error) != nullptr) name = "CollectiveError";
    if (dynamic_cast<const DamagedModelError*>(&error) != nullptr) name = "DamagedModelError";
    const Moment clean = monitor.record().clean().value_or(Moment());
    const py::object type = class_of("byzccl.errors", name);
    py::set_error(type, type(Json(error.what()), python_verdicts(error.verdicts()),
                             error.last_clean_step(), clean.time, clean.optimizer_step));
    throw py::error_already_set();
  }
}

Ranks ranks_through(py::handle given, const std::function<py::object()>& current) {
  return {.job_ranks = as<std::vector<int>>(given.attr("job_ranks")),
          .own = given.attr("own").cast<int>(),
          .machine =
              [current](int rank) {
                const py::gil_scoped_acquire gil;
                return as<Machine>(py::object(current().attr("machines")[py::int_(rank)]));
              },
          .lowest =
              [current] {
                const py::gil_scoped_acquire gil;
                return current().attr("lowest")().cast<int>();
              },
          .per_row = given.attr("per_row").cast<int>(),
          .subgroups = given.attr("subgroups").cast<int>()};
}

std::shared_ptr<recovery::KeyStore> store_of(const py::object& store) {
  return {kept_alive(store), &store.cast<TimedStore&>()};
}

health::Ranks ranks_of(py::handle ranks) {
  return ranks_through(ranks, [kept = kept_alive(py::cast<py::object>(ranks))] { return *kept; });
}

void bind_health_monitor(py::module_& m) {
  py::register_local_exception_translator(&translate_health_error);
  bind_log(m);
  bind_record(m);
  bind_reporter(m);
  bind_verdicts(m);
  bind_checks(m);
  bind_monitor(m);
  bind_new_checkpoint(m);
}

}  // namespace byzccl::torch
