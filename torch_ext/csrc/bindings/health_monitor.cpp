// SPDX-License-Identifier: MIT
// Binds the monitor, its record and its messages, and implements the conversions of health.hpp.

#include "torch_ext/csrc/bindings/health.hpp"

#include <pybind11/stl/filesystem.h>

#include <memory>
#include <string>
#include <type_traits>
#include <utility>

#include "csrc/health/inspections/saves.hpp"
#include "csrc/health/monitor.hpp"
#include "csrc/health/state_limits.hpp"
#include "csrc/health/variables.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch {
namespace {

using namespace health;  // NOLINT(google-build-using-namespace)
using health::Verdict;
using Path = std::filesystem::path;
using ReleasingGil = py::call_guard<py::gil_scoped_release>;

constexpr const char* kFindingsModule = "byzccl._monitor.findings";

py::object class_of(const char* module, const char* name) {
  return py::module_::import(module).attr(name);
}

/// A path may have bytes that are no UTF-8.
std::string text_of(py::handle value) {
  return py::str(value).attr("encode")("utf-8", "backslashreplace").cast<std::string>();
}

constexpr int kMostDepth = 64;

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

template <class T>
T as(py::handle value) {
  if constexpr (std::is_same_v<T, std::vector<int>>) {  // The ranks may be the keys of a dict.
    return json_of(py::list(py::cast<py::object>(value))).get<T>();
  } else {
    return json_of(value).get<T>();
  }
}

/// A message shows each value as str() does, except that it may round a float.
Json values_of(py::handle values) {
  Json texts = Json::object();
  for (const auto& [name, value] : py::dict(py::cast<py::object>(values)))
    texts[text_of(name)] =
        py::isinstance<py::float_>(value) ? json_of(value) : Json(text_of(value));
  return texts;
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

Evidence evidence_in(const Finding& finding) {
  if (const auto* const passed = std::get_if<Passed>(&finding)) return *passed;
  if (const auto* const failed = std::get_if<Failed>(&finding)) return *failed;
  return std::get<NotCovered>(finding);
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

py::object python_moment(const std::optional<Moment>& moment) {
  if (!moment) return py::none();
  return class_of("byzccl._monitor.advice", "Moment")(*python_of(Json(*moment)));
}

py::object python_verdict(const Verdict& verdict) {
  return construct("byzccl._base.verdict", "Verdict", verdict);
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

/// These two convert a byzccl._messages.Logged.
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

std::shared_ptr<recovery::KeyStore> store_of(const py::object& store) {
  return {kept_alive(store), &store.cast<TimedStore&>()};
}

/// `current` returns a byzccl._base.ranks.Ranks with the same numbers as `given`.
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

/// Calls a byzccl._monitor.monitor.Host, which it holds weakly, because the garbage collector does
/// not see the references of C++.
class PythonHost : public Host {
 public:
  explicit PythonHost(const py::object& host) : host_(host) {}

  Ranks ranks() const {
    return ranks_through(host().attr("ranks"), [this] { return py::object(host().attr("ranks")); });
  }

  Language language() const override { return Language::kPython; }
  void log(const Warning& warning, Level level) override {
    class_of("byzccl._messages", "emit")(python_warning(warning), static_cast<int>(level));
  }
  void block(const std::function<void()>& work) override {
    if (PyGILState_Check() == 0) return work();
    const py::gil_scoped_release release;
    work();
  }
  void deliver_mail() override { host().attr("deliver_mail")(); }
  bool has_rule() override { return !host().attr("gradients").is_none(); }
  bool exclude(int row) override {
    return has_rule() && host().attr("gradients").attr("exclude")(row).cast<bool>();
  }
  void include(int row) override {
    if (has_rule()) host().attr("gradients").attr("include")(row);
  }
  bool has_shards() override { return host().attr("has_shards")().cast<bool>(); }
  std::int64_t reductions_per_update() override {
    return host().attr("reductions_per_update")().cast<std::int64_t>();
  }
  void watch_saves() override { host().attr("watch_saves")(); }
  Metrics metrics() override {
    Metrics all;
    for (const py::handle of_source : host().attr("metrics")()) {
      for (const auto& [name, value] : py::dict(py::cast<py::object>(of_source)))
        all[name.cast<std::string>()] += value.cast<double>();
    }
    return all;
  }
  Counters counters() override {
    Counters all;
    for (const auto& [name, value] : py::dict(host().attr("counters")()))
      all[name.cast<std::string>()] = value.cast<std::int64_t>();
    return all;
  }
  void resume(const Counters& counters, bool has_loaded) override {
    py::dict all;
    for (const auto& [name, value] : counters) all[py::str(name)] = value;
    host().attr("resume")(all, has_loaded);
  }
  void before_stop(std::int64_t step) override { host().attr("before_stop")(step); }
  Json log_header() override { return json_of(host().attr("log_header")()); }
  Path own_log(const Path& path) override { return host().attr("own_log")(path).cast<Path>(); }
  void repeat_entries(std::int64_t since) override { host().attr("repeat_entries")(since); }

 private:
  py::object host() const {
    py::object alive = host_();
    if (alive.is_none()) throw Error("the monitor's job has ended");
    return alive;
  }

  py::weakref host_;
};

struct PythonMonitor : PythonHost, Monitor {
  explicit PythonMonitor(const py::object& given)
      : PythonHost(given), Monitor(*this, PythonHost::ranks()) {}
};

/// Runs a call that may stop the job. Python's error has the last clean step in all units.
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

void bind_files(py::module_& m) {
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
        return py::make_tuple(py::set(python_of(Json(list.hosts))), Json(list.invalid));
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
      .def("failing", &Record::failing)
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

void bind_monitor(py::module_& m) {
  using Step = std::int64_t;
  py::class_<Monitor, std::shared_ptr<Monitor>>(m, "Monitor")
      .def(py::init([](const py::object& host) {
             return std::shared_ptr<Monitor>(std::make_shared<PythonMonitor>(host));
           }),
           py::arg("host"))
      .def_property_readonly("record", &Monitor::record)
      .def_property_readonly("log", &Monitor::shared_log)
      .def_property(
          "heartbeat", [](const Monitor& x) { return x.heartbeat.count(); },
          [](Monitor& x, double seconds) { x.heartbeat = std::chrono::duration<double>(seconds); })
      .def_property_readonly("checks", &Monitor::checks)
      .def_property_readonly("longest_delay", &Monitor::longest_delay)
      .def_property_readonly("last_attempt",
                             [](const Monitor& x) { return joined({}, x.last_attempt()); })
      .def(
          "preset", [](Monitor& x, const py::object& settings) { x.preset(settings_of(settings)); },
          py::arg("settings"))
      .def(
          "configure",
          [](Monitor& x, const py::object& settings) { x.configure(settings_of(settings)); },
          py::arg("settings"))
      .def("recall_faults", &Monitor::recall_faults, py::arg("log"))
      .def(
          "connect",
          [](Monitor& x, const py::object& store, const py::object& mail, bool reads) {
            x.connect(store_of(store), store_of(mail), reads);
          },
          py::arg("store"), py::arg("mail"), py::arg("reads"))
      .def("open_log", &Monitor::open_log, py::arg("path"))
      .def("start_log", &Monitor::start_log)
      .def("note_shards", &Monitor::note_shards)
      .def("begin_findings", &Monitor::begin_findings, py::arg("step"))
      .def("end_findings", &Monitor::end_findings, py::arg("step"))
      .def("before_action", [](Monitor& x) { return python_verdicts(x.before_action()); })
      .def(
          "note_handled",
          [](Monitor& x, const Json& verdict) { x.note_handled(verdict.get<Verdict>()); },
          py::arg("verdict"))
      .def(
          "act", [](Monitor& x, bool stops) { may_stop(x, [&] { x.act(stops); }); },
          py::arg("may_stop"))
      .def("stop_if_damaged", [](Monitor& x) { may_stop(x, [&] { x.stop_if_damaged(); }); })
      .def(
          "close",
          [](Monitor& x, const py::object& error, bool is_stop, bool stops) {
            const auto warning = error.is_none() ? std::nullopt : std::optional(warning_of(error));
            may_stop(x, [&] { x.close(warning, is_stop, stops); });
          },
          py::arg("error"), py::arg("is_stop"), py::arg("may_stop"))
      .def("take", &Monitor::take, py::arg("source"), py::arg("finding"),
           py::arg("is_of_subgroup") = false)
      .def_property_readonly("has_stopped", &Monitor::has_stopped)
      .def_property_readonly("has_seen_bypass", &Monitor::has_seen_bypass)
      .def(
          "tell",
          [](Monitor& x, const py::object& notice) { return x.tell(read_finding<Notice>(notice)); },
          py::arg("notice"))
      .def(
          "record_warning",
          [](Monitor& x, const py::object& logged) {
            const Warning warning = warning_of(logged);
            warning.code == "step-failed" ? x.record_failure(warning) : x.record_warning(warning);
          },
          py::arg("warning"))
      .def(
          "write",
          [](Monitor& x, const std::string& event, const py::kwargs& given) {
            x.write(event, json_of(given));
          },
          py::arg("event"))
      .def("note_repair", &Monitor::note_repair, py::arg("step"), py::arg("rank"), py::arg("place"))
      .def(
          "note_check",
          [](Monitor& x, const Json& moment, Step delay) {
            x.note_check(moment.get<std::optional<Moment>>(), delay);
          },
          py::arg("moment"), py::arg("delay") = 0)
      .def("take_inspection", &Monitor::take_inspection, py::arg("source"), py::arg("step"),
           py::arg("findings"), py::arg("is_extra"))
      .def(
          "miss_inspections",
          [](Monitor& x, const std::vector<std::string>& sources, const Finding& missed) {
            x.miss_inspections(sources, std::get<Missed>(missed));
          },
          py::arg("sources"), py::arg("missed"))
      .def(
          "conclude",
          [](Monitor& x, Step step, const Finding& devices, const std::vector<std::string>& names) {
            x.conclude(step, evidence_in(devices), names);
          },
          py::arg("step"), py::arg("devices"), py::arg("inspections"))
      .def(
          "verdict",
          [](const Monitor& x, int rank) {
            const std::optional<Verdict> verdict = x.verdict(rank);
            return verdict ? python_verdict(*verdict) : py::none();
          },
          py::arg("rank"))
      .def("is_faulty", &Monitor::is_faulty, py::arg("rank"))
      .def(
          "verdict_of",
          [](const Monitor& x, Step step, int rank, const Json& diagnosis,
             const py::object& among) {
            return python_verdict(
                x.verdict_of(step, rank, diagnosis.get<Diagnosis>(), ranks_of(among)));
          },
          py::arg("step"), py::arg("rank"), py::arg("diagnosis"), py::arg("among"))
      .def(
          "publish",
          [](Monitor& x, Step step, const py::object& diagnoses, const py::object& subjects,
             const py::object& among) {
            return python_verdicts(x.publish(step, diagnoses_of(diagnoses),
                                             as<std::vector<int>>(subjects),
                                             among.is_none() ? x.ranks() : ranks_of(among)));
          },
          py::arg("step"), py::arg("diagnoses"), py::arg("subjects") = py::tuple(),
          py::arg("among") = py::none())
      .def(
          "list_hosts",
          [](Monitor& x, const Json& verdicts, const std::optional<Path>& path) {
            x.list_hosts(verdicts.get<std::vector<Verdict>>(), path);
          },
          py::arg("verdicts"), py::arg("path"))
      .def("release", &Monitor::release, py::arg("rank"))
      .def("release_collective", &Monitor::release_collective)
      .def("known_faults",
           [](const Monitor& x) {
             return python_with(Json::array({x.known_faults(), x.listed_hosts()}), true);
           })
      .def("metrics",
           [](const Monitor& x) {
             py::dict all;
             for (const auto& [name, value] : x.metrics()) all[py::str(name)] = value;
             return all;
           })
      .def("saved", [](const Monitor& x) { return python_with(x.saved(), /*has_tuples=*/true); })
      .def(
          "load",
          [](Monitor& x, Step step, const Json& state) { x.load(step, state.get<Saved>()); },
          py::arg("step"), py::arg("state"))
      .def(
          "resume", [](Monitor& x, const Json& state) { x.resume(state.get<Saved>()); },
          py::arg("state"))
      .def("note_judged", &Monitor::note_judged, py::arg("step"), py::arg("has_passed"))
      .def("regroup",
           [](Monitor& x) { x.regroup(static_cast<PythonMonitor&>(x).PythonHost::ranks()); })
      .def("align", &Monitor::align, py::arg("has_resumed"))
      .def("rewind", &Monitor::rewind, py::arg("step"));
  py::class_<Saves>(m, "Saves")
      .def(py::init<>())
      .def(
          "before_save",
          [](Saves& saves, Monitor& x, bool is_model, Step step, Step update, bool may_be_load,
             const py::object& search, const py::object& reports) {
            const Saves::Part part = is_model ? Saves::Part::kModel : Saves::Part::kState;
            const auto found = [&] { return search().cast<std::optional<Damage>>(); };
            const auto sums = [&](bool may_wait) {
              Saves::Sums all;
              for (const auto& [number, report] :
                   reports(may_wait).cast<std::vector<std::pair<Step, py::object>>>()) {
                all.emplace_back(number, CoreReports(py::make_tuple(report)).all.front()->check);
              }
              return all;
            };
            std::optional<Step> wrong;
            may_stop(x, [&] {
              wrong = saves.before_save(x, {part, step, update, may_be_load}, found, sums);
            });
            return wrong;
          },
          py::arg("monitor"), py::arg("is_model"), py::arg("step"), py::arg("update"),
          py::arg("may_be_load"), py::arg("search"), py::arg("reports"));
  m.def(
      "resolve_settings",
      [](std::optional<Step> verify_every, const py::object& on_fault, bool enforces) {
        const auto given = on_fault.is_none() ? std::nullopt : std::optional(on_fault_of(on_fault));
        const Settings settings = resolve_settings(verify_every, given, enforces);
        return std::tuple(settings.verify_every, settings.verifies_by_default,
                          name_of(settings.on_fault));
      },
      py::arg("verify_every"), py::arg("on_fault"), py::arg("enforces"));
}

}  // namespace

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

health::Ranks ranks_of(py::handle ranks) {
  return ranks_through(ranks, [kept = kept_alive(py::cast<py::object>(ranks))] { return *kept; });
}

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

void bind_health_monitor(py::module_& m) {
  py::register_local_exception_translator(&translate_health_error);
  bind_messages(m);
  bind_advice(m);
  bind_files(m);
  bind_record(m);
  bind_monitor(m);
}

}  // namespace byzccl::torch
