// SPDX-License-Identifier: MIT
// Binds the Driver, and lets Python be its host.

#include <pybind11/stl/filesystem.h>
#include <torch/csrc/utils/pybind.h>

#include <memory>
#include <string>
#include <utility>

#include "torch_ext/csrc/bindings/health.hpp"
#include "torch_ext/csrc/replicas/driver.hpp"

namespace byzccl::torch {
namespace {

using health::Damage;
using py::literals::operator""_a;
using Path = std::filesystem::path;
using Step = std::int64_t;

py::object alive(const py::weakref& host) {
  py::object found = host();
  if (found.is_none()) throw Error("the monitor's job has ended");
  return found;
}

health::Ranks ranks_of_host(const py::weakref& host) {
  const auto current = [host] { return py::object(alive(host).attr("ranks")); };
  return ranks_through(current(), current);
}

/// Calls a byzccl._monitor.monitor.Host, which it holds weakly, because the garbage collector does
/// not see the references of C++.
class PythonDriver final : public replicas::Driver {
 public:
  PythonDriver(const py::object& host, bool enforces)
      : Driver(ranks_of_host(py::weakref(host)), enforces), host_(host) {}

  void regroup() { monitor().regroup(ranks_of_host(host_)); }

 private:
  py::object host() const { return alive(host_); }
  template <class Result = void, class... Arguments>
  Result call(const char* method, const Arguments&... arguments) const {
    return host().attr(method)(arguments...).template cast<Result>();
  }

  health::Language language() const override { return health::Language::kPython; }
  void log(const Warning& warning, health::Level level) override {
    class_of("byzccl._messages", "emit")(python_warning(warning), static_cast<int>(level));
  }
  void block(const std::function<void()>& work) override {
    if (PyGILState_Check() == 0) return work();
    const py::gil_scoped_release release;
    work();
  }
  void deliver_mail() override { call("deliver_mail"); }
  bool has_rule() override { return !host().attr("gradients").is_none(); }
  bool exclude(int row) override {
    return has_rule() && host().attr("gradients").attr("exclude")(row).cast<bool>();
  }
  void include(int row) override {
    if (has_rule()) host().attr("gradients").attr("include")(row);
  }
  std::string rule() override { return text_of(host().attr("gradients").attr("rule")()); }
  bool has_shards() override { return call<bool>("has_shards"); }
  Step reductions_per_update() override { return call<Step>("reductions_per_update"); }
  void watch_saves() override { call("watch_saves"); }
  Path own_log(const Path& path) override { return call<Path>("own_log", path); }
  NamedTensors parameters() override { return call<NamedTensors>("parameters"); }
  bool delays_stop() override { return call<bool>("delays_stop"); }
  void on_faulty_device(const health::Verdict& verdict) override {
    call("on_faulty_device", python_verdict(verdict));
  }
  void on_wrong_sum(const health::WrongResult& wrong) override {
    class_of("byzccl._monitor.sources.kept_sums", "tell_observers")(health::Finding(wrong));
  }

  health::Metrics metrics() override {
    health::Metrics all = Driver::metrics();
    for (const py::handle of_source : call<py::list>("metrics")) {
      for (const auto& [name, value] : py::dict(py::cast<py::object>(of_source)))
        all[name.cast<std::string>()] += value.cast<double>();
    }
    return all;
  }
  void resume(const health::Counters& counters, bool has_loaded) override {
    Driver::resume(counters, has_loaded);
    call("resume", has_loaded);
  }

  /// Asks a byzccl._monitor.sources.stalls.Stalls.
  health::Stalls::Loop stall_loop() override {
    const py::object stalls = host().attr("stalls");
    if (stalls.is_none()) return {};
    const auto ask = [this, stalls](const char* method, const auto&... arguments) {
      return stalls.attr(method)(host().attr("monitor"), arguments...);
    };
    health::Stalls::Loop loop{[=] { return ask("search").cast<std::optional<Damage>>(); }};
    if (has_rule()) {
      loop.check_now = [=] { return ask("check_now").cast<bool>(); };
    } else {
      loop.is_stalled_alone = [stalls] { return stalls.attr("is_stalled")().cast<bool>(); };
      loop.have_all_looked = [=](const std::string& key) {
        return ask("have_all_looked", key).cast<bool>();
      };
    }
    return loop;
  }

  /// These two ask a byzccl._monitor.sources.start.Start.
  bool knows_start() override {
    const py::object own = host().attr("start");
    return own.is_none() || own.attr("complete")(host().attr("monitor")).cast<bool>();
  }
  std::optional<health::RepeatedFailures::Start> start() override {
    const py::object own = host().attr("start");
    if (own.is_none()) return std::nullopt;
    const py::object weights = own.attr("weights");
    return {{weights.is_none() ? "" : text_of(weights), text_of(own.attr("options")),
             [this, own] { return text_of(own.attr("hash")(host().attr("monitor"))); }}};
  }

  py::weakref host_;
};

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

/// `step` is a byzccl._monitor.monitor.Step. It arrives after its update.
void after_reduction(PythonDriver& driver, const py::handle& step) {
  const py::object list = step.attr("reports");
  const CoreReports reports(list);
  driver.after_reduction({step.attr("number").cast<Step>(), reports.all}, [&](std::size_t index) {
    return details_of(py::object(step.attr("reductions")[py::int_(index)]));
  });
  driver.report_guard();
}

std::optional<Step> before_save(PythonDriver& driver, Step step, Step update, bool is_certain,
                                const py::object& search, const py::object& reports) {
  const auto found = [&] { return search().cast<std::optional<Damage>>(); };
  const auto sums = [&](bool may_wait) {
    health::Saves::Sums all;
    for (const auto& [number, report] :
         reports(may_wait).cast<std::vector<std::pair<Step, py::object>>>()) {
      all.emplace_back(number, CoreReports(py::make_tuple(report)).all.front()->check);
    }
    return all;
  };
  std::optional<Step> wrong;
  may_stop(driver.monitor(),
           [&] { wrong = driver.before_save({step, update, is_certain}, found, sums); });
  return wrong;
}

}  // namespace

void bind_health_driver(py::module_& m) {
  using Self = PythonDriver;
  py::class_<Self>(m, "Driver")
      .def(py::init<const py::object&, bool>(), "host"_a, "enforces"_a)
      .def_property_readonly("monitor", py::overload_cast<>(&Self::monitor))
      .def("regroup", &Self::regroup)
      .def("watch", &Self::watch, "outliers"_a)
      .def("follow", &Self::follow, "gradients"_a)
      .def("guard", &Self::guard, py::return_value_policy::reference_internal)
      .def("handle_faulty_devices", &Self::handle_faulty_devices)
      .def("before_pass", [](Self& x) { may_stop(x.monitor(), [&] { x.before_pass(); }); })
      .def("was_non_finite", &Self::was_non_finite)
      .def("release", &Self::release, "row"_a, "step"_a)
      .def("after_reduction", &after_reduction, "step"_a)
      .def("lost_updates", &Self::lost_updates)
      .def(
          "known_faults",
          [](Self& x, const py::object& machines) {
            return x.known_faults(
                [machines] { return as<std::vector<health::Machine>>(py::list(machines)); });
          },
          "machines"_a)
      .def("after_update", &Self::after_update, "next_step"_a, "was_skipped"_a)
      .def("find_lasting", &Self::find_lasting, "was_applied"_a)
      .def("after_skip", &Self::after_skip, "step"_a, "is_final"_a)
      .def("before_save", &before_save, "step"_a, "update"_a, "is_certain"_a, "search"_a,
           "reports"_a)
      .def("after_load", &Self::after_load)
      .def("before_close", &Self::before_close);
  m.attr("LONG_RUN") = health::LostUpdates::kLongRun;
  m.attr("LONG_START") = health::LostUpdates::kLongStart;
  m.attr("MOST_LOST") = health::LostUpdates::kMostLost;
  m.attr("STALL_PERIOD") = health::Stalls::kPeriod;
}

}  // namespace byzccl::torch
