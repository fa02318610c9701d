// SPDX-License-Identifier: MIT
#include "csrc/health/warning_entries.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <utility>

#include "csrc/health/advice.hpp"
#include "csrc/health/messages.hpp"

namespace byzccl::health {
namespace {

constexpr std::size_t kMostKinds = 4096;
constexpr std::size_t kMostWaiting = 256;
constexpr std::size_t kMostRanksOfWarning = 256;
constexpr std::size_t kMostCharacters = 4000;
/// The ranks forward at most so many different warnings with one code and count in kRepeatPause.
constexpr std::size_t kTopics = 16;

/// Repetitions of a warning differ in their steps, times and counts.
std::string kind_of(const Json& fields) {
  std::string seen = fields.at("seen").get<std::string>();
  std::erase_if(seen, [](char each) { return each >= '0' && each <= '9'; });
  return fields.at("code").get<std::string>() + json_text(fields.at("job_ranks")) + seen;
}

}  // namespace

Json warning_fields(const Warning& warning, int reported_by, std::int64_t count) {
  std::vector<int> ranks = warning.job_ranks;
  ranks.resize(std::min(ranks.size(), kMostRanksOfWarning));
  return joined(warning.step ? Json{{"step", *warning.step}} : Json(),
                {{"code", warning.code},
                 {"said", warning.said.substr(0, kMostCharacters)},
                 {"seen", warning.seen.substr(0, kMostCharacters)},
                 {"job_ranks", ranks},
                 {"reported_by", reported_by},
                 {"count", count}});
}

std::string topic_of(const Json& fields) {
  const auto period = static_cast<std::int64_t>(unix_time()) / kRepeatPause.count();
  return concat(fields.at("code").get<std::string>(), "/",
                std::hash<std::string>()(kind_of(fields)) % kTopics, "/",
                json_text(fields.at("count")).size(), "/", period);
}

void WarningEntries::note(const std::string& code) {
  if (message_of(code).alarm.empty()) return;
  const std::lock_guard lock(mutex_);
  alarms_.insert(code);
}

std::size_t WarningEntries::alarms() const {
  const std::lock_guard lock(mutex_);
  return alarms_.size();
}

void WarningEntries::add(const Warning& warning, int job_rank) {
  note(warning.code);
  Json fields = warning_fields(warning, job_rank, 0);
  const std::lock_guard lock(mutex_);
  if (seen_.size() >= kMostKinds) {
    seen_.clear();
    written_.clear();
  }
  Occurrences& seen = seen_[kind_of(fields)];
  const auto now = std::chrono::steady_clock::now();
  fields["count"] = ++seen.count;
  if (!is_due(Repeat::kTenfold, seen.count) && now <= seen.written_at + kRepeatPause) return;
  seen.written_at = now;
  if (waiting_.size() == kMostWaiting) waiting_.pop_front();
  waiting_.push_back(std::move(fields));
}

bool WarningEntries::has_waiting() const {
  const std::lock_guard lock(mutex_);
  return !waiting_.empty();
}

std::deque<Json> WarningEntries::take(bool writes) {
  const std::lock_guard lock(mutex_);
  for (const Json& fields : waiting_) {
    if (writes) written_[kind_of(fields)] = {fields.at("count").get<std::int64_t>()};
  }
  return std::exchange(waiting_, {});
}

std::optional<Json> WarningEntries::receive(const Json& sent) {
  Warning warning;
  Json fields;
  try {
    sent.at("code").get_to(warning.code);
    sent.at("said").get_to(warning.said);
    sent.at("seen").get_to(warning.seen);
    const auto integer = [](const Json& value) {  // The conversion of a huge float is undefined.
      BYZCCL_CHECK(value.is_number_integer(), "an integer is needed");
      return value.get<std::int64_t>();
    };
    for (const Json& rank : sent.at("job_ranks"))
      warning.job_ranks.push_back(static_cast<int>(integer(rank)));
    if (!field(sent, "step").is_null()) warning.step = integer(sent.at("step"));
    fields = warning_fields(warning, static_cast<int>(integer(sent.at("reported_by"))),
                            integer(sent.at("count")));
    note(warning.code);
  } catch (const std::exception&) {
    return std::nullopt;
  }
  const std::lock_guard lock(mutex_);
  const auto own = written_.find(kind_of(fields));
  const bool is_news = own == written_.end() || fields.at("count") > own->second.count ||
                       std::chrono::steady_clock::now() > own->second.written_at + kRepeatPause;
  if (!is_news) return std::nullopt;
  return std::make_optional<Json>(std::move(fields));
}

void WarningEntries::end_run() {
  const std::lock_guard lock(mutex_);
  seen_.clear();
  written_.clear();
}

}  // namespace byzccl::health
