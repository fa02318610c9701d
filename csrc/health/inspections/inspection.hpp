// SPDX-License-Identifier: MIT
// An inspection looks at the model in each periodic check, and no step is clean unless it passes.
// Each rank makes a report, one rank merges the reports of all, and each rank judges the result.
// That needs no collective, so it cannot stall ranks that take different numbers of steps.

#pragma once

#include <cstdint>
#include <deque>
#include <exception>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <unordered_map>
#include <utility>
#include <variant>
#include <vector>

#include "csrc/health/findings.hpp"
#include "csrc/health/json.hpp"

namespace byzccl::health {

class Confirmation;
class Monitor;

/// Ranks that have reported the same may share one object.
template <class Report>
using ByRank = std::map<int, const Report*>;
using TextsByRank = std::map<int, std::string_view>;
/// Returns a rank's details, which stay valid during the merge. If they have not arrived, it
/// returns nothing. The merge's result is then dropped, and it runs again.
using FetchDetails = std::function<std::optional<std::string_view>(int rank)>;

/// @throws Json::exception unless `text` holds a T
template <class T>
T from_text(std::string_view text) {
  return parse_json(text).get<T>();
}

/// Parses the texts of the ranks. It parses equal ones only once, so that a large job parses few.
/// An empty text gives a default Report.
template <class Report>
class ParsedReports {
 public:
  explicit ParsedReports(const TextsByRank& texts) {
    std::unordered_map<std::string_view, const Report*> known;
    for (const auto& [rank, text] : texts) {
      const Report*& report = known[text];
      if (report == nullptr)
        report = &distinct_.emplace_back(text.empty() ? Report() : from_text<Report>(text));
      by_rank.emplace_hint(by_rank.end(), rank, report);
    }
  }
  ParsedReports(const ParsedReports&) = delete;
  ParsedReports& operator=(const ParsedReports&) = delete;

  ByRank<Report> by_rank;

 private:
  std::deque<Report> distinct_;
};

/// An inspection of either language. Its reports and results are the texts that the store carries.
struct Inspection {
  struct Texts {
    std::string report;
    /// A long text, which is fetched only if merge() asks for it. `report` must have its hash.
    std::string details = {};
  };
  using Judge = std::function<Findings(std::int64_t step, const std::string& merged)>;

  std::string name;
  /// It may wait for the device. If it throws, the check counts as missed.
  std::function<Texts(std::int64_t step)> report = {};
  /// It must change nothing, so that any rank can do it for all.
  std::function<std::string(const TextsByRank& reports, const FetchDetails& fetch)> merge = {};
  Judge judge = {};
  /// Whether check_model() runs it too.
  bool is_in_model_check = false;
  /// Judges a result after which no repair can save the model. Only kFiniteValues has it.
  Judge ruin = {};
  /// Only a comparison of replicas has these two. `confirm` judges the check that has waited, by
  /// the result of a later comparison if there is one.
  Confirmation* confirmation = nullptr;
  std::function<Findings(const std::optional<std::string>& later)> confirm = {};
};

/// Makes an Inspection of functions that take and return structs.
template <class Report, class Merged>
Inspection typed_inspection(
    std::string name, std::function<Report(std::int64_t step, std::string& details)> report,
    std::function<Merged(const ByRank<Report>& reports, const FetchDetails& fetch)> merge,
    std::function<Findings(std::int64_t step, const Merged& merged)> judge) {
  Inspection made{std::move(name)};
  made.report = [report](std::int64_t step) {
    Inspection::Texts own;
    own.report = json_text(report(step, own.details));
    return own;
  };
  made.merge = [merge](const TextsByRank& texts, const FetchDetails& fetch) {
    return json_text(merge(ParsedReports<Report>(texts).by_rank, fetch));
  };
  made.judge = [judge](std::int64_t step, const std::string& merged) {
    return judge(step, from_text<Merged>(merged));
  };
  return made;
}

/// There is no result, because the ranks did not meet, or because an inspection has failed.
struct NoResult {
  std::string reason = "no report has arrived";
};
using TextsByName = std::map<std::string, std::string>;
/// The reports of one rank, or the merged results, by the names of the inspections.
using Inspected = std::variant<NoResult, TextsByName>;
void to_json(Json& json, const Inspected& inspected);
/// It throws nothing.
void from_json(const Json& json, Inspected& inspected);

/// Runs several inspections as one. No error of a report or a merge reaches the training.
struct Inspections {
  struct Reports {
    Inspected reports;
    std::string details;  ///< what FetchDetails must return for this rank
  };

  Monitor& monitor;
  std::vector<Inspection> all;
  /// Returns the message of the exception that is being handled. It rethrows one that must reach
  /// the program, such as that of a signal handler in Python.
  std::function<std::string(const std::exception&)> explain;
  /// Whether a part of the model cannot be inspected, so that no step is clean.
  bool is_incomplete = false;

  Inspections only(const std::function<bool(const Inspection&)>& is_kept) const;
  /// Returns the comparisons of replicas whose differences wait for a confirmation.
  Inspections waiting() const;

  /// Call it while no operator is verified.
  Reports report(std::int64_t step) const;
  Inspected merge(const ByRank<Inspected>& reports, const FetchDetails& fetch) const;
  /// Gives the findings to the monitor, and returns whether all inspections have passed.
  /// @param is_extra  as in Checks::take_inspection()
  bool judge(std::int64_t step, const Inspected& merged, bool is_extra) const;
  /// Ends a check, given what it has found about the devices.
  void conclude(std::int64_t step, const Evidence& devices) const;

  /// Judges the waiting() comparisons by their `later` results, or else by their first, and ends
  /// their check.
  void confirm(const TextsByName& later = {}) const;
  /// No update follows, so the waiting() differences get their warning, but stop nothing.
  void before_close() const;
};

}  // namespace byzccl::health
