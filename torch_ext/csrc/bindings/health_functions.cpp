// SPDX-License-Identifier: MIT
// Binds the functions of csrc/health/ that need no monitor: messages, advice, states and settings.

#include <string>
#include <utility>

#include "csrc/health/exclude_file.hpp"
#include "csrc/health/settings.hpp"
#include "csrc/health/state_limits.hpp"
#include "csrc/health/variables.hpp"
#include "csrc/health/verdicts.hpp"
#include "torch_ext/csrc/bindings/health.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch {
namespace {

using namespace health;  // NOLINT(google-build-using-namespace)

/// Limits a state. A small file can hold a huge one, whose tuples share their elements.
class StateLimit {
 public:
  StateLimit(const char* name, std::size_t most) : name_(name), most_(most) {}

  /// Counts the values and characters in the containers that a file can have.
  void count(py::handle value, int depth = 0) {
    BYZCCL_CHECK(depth < kMostDepth, name_, " is nested more than ", kMostDepth, " deep");
    const bool is_text = py::isinstance<py::str>(value) || py::isinstance<py::bytes>(value);
    size_ += 1 + (is_text ? py::len(value) : 0);
    BYZCCL_CHECK(size_ <= most_, name_, " has more than ", most_, " values and characters");
    if (py::isinstance<py::dict>(value)) {
      for (const auto& [key, each] : py::reinterpret_borrow<py::dict>(value)) {
        count(key, depth + 1);
        count(each, depth + 1);
      }
    } else if (is_array(value) || py::isinstance<py::anyset>(value)) {
      for (const py::handle each : value) count(each, depth + 1);
    }
  }

  static bool is_array(py::handle value) {
    return py::isinstance<py::tuple>(value) || py::isinstance<py::list>(value);
  }

 private:
  const char* name_;
  std::size_t most_;
  std::size_t size_ = 0;
};

/// A record of health has only numbers, texts and arrays. All else becomes an empty object, which
/// no entry accepts, so that nothing is converted that StateLimit has not counted.
Json record_entry(py::handle value) {
  if (StateLimit::is_array(value)) {
    Json array = Json::array();
    for (const py::handle each : value) array.push_back(record_entry(each));
    return array;
  }
  if (value.is_none() || py::isinstance<py::str>(value) || py::isinstance<py::bool_>(value) ||
      py::isinstance<py::float_>(value)) {
    return json_of(value);
  }
  const Py_ssize_t number = PyNumber_AsSsize_t(value.ptr(), PyExc_OverflowError);
  if (PyErr_Occurred() == nullptr) return number;
  PyErr_Clear();
  return Json::object();
}

Saved checked_record(const py::dict& entries) {
  StateLimit("the state's record of health", kMostRecordSize).count(entries);
  Json record = Json::object();
  for (const auto& [name, value] : entries) record[text_of(name)] = record_entry(value);
  return record.get<Saved>();
}

Json json_of_wording(const Wording& wording, Language language) {
  Json cases = Json::object();
  for (const auto& [name, text] : wording.cases) cases[name] = in_language(text, language);
  return cases.empty() ? Json(in_language(wording.text, language)) : cases;
}

void bind_messages(py::module_& m) {
  m.def(
      "message_table",
      [](bool is_for_cpp) {
        const Language language = is_for_cpp ? Language::kCpp : Language::kPython;
        Json table;
        for (const Section& section : message_table()) {
          for (const Message& x : section.messages) {
            table[section.title][x.code] = Json::array(
                {in_language(x.seen, language), json_of_wording(x.action, language),
                 json_of_wording(x.advice, language), x.event, x.level, x.repeat, x.alarm});
          }
        }
        return table;
      },
      py::arg("is_for_cpp") = false);
  m.def(
      "make_warning",
      [](const std::string& code, const py::object& values, std::optional<std::int64_t> step,
         const py::object& job_ranks) {
        return python_warning(make_warning(code, values_of(values), step,
                                           as<std::vector<int>>(job_ranks), Language::kPython));
      },
      py::arg("code"), py::arg("values"), py::arg("step"), py::arg("job_ranks"));
  m.def(
      "with_advice",
      [](const py::object& warning) {
        return python_warning(with_advice(warning_of(warning), Language::kPython));
      },
      py::arg("warning"));
  m.def(
      "warning_text", [](const py::object& warning) { return Json(warning_of(warning).text()); },
      py::arg("warning"));
  m.def(
      "is_due", [](int repeat, std::int64_t count) { return is_due(Repeat(repeat), count); },
      py::arg("repeat"), py::arg("count"));
  m.def("code_of_verdict", &code_of_verdict, py::arg("outcome"));
}

void bind_advice(py::module_& m) {
  using Clean = std::optional<Moment>;
  m.def(
      "moment_text", [](const Json& moment) { return moment.get<Moment>().text(); },
      py::arg("moment"));
  m.def(
      "is_after",
      [](const Json& moment, const Json& other) {
        return moment.get<Moment>().is_after(other.get<Moment>());
      },
      py::arg("moment"), py::arg("other"));
  m.def("date_of", &date_of, py::arg("seconds"));
  m.def(
      "restart_advice",
      [](const Json& clean, bool has_device) {
        return restart_advice(clean.get<Clean>(), has_device);
      },
      py::arg("clean"), py::arg("has_device") = true);
  m.def(
      "rarity", [](const Json& fault) { return rarity(fault.get<std::optional<RareFault>>()); },
      py::arg("fault"));
  m.def(
      "caveat", [](const py::object& what) { return Json(caveat(text_of(what))); },
      py::arg("not_covered"));
  m.def(
      "checked_state",
      [](const py::dict& state) { return python_with(checked_record(state), /*has_tuples=*/true); },
      py::arg("state"));
  m.def(
      "check_state_size",
      [](const py::object& state) { StateLimit("the state", kMostStateSize).count(state); },
      py::arg("state"));
  m.def(
      "evidence_of",
      [](std::int64_t step, const py::object& diagnoses) {
        return as_finding(evidence_of(step, diagnoses_of(diagnoses)));
      },
      py::arg("step"), py::arg("diagnoses"));
}

void bind_settings(py::module_& m) {
  m.def("given_node_name", [] { return Json(given_node_name()); });
  m.def(
      "name_ranks",
      [](const py::object& among, const std::vector<int>& ranks) {
        return Json(ranks_of(among).name(ranks));
      },
      py::arg("among"), py::arg("ranks"));
  m.attr("most_exclude_file_bytes") = kMostExcludeFileBytes;
  m.def(
      "hosts_in",
      [](const py::bytes& content) {
        const HostList list = hosts_in(std::string_view(content));
        return py::make_tuple(py::set(python_of(Json(list.hosts))), Json(list.invalid),
                              list.unreadable);
      },
      py::arg("content"));
  m.def(
      "compare_variables",
      [](TimedStore& store, int job_rank, int size) {
        std::vector<Warning> warnings;
        {
          const py::gil_scoped_release release;
          const auto increment = [&](const std::string& key) { return store.increment(key); };
          warnings = compare_variables(store, increment, job_rank, size);
        }
        py::list all;
        for (const Warning& each : warnings) all.append(python_warning(each));
        return all;
      },
      py::arg("store"), py::arg("job_rank"), py::arg("size"));
  m.def(
      "resolve_settings",
      [](std::optional<std::int64_t> verify_every, const py::object& on_fault, bool enforces) {
        const auto given = on_fault.is_none() ? std::nullopt : std::optional(on_fault_of(on_fault));
        const Settings settings = resolve_settings(verify_every, given, enforces);
        return std::tuple(settings.verify_every, settings.verifies_by_default,
                          name_of(settings.on_fault));
      },
      py::arg("verify_every"), py::arg("on_fault"), py::arg("enforces"));
}

}  // namespace

void bind_health_functions(py::module_& m) {
  bind_messages(m);
  bind_advice(m);
  bind_settings(m);
}

}  // namespace byzccl::torch
