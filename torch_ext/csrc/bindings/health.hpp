// SPDX-License-Identifier: MIT
// Converts the values of csrc/health/ to and from Python, for the files that bind that folder.

#pragma once

#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <byzccl/warning.hpp>
#include <deque>
#include <functional>
#include <memory>
#include <string>
#include <type_traits>
#include <unordered_map>
#include <vector>

#include "csrc/health/findings.hpp"
#include "csrc/health/inspections/inspection.hpp"
#include "csrc/health/json.hpp"
#include "csrc/health/ranks.hpp"
#include "csrc/health/step.hpp"
#include "csrc/store/key_store.hpp"

namespace byzccl::torch {

namespace py = pybind11;

/// A value may be nested less deeply than this.
inline constexpr int kMostDepth = 64;

py::object class_of(const char* module, const char* name);
/// Returns str() of a value. A path may have bytes that are no UTF-8, which it escapes.
std::string text_of(py::handle value);
/// As json.dumps() would, but it keeps NaN, takes a dataclass for an object, and str() of the rest.
health::Json json_of(py::handle value);
py::object python_of(const health::Json& json);
/// With `has_tuples`, arrays become tuples.
py::object python_with(const health::Json& json, bool has_tuples);

template <class T>
T as(py::handle value) {
  if constexpr (std::is_same_v<T, std::vector<int>>) {  // The ranks may be the keys of a dict.
    return json_of(py::list(py::cast<py::object>(value))).get<T>();
  } else {
    return json_of(value).get<T>();
  }
}

/// A message shows each value as str() does, except that it may round a float.
health::Json values_of(py::handle values);
/// These two convert a byzccl._messages.Logged.
Warning warning_of(py::handle logged);
py::object python_warning(const Warning& warning);
/// Passes a message to Python's logger.
void announce(const Warning& warning);
/// Calls a class of Python with the members of `fields` as keywords. Arrays become tuples.
py::object construct(const char* module, const char* name, const health::Json& fields);

/// These convert the classes of byzccl._monitor.findings.
health::Finding finding_of(py::handle finding);
py::object python_of(const health::Finding& finding);
health::Notice notice_of(py::handle notice);
health::Finding as_finding(const health::Evidence& evidence);
health::Diagnoses diagnoses_of(const py::object& by_rank);
health::OnFault on_fault_of(py::handle name);
/// Converts a byzccl._base.ranks.Ranks. Its functions take the GIL.
health::Ranks ranks_of(py::handle ranks);
/// `current` returns such an object with the same numbers as `given`.
health::Ranks ranks_through(py::handle given, const std::function<py::object()>& current);
/// Converts a _C.TimedStore, and keeps it alive.
std::shared_ptr<recovery::KeyStore> store_of(const py::object& store);
py::object python_verdict(const health::Verdict& verdict);
/// Runs a call that may stop the job. Python's error has the last clean step in all units.
void may_stop(const health::Monitor& monitor, const std::function<void()>& call);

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

/// The reports of a step. Of a byzccl.Report, it copies the fields that the sources read.
class CoreReports {
 public:
  explicit CoreReports(const py::handle& reports);

  std::vector<const Report*> all;

 private:
  std::deque<Report> copies_;
};

}  // namespace byzccl::torch

namespace pybind11::detail {

template <>
struct type_caster<byzccl::health::Json> {
  PYBIND11_TYPE_CASTER(byzccl::health::Json, const_name("Any"));

  bool load(handle source, bool /*convert*/) {
    value = byzccl::torch::json_of(source);
    return true;
  }
  static handle cast(const byzccl::health::Json& json, return_value_policy, handle) {
    return byzccl::torch::python_of(json).release();
  }
};

template <>
struct type_caster<byzccl::health::Finding> {
  PYBIND11_TYPE_CASTER(byzccl::health::Finding, const_name("Finding"));

  bool load(handle source, bool /*convert*/) {
    value = byzccl::torch::finding_of(source);
    return true;
  }
  static handle cast(const byzccl::health::Finding& finding, return_value_policy, handle) {
    return byzccl::torch::python_of(finding).release();
  }
};

}  // namespace pybind11::detail
