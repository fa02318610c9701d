// SPDX-License-Identifier: MIT
// Implements the conversions of health.hpp.

#include <string>
#include <type_traits>
#include <utility>

#include "csrc/health/variables.hpp"
#include "torch_ext/csrc/bindings/health.hpp"

namespace byzccl::torch {
namespace {

using namespace health;  // NOLINT(google-build-using-namespace)

constexpr const char* kFindingsModule = "byzccl._monitor.findings";

Json json_at_depth(py::handle value, int depth) {
  BYZCCL_CHECK(depth < kMostDepth, "a value is nested too deeply");
  if (value.is_none()) return {};
  if (py::isinstance<py::bool_>(value)) return value.cast<bool>();
  if (py::isinstance<py::float_>(value)) return value.cast<double>();
  if (py::isinstance<py::str>(value)) return text_of(value);
  if (py::isinstance<py::dict>(value)) {
    Json object = Json::object();
    for (const auto& [key, each] : py::reinterpret_borrow<py::dict>(value))
      object[text_of(key)] = json_at_depth(each, depth + 1);
    return object;
  }
  if (PyIndex_Check(value.ptr()) != 0) {
    const Py_ssize_t number = PyNumber_AsSsize_t(value.ptr(), PyExc_OverflowError);
    if (PyErr_Occurred() == nullptr) return number;
    PyErr_Clear();  // It is too large, or a tensor of several elements.
    return text_of(value);
  }
  if (py::hasattr(value, "__dataclass_fields__"))
    return json_at_depth(value.attr("__dict__"), depth + 1);
  if (py::hasattr(value, "keys"))
    return json_at_depth(py::dict(py::cast<py::object>(value)), depth + 1);
  if (!py::isinstance<py::iterable>(value) || py::isinstance<py::bytes>(value))
    return text_of(value);
  Json array = Json::array();
  for (const py::handle each : value) array.push_back(json_at_depth(each, depth + 1));
  return array;
}

// Each of these calls `visit` with the name of each field in Python, and with the member.

void fields(Notice& x, const auto& visit) {
  visit("code", x.code);
  visit("step", x.step);
  visit("values", x.values);
  visit("fields", x.fields);
  visit("key", x.key);
  visit("level", x.level);
  visit("is_local", x.is_local);
  visit("is_only_warning", x.is_only_warning);
  visit("job_ranks", x.job_ranks);
}
void fields(Entry& x, const auto& visit) {
  visit("event", x.event);
  visit("fields", x.fields);
}
void fields(Passed& x, const auto& visit) { visit("step", x.step); }
void fields(Failed& x, const auto& visit) {
  visit("step", x.step);
  visit("notice", x.notice);
  visit("ranks", x.ranks);
  visit("is_proof", x.is_proof);
}
void fields(Damaged& x, const auto& visit) {
  visit("step", x.step);
  visit("notice", x.notice);
  visit("is_logged", x.is_logged);
  visit("source", x.source);
}
void fields(Distrusted& x, const auto& visit) {
  visit("step", x.step);
  visit("ranks", x.ranks);
  visit("identified", x.identified);
}
void fields(NotCovered& x, const auto& visit) {
  visit("what", x.what);
  visit("notice", x.notice);
  visit("blocks", x.blocks);
  visit("key", x.key);
}
void fields(CleanUntil& x, const auto& visit) { visit("moments", x.moments); }
void fields(Revoked& x, const auto& visit) { visit("step", x.step); }
void fields(WrongResult& x, const auto& visit) {
  visit("step", x.step);
  visit("operator", x.operator_name);
  visit("reason", x.reason);
  visit("notice", x.notice);
  visit("job_ranks", x.job_ranks);
  visit("is_contained", x.is_contained);
  visit("stops", x.stops);
}
void fields(CheckArrived& x, const auto& visit) {
  visit("step", x.step);
  visit("has_error", x.has_error);
}
void fields(DiagnosedElsewhere& x, const auto& visit) {
  visit("step", x.step);
  visit("job_rank", x.job_rank);
  visit("rank", x.rank);
  visit("machine", x.machine);
  visit("diagnosis", x.diagnosis);
}
void fields(Withdrawn& x, const auto& visit) {
  visit("step", x.step);
  visit("job_rank", x.job_rank);
}
void fields(Missed& x, const auto& visit) {
  visit("step", x.step);
  visit("reason", x.reason);
  visit("case", x.cause);
}

/// Python's classes, in the order of health::Finding.
constexpr const char* kFindingNames[] = {
    "Notice",     "Entry",      "Passed",  "Failed",          "Damaged",      "Distrusted",
    "NotCovered", "CleanUntil", "Revoked", "WrongCollective", "CheckArrived", "DiagnosedElsewhere",
    "Withdrawn",  "Missed"};
static_assert(std::size(kFindingNames) == std::variant_size_v<Finding>);

template <class T>
constexpr bool kIsNotice = std::is_same_v<T, Notice> || std::is_same_v<T, std::optional<Notice>>;

template <class Kind>
Kind read_finding(py::handle from) {
  Kind finding;
  fields(finding, [&]<class T>(std::string_view name, T& member) {
    const py::object value = from.attr(py::str(name));
    if constexpr (kIsNotice<T>) {
      if (!value.is_none()) member = read_finding<Notice>(value);
    } else {
      member = name == "values" ? values_of(value).get<T>() : as<T>(value);
    }
  });
  return finding;
}

template <std::size_t... kIndex>
Finding read_any_finding(py::handle from, std::index_sequence<kIndex...>) {
  constexpr Finding (*kReaders[])(py::handle) = {[](py::handle each) -> Finding {
    return read_finding<std::variant_alternative_t<kIndex, Finding>>(each);
  }...};
  const std::string name = text_of(py::type::of(from).attr("__name__"));
  const auto* const found = std::ranges::find(kFindingNames, name);
  BYZCCL_CHECK(found != std::end(kFindingNames), name, " is no finding");
  return kReaders[found - kFindingNames](from);
}

}  // namespace

py::object class_of(const char* module, const char* name) {
  return py::module_::import(module).attr(name);
}

std::string text_of(py::handle value) {
  return py::str(value).attr("encode")("utf-8", "backslashreplace").cast<std::string>();
}

py::object python_with(const Json& json, bool has_tuples) {
  if (json.is_boolean()) return py::bool_(json.get<bool>());
  if (json.is_number_unsigned()) return py::int_(json.get<std::uint64_t>());
  if (json.is_number_integer()) return py::int_(json.get<std::int64_t>());
  if (json.is_number()) return py::float_(json.get<double>());
  if (json.is_string())
    return py::bytes(json.get<std::string>()).attr("decode")("utf-8", "replace");
  if (json.is_array()) {
    py::list items;
    for (const Json& each : json) items.append(python_with(each, has_tuples));
    return has_tuples ? py::object(py::tuple(items)) : py::object(items);
  }
  if (!json.is_object()) return py::none();
  py::dict object;
  for (auto each = json.begin(); each != json.end(); ++each)
    object[python_with(each.key(), false)] = python_with(each.value(), has_tuples);
  return object;
}

Json values_of(py::handle values) {
  Json texts = Json::object();
  for (const auto& [name, value] : py::dict(py::cast<py::object>(values)))
    texts[text_of(name)] =
        py::isinstance<py::float_>(value) ? json_of(value) : Json(text_of(value));
  return texts;
}

Finding as_finding(const Evidence& evidence) {
  return std::visit([](const auto& each) { return Finding(each); }, evidence);
}

Diagnoses diagnoses_of(const py::object& by_rank) {
  Diagnoses diagnoses;
  for (const auto& [rank, each] : py::dict(by_rank))
    diagnoses[rank.cast<int>()] = as<Diagnosis>(each);
  return diagnoses;
}

Warning warning_of(py::handle logged) {
  return {text_of(logged.attr("code")), text_of(logged.attr("seen")),
          as<std::vector<int>>(logged.attr("job_ranks")),
          as<std::optional<std::int64_t>>(logged.attr("step")), text_of(logged.attr("said"))};
}

py::object python_warning(const Warning& warning) {
  return class_of("byzccl._messages", "Logged")(warning.code, warning.step, Json(warning.said),
                                                Json(warning.seen), warning.job_ranks);
}

OnFault on_fault_of(py::handle name) {
  const std::optional<OnFault> known = parse_on_fault(text_of(name));
  BYZCCL_CHECK(known, R"(on_fault must be "warn", "raise" or "raise_if_damaged")");
  return *known;
}

health::Json json_of(py::handle value) { return json_at_depth(value, 0); }

py::object python_of(const health::Json& json) { return python_with(json, /*has_tuples=*/false); }

void announce(const Warning& warning) {
  class_of("byzccl._messages", "announce")(python_warning(warning));
}

py::object construct(const char* module, const char* name, const health::Json& members) {
  return class_of(module, name)(**python_with(members, /*has_tuples=*/true));
}

health::Finding finding_of(py::handle finding) {
  return read_any_finding(finding, std::make_index_sequence<std::size(kFindingNames)>());
}

py::object python_of(const health::Finding& finding) {
  py::dict members;
  const auto write = [&]<class T>(std::string_view name, const T& member) {
    if constexpr (kIsNotice<T>) {
      const std::optional<Notice>& notice = member;
      members[py::str(name)] = notice ? python_of(Finding(*notice)) : py::none();
    } else if (name == "values" || name == "fields") {
      members[py::str(name)] = python_of(joined({}, member));
    } else {
      members[py::str(name)] = python_with(member, /*has_tuples=*/true);
    }
  };
  std::visit([&](auto each) { fields(each, write); }, finding);
  return class_of(kFindingsModule, kFindingNames[finding.index()])(**members);
}

Notice notice_of(py::handle notice) { return read_finding<Notice>(notice); }

CoreReports::CoreReports(const py::handle& reports) {
  for (const py::handle each : reports) {
    if (py::isinstance<Report>(each)) {
      all.push_back(each.cast<const Report*>());
      continue;
    }
    const auto read = []<class T>(py::handle from, const char* name, T& member) {
      const py::object value = from.attr(name);
      member = (py::hasattr(value, "flatten") ? value.attr("flatten")().attr("tolist")() : value)
                   .cast<T>();
    };
    Report& to = copies_.emplace_back();
    all.push_back(&to);
    read(each, "rule", to.rule);
    read(each, "n", to.n);
    read(each, "d", to.d);
    read(each, "participating", to.participating);
    read(each, "failed", to.failed);
    read(each, "enforced", to.enforced);
    read(each, "ranks_per_voter", to.ranks_per_voter);
    read(each, "typical_reach", to.typical_reach);
    read(each, "weights", to.weights);
    read(each, "scores", to.scores);
    read(each, "reach", to.reach);
    read(each, "norms", to.norms);
    read(each, "distances", to.distances);
    read(each, "flagged", to.flagged);
    read(each, "waits", to.waits);
    read(each, "zeros", to.zeros);
    read(each, "step_reach", to.step_reach);
    read(each, "typical_step_reach", to.typical_step_reach);
    read(each, "widening", to.widening);
    read(each, "filtered", to.filtered);
    read(each, "filter_limit", to.filter_limit);
    read(each, "filter_stood_aside", to.filter_stood_aside);
    read(each, "above_ceiling", to.above_ceiling);
    read(each, "ceiling_reach", to.ceiling_reach);
    for (const py::handle bucket : each.attr("buckets"))
      read(bucket, "flagged", to.buckets.emplace_back().flagged);
    for (const py::handle healed : each.attr("healed")) {
      Healed& copy = to.healed.emplace_back();
      read(healed, "owner", copy.owner);
      read(healed, "ranks", copy.ranks);
    }
  }
}

}  // namespace byzccl::torch
