// SPDX-License-Identifier: MIT
#include "csrc/health/settings.hpp"

#include "csrc/health/variables.hpp"

namespace byzccl::health {

Settings resolve_settings(std::optional<std::int64_t> verify_every, std::optional<OnFault> on_fault,
                          bool enforces) {
  constexpr std::int64_t kDefaultPeriod = 100;
  const bool is_omitted = !verify_every;
  if (is_omitted) verify_every = verify_every_of_environment();
  if (!on_fault) on_fault = on_fault_of_environment();
  return {.on_fault = on_fault.value_or(enforces ? OnFault::kThrowIfDamaged : OnFault::kWarn),
          .enforces = enforces,
          .verify_every = verify_every.value_or(kDefaultPeriod),
          .verifies_by_default = is_omitted};
}

}  // namespace byzccl::health
