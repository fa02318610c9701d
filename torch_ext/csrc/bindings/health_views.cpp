// SPDX-License-Identifier: MIT
// Binds what the readers of the run log decide: which checkpoint is clean.

#include <pybind11/stl/filesystem.h>

#include <algorithm>
#include <array>
#include <byzccl/checkpoints.hpp>

#include "csrc/health/checkpoint_choice.hpp"
#include "csrc/health/run_checks.hpp"
#include "torch_ext/csrc/bindings/health.hpp"
#include "torch_ext/csrc/bindings/health_steps.hpp"

namespace byzccl::torch {
namespace {

using health::RunChecks;
using Path = std::filesystem::path;

/// A check may be as frequent as a step, so its metrics are not converted.
health::Json fields_to_judge(const py::dict& entry) {
  static const auto kKeys = [] {  // They live as long as the process.
    std::array<PyObject*, RunChecks::kFields.size()> keys = {};
    std::ranges::transform(RunChecks::kFields, keys.begin(), PyUnicode_InternFromString);
    return keys;
  }();
  health::Json fields = health::Json::object();
  auto& members = fields.get_ref<health::Json::object_t&>();
  members.reserve(kKeys.size() / 2);
  for (std::size_t index = 0; index < kKeys.size(); ++index) {
    if (PyObject* value = PyDict_GetItem(entry.ptr(), kKeys[index])) {
      members.emplace_back(RunChecks::kFields[index], json_of(value));
    }
  }
  return fields;
}

py::object last_clean(const RunChecks& checks, const py::dict& fault) {
  return python_of(health::Json(checks.last_clean(fields_to_judge(fault))));
}

std::string remark_on(const RunChecks& checks, const py::dict& fault) {
  return checks.remark_on(fields_to_judge(fault));
}

std::vector<health::Checkpoint> found_in(const Path& folder,
                                         const std::optional<std::string>& pattern,
                                         const RunChecks* checks) {
  const py::gil_scoped_release released;
  return health::checkpoints_in(folder, pattern, checks);
}

py::list checkpoints_in(const Path& folder, const std::optional<std::string>& pattern,
                        const RunChecks* checks) {
  py::list found;
  for (const health::Checkpoint& each : found_in(folder, pattern, checks)) {
    found.append(py::make_tuple(each.path, each.time, name_of(each.status)));
  }
  return found;
}

py::tuple choose_checkpoint(const Path& folder, const std::optional<std::string>& pattern,
                            const RunChecks* checks, const Path& log, bool allow_unchecked) {
  const health::CheckpointChoice choice =
      health::choose_checkpoint(found_in(folder, pattern, checks), checks, log, allow_unchecked);
  py::dict messages;
  for (const auto& [code, values] : choice.messages) messages[code.c_str()] = python_of(values);
  return py::make_tuple(choice.chosen, messages);
}

/// Lets tests compare the choice of a C++ program with Python's.
py::tuple choice_of_cpp(const Path& folder, const Path& log,
                        const std::optional<std::string>& pattern, bool allow_unchecked) {
  std::vector<std::string> warnings;
  const auto warn = [&](const Warning& warning) { warnings.push_back(warning.text()); };
  std::optional<Path> chosen;
  {
    const py::gil_scoped_release released;
    chosen = newest_clean_checkpoint(folder, log, {pattern, allow_unchecked, warn});
  }
  return py::make_tuple(chosen, warnings);
}

}  // namespace

void bind_health_views(py::module_& m) {
  bind_health_steps(m);
  py::register_exception<health::MalformedEntry>(m, "MalformedEntry", PyExc_TypeError);
  py::class_<RunChecks>(m, "RunChecks")
      .def(py::init())
      .def("start", &RunChecks::start, py::arg("entry"))
      .def("add_step", &RunChecks::add_step, py::arg("step"), py::arg("time"))
      .def(
          "add",
          [](RunChecks& checks, const py::dict& entry) { checks.add(fields_to_judge(entry)); },
          py::arg("entry"))
      .def("last_clean", &last_clean, py::arg("fault"))
      .def("remark_on", &remark_on, py::arg("fault"));
  m.def("checkpoints_in", &checkpoints_in, py::arg("folder"), py::arg("pattern"),
        py::arg("checks"));
  m.def("choose_checkpoint", &choose_checkpoint, py::arg("folder"), py::arg("pattern"),
        py::arg("checks"), py::arg("log"), py::arg("allow_unchecked"));
  m.def("checkpoint_choice_of_cpp", &choice_of_cpp, py::arg("folder"), py::arg("log"),
        py::arg("pattern"), py::arg("allow_unchecked"));
}

}  // namespace byzccl::torch
