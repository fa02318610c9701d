// SPDX-License-Identifier: MIT
#include "csrc/health/advice.hpp"

#include <algorithm>
#include <array>
#include <byzccl/error.hpp>
#include <chrono>
#include <ctime>

namespace byzccl::health {

bool Moment::is_after(const Moment& other) const {
  if (!optimizer_step || !other.optimizer_step) return step > other.step;
  return *optimizer_step > *other.optimizer_step;
}

std::string Moment::text() const {
  return optimizer_step ? "optimizer step " + std::to_string(*optimizer_step)
                        : "step " + std::to_string(step);
}

void to_json(Json& json, const Moment& moment) {
  json = Json::array({moment.step, moment.time, moment.optimizer_step});
}

void from_json(const Json& json, Moment& moment) {
  json.at(0).get_to(moment.step);
  json.at(1).get_to(moment.time);
  json.at(2).get_to(moment.optimizer_step);
}

double unix_time() {
  return std::chrono::duration<double>(std::chrono::system_clock::now().time_since_epoch()).count();
}

std::string date_of(double seconds) {
  const auto whole = static_cast<std::time_t>(seconds > 0 ? std::min(seconds, 0x1p35) : 0);
  std::tm parts{};
  gmtime_r(&whole, &parts);
  std::array<char, 32> text{};
  std::strftime(text.data(), text.size(), "%Y-%m-%d %H:%M:%S UTC", &parts);
  return text.data();
}

std::string restart_advice(const std::optional<Moment>& clean, bool has_device) {
  const char* const start =
      has_device ? "Restart without it, from a checkpoint" : "Restart from a checkpoint";
  if (!clean) {
    return concat(start, " that was saved before ",
                  has_device ? "this host joined the job" : "the job began on these hosts",
                  ": no passed check is on record");
  }
  const std::string said =
      concat(start, " of ", clean->text(), " or earlier, when all ranks last passed a check");
  return clean->time ? concat(said, " (saved before ", date_of(*clean->time), ")") : said;
}

std::string rarity(const std::optional<RareFault>& fault) {
  if (!fault) return "";
  return concat(". The fault recurred in only ", fault->errors, " of ", fault->checks,
                " checks, so it may have passed earlier ones, and may reach back to ",
                Moment{fault->step, std::nullopt, fault->optimizer_step}.text());
}

std::string caveat(const std::string& not_covered) {
  return not_covered.empty() ? "" : ". The checks have not covered " + not_covered;
}

std::string unit_of_steps(const std::optional<Moment>& clean, std::int64_t reductions) {
  if (!clean || clean->step == 0 || clean->optimizer_step || reductions <= 1) return "";
  return concat(". These steps count reductions, of which this job has about ", reductions,
                " for each step of its optimizer");
}

}  // namespace byzccl::health
