// SPDX-License-Identifier: MIT
// Binds the reader of the run log, and the choice of a checkpoint.

#include <pybind11/stl/filesystem.h>

#include <algorithm>
#include <byzccl/checkpoints.hpp>
#include <cmath>
#include <limits>
#include <map>

#include "csrc/health/history/checkpoints.hpp"
#include "csrc/health/history/reader.hpp"
#include "torch_ext/csrc/bindings/health.hpp"

namespace byzccl::torch {
namespace {

using health::LogReader;
using Path = std::filesystem::path;
using Pattern = std::optional<std::string>;

/// Adds up consecutive steps of a run. Python would take most of a report's time to make objects of
/// the numbers that each step has for each rank.
struct StepFold {
  bool fits(const health::LoggedStep& step) const {
    constexpr std::size_t kMostValues = 32'768;
    return scores.size() < kMostValues && step.times_farther.size() == farthest.size() &&
           step.lost == last.lost;
  }

  void add(const health::LoggedStep& step) {
    const std::size_t n = step.times_farther.size();
    if (times.empty()) first_step = step.step;
    for (auto* const each : {&farthest, &waited}) each->resize(n);
    for (auto* const each : {&not_finite, &excluded, &flagged}) each->resize(n);
    times.push_back(step.time);
    const std::size_t row = scores.size();
    scores.insert(scores.end(), step.times_farther.begin(), step.times_farther.end());
    for (std::size_t rank = 0; rank < n; ++rank) {
      farthest[rank] = std::max(farthest[rank], step.times_farther[rank]);  // It ignores NaN.
      if (rank < step.waited.size()) waited[rank] += step.waited[rank];
    }
    for (const int rank : step.not_finite) {
      ++not_finite[rank];
      scores[row + rank] = std::numeric_limits<double>::infinity();
    }
    for (const int rank : step.excluded) ++excluded[rank];
    for (const int rank : step.flagged) ++flagged[rank];
    if (!step.metrics.empty()) metrics = {step.metrics.begin(), step.metrics.end()};
    last = step;
  }

  std::int64_t first_step = 0;
  std::vector<double> times;
  /// [steps, ranks] infinity if a gradient was not finite, and NaN if it was not measured.
  std::vector<double> scores;
  // These are [ranks]: a maximum, a sum, and counts of steps.
  std::vector<double> farthest;
  std::vector<double> waited;
  std::vector<int> not_finite;
  std::vector<int> excluded;
  std::vector<int> flagged;
  health::InOrder<std::string, double> metrics;  ///< the newest ones, if they have changed
  health::LoggedStep last;
};

/// Only now does the history know what a fault's entry means for the earlier checkpoints.
py::object python_entry(const health::History& history, std::size_t run,
                        const health::Json& entry) {
  const py::object fields = python_of(entry);
  const health::Json& event = entry.at("event");
  if (event == "verdict" || event == "collective") {
    fields["last_clean"] = python_of(health::Json(history.last_clean(run, entry)));
    fields["remark"] = history.remark_on(run, entry);
  }
  if (event == "verdict") fields["row"] = history.row_of(run, entry);
  if (event == "withdrawn" || event == "released") {
    const health::History::Faults faults = history.faults(run);
    fields["faulty_ranks"] = faults.ranks;
    py::list devices;
    for (const health::Machine& each : faults.devices)
      devices.append(py::make_tuple(each.host, each.gpu));
    fields["faulty_devices"] = devices;
  }
  return fields;
}

void read_into(LogReader& reader, const py::function& on_entry, const py::function& on_steps) {
  std::map<std::size_t, StepFold> folds;
  const auto pass_on = [&](std::size_t run) {
    if (auto fold = folds.extract(run)) on_steps(run, std::move(fold.mapped()));
  };
  const auto add_step = [&](std::size_t run, const health::LoggedStep& step) {
    if (folds.contains(run) && !folds.at(run).fits(step)) pass_on(run);
    folds[run].add(step);
  };
  const auto add_entry = [&](std::size_t run, const health::Json& entry) {
    while (!folds.empty() && entry.at("event") == "start") pass_on(folds.begin()->first);
    pass_on(run);
    on_entry(run, python_entry(reader.so_far(), run, entry));
  };
  const LogReader::Listener listener{add_step, add_entry};
  reader.read(&listener);
  while (!folds.empty()) pass_on(folds.begin()->first);
}

py::list python_checkpoints(const std::vector<Checkpoint>& found) {
  py::list all;
  for (const Checkpoint& each : found)
    all.append(py::make_tuple(each.path, each.time, health::name_of(each.status)));
  return all;
}

template <class Work>
auto without_gil(const Work& work) {
  const py::gil_scoped_release released;
  return work();
}

void bind_step_fold(py::module_& m) {
  py::class_<StepFold>(m, "StepFold")
      .def("scores",
           [](const StepFold& x) {
             return py::bytes(reinterpret_cast<const char*>(x.scores.data()),
                              x.scores.size() * sizeof(double));
           })
      .def_readonly("first_step", &StepFold::first_step)
      .def_readonly("times", &StepFold::times)
      .def_readonly("farthest", &StepFold::farthest)
      .def_readonly("waited", &StepFold::waited)
      .def_readonly("not_finite", &StepFold::not_finite)
      .def_readonly("excluded", &StepFold::excluded)
      .def_readonly("flagged", &StepFold::flagged)
      .def_property_readonly("metrics", [](const StepFold& x) { return health::Json(x.metrics); })
      .def_property_readonly("last_step", [](const StepFold& x) { return x.last.step; })
      .def_property_readonly("last_scores", [](const StepFold& x) { return x.last.times_farther; })
      .def_property_readonly("last_not_finite", [](const StepFold& x) { return x.last.not_finite; })
      .def_property_readonly("lost", [](const StepFold& x) { return x.last.lost; });
}

}  // namespace

void bind_health_views(py::module_& m) {
  bind_step_fold(m);
  py::class_<LogReader>(m, "LogReader")
      .def(py::init<Path>(), py::arg("log"))
      .def("read", &read_into, py::arg("on_entry"), py::arg("on_steps"))
      .def_property_readonly("exists", &LogReader::exists)
      .def_property_readonly("skipped_lines", &LogReader::skipped_lines)
      .def_property_readonly("first_skipped_line", &LogReader::first_skipped_line)
      .def("current_runs", [](const LogReader& x) { return x.so_far().current_runs(); })
      .def(
          "path_of",
          [](const LogReader& x, std::size_t run) { return x.path_of(x.so_far().log_of(run)); },
          py::arg("run"))
      .def(
          "began_damaged",
          [](const LogReader& x, std::size_t run) { return x.so_far().began_damaged(run); },
          py::arg("run"))
      .def(
          "gap_at",
          [](const LogReader& x, double time) { return health::Json(x.history().judge(time).gap); },
          py::arg("time"))
      .def(
          "checkpoints_in",
          [](const LogReader& x, const Path& folder, const Pattern& pattern) {
            return python_checkpoints(health::checkpoints_in(folder, pattern, x.history()));
          },
          py::arg("folder"), py::arg("pattern"));
  m.def(
      "newest_clean_checkpoint",
      [](const Path& folder, const Path& log, const Pattern& pattern, bool allow_unchecked) {
        std::vector<Warning> messages;
        const auto keep = [&](const Warning& each) { messages.push_back(each); };
        const std::optional<Path> chosen = without_gil([&] {
          return health::choose_checkpoint(folder, log, {pattern, allow_unchecked, keep});
        });
        std::ranges::for_each(messages, announce);
        return chosen;
      },
      py::arg("folder"), py::arg("log"), py::arg("pattern"), py::arg("allow_unchecked"));
  m.def(
      "list_checkpoints",
      [](const Path& folder, const Path& log, const Pattern& pattern) {
        return python_checkpoints(
            without_gil([&] { return list_checkpoints(folder, log, pattern); }));
      },
      py::arg("folder"), py::arg("log"), py::arg("pattern"));
  m.def("deletable_checkpoints", &deletable_checkpoints, py::arg("folder"), py::arg("log"),
        py::arg("pattern"), py::arg("keep"), py::call_guard<py::gil_scoped_release>());
}

}  // namespace byzccl::torch
