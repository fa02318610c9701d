// SPDX-License-Identifier: MIT
#include "csrc/health/variables.hpp"

#include "csrc/base/environment.hpp"
#include "csrc/health/json.hpp"
#include "csrc/health/messages.hpp"

namespace byzccl::health {
namespace {

constexpr const char* kEqualOnAllRanks[] = {"BYZCCL_ALGORITHM",       "BYZCCL_FUSED",
                                            "BYZCCL_MAX_CHANNELS",    "BYZCCL_ON_FAULT",
                                            "BYZCCL_SUBGROUP_VOTERS", "BYZCCL_TRUST_CUDA_LAUNCHES",
                                            "BYZCCL_VERIFY_EVERY"};

std::string variable_on(const Json& value, const Json& rank) {
  const std::string text = value.is_string() ? value.get<std::string>() : "";
  return concat(text.empty() ? "not set" : "'" + text + "'", " on rank ", json_text(rank));
}

}  // namespace

const char* name_of(OnFault on_fault) {
  if (on_fault == OnFault::kWarn) return "warn";
  return on_fault == OnFault::kThrow ? "raise" : "raise_if_damaged";
}

std::optional<OnFault> parse_on_fault(const std::string& name) {
  for (const OnFault each : {OnFault::kWarn, OnFault::kThrow, OnFault::kThrowIfDamaged}) {
    if (name == name_of(each)) return each;
  }
  return std::nullopt;
}

std::optional<OnFault> on_fault_of_environment() {
  const std::string text = environment_variable("BYZCCL_ON_FAULT");
  BYZCCL_CHECK(text.empty() || parse_on_fault(text),
               "BYZCCL_ON_FAULT must be one of warn, raise, raise_if_damaged, got '", text, "'");
  return parse_on_fault(text);
}

std::optional<std::int64_t> verify_every_of_environment() {
  constexpr std::size_t kMostDigits = 18;
  const std::string text = environment_variable("BYZCCL_VERIFY_EVERY");
  if (text.empty()) return std::nullopt;
  const bool is_number =
      text.size() <= kMostDigits && text.find_first_not_of("0123456789") == std::string::npos;
  BYZCCL_CHECK(is_number, "BYZCCL_VERIFY_EVERY must be a number of steps, got '", text, "'");
  return std::stoll(text);
}

std::vector<Warning> compare_variables(
    recovery::KeyStore& store, const std::function<std::int64_t(const std::string&)>& increment,
    int job_rank, int size) {
  Json own{{"rank", job_rank}};
  std::vector<std::string> keys{"variables", "variables/count"};
  for (const char* const name : kEqualOnAllRanks) {
    own[name] = environment_variable(name);
    keys.push_back(concat("variables/", name));
  }
  std::vector<Warning> warnings;
  try {
    const Json first = parse_json(store.put_first("variables", json_text(own)));
    for (const char* const name : kEqualOnAllRanks) {
      if (json_text(own[name]) == json_text(field(first, name))) continue;
      if (store.put_first(concat("variables/", name), concat(job_rank)) != concat(job_rank))
        continue;
      warnings.push_back(make_warning(
          "variable-differs", {{"name", name},
                               {"here", variable_on(own[name], job_rank)},
                               {"there", variable_on(field(first, name), field(first, "rank"))}}));
    }
    if (increment("variables/count") == size) store.remove(keys);
  } catch (const Error&) {  // The next check reports a store that has failed.
  }
  return warnings;
}

}  // namespace byzccl::health
