// SPDX-License-Identifier: MIT
// The advice on checkpoints, as warnings, errors, `top` and `report` give it.

#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "csrc/health/json.hpp"

namespace byzccl::health {

/// The beginning of a checked step, in each unit by which a checkpoint can be chosen.
struct Moment {
  std::int64_t step = 0;
  std::optional<double> time = std::nullopt;  ///< a Unix time before the step's update
  std::optional<std::int64_t> optimizer_step = std::nullopt;  ///< the updates of the model so far

  /// The stages of a pipeline may count different numbers of reductions.
  bool is_after(const Moment& other) const;
  std::string text() const;
  bool operator==(const Moment&) const = default;
};

/// A Moment is an array of its three members.
void to_json(Json& json, const Moment& moment);
void from_json(const Json& json, Moment& moment);

/// A fault that only some checks show, so that it may be older than the last clean step.
struct RareFault {
  std::int64_t errors = 0;
  std::int64_t checks = 0;  ///< those after the first error, which would bias the rate
  std::int64_t step = 0;    ///< how far back the fault may reach
  std::optional<std::int64_t> optimizer_step = std::nullopt;
};
BYZCCL_JSON_FIELDS(RareFault, errors, checks, step, optimizer_step)

double unix_time();
/// Rounds down, so that the text is never later than the time.
std::string date_of(double seconds);

/// Says where to restart, given the last clean step.
std::string restart_advice(const std::optional<Moment>& clean, bool has_device);

// Each of these returns a remark to follow that advice, or an empty text.

std::string rarity(const std::optional<RareFault>& fault);
std::string caveat(const std::string& not_covered);
/// It applies if the advice could only count reductions, of which an update has `reductions`.
std::string unit_of_steps(const std::optional<Moment>& clean, std::int64_t reductions);

}  // namespace byzccl::health
