// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/own_errors.hpp"

#include <cstdint>
#include <optional>
#include <utility>

namespace byzccl::torch::replicas {

void tell_own_errors(health::Monitor& monitor, const Verifier& verifier) {
  VerifiedOperators own;
  std::optional<std::int64_t> unshared;
  monitor.reporter().block([&] {
    own = verifier.operators();
    unshared = verifier.unshared_error();
  });
  if (own.failed.empty() || monitor.verdicts().is_faulty(monitor.ranks().own)) return;
  std::int64_t count = 0;
  for (const auto& [name, errors] : own.failed) count += errors;
  health::Notice notice{.code = "unshared-errors",
                        .step = unshared,
                        .values = {{"who", monitor.ranks().name({monitor.ranks().own})},
                                   {"count", count},
                                   {"evidence", own.evidence.at(own.failed.begin()->first)}},
                        .is_local = true,
                        .is_only_warning = !unshared,
                        .job_ranks = {monitor.ranks().own_job_rank()}};
  if (unshared) {
    // The warning comes once, but each such error needs an entry.
    notice.fields = {{"errors", count}};
    monitor.reporter().tell_own_damage(std::move(notice));
  } else {
    monitor.reporter().tell(notice);
  }
}

}  // namespace byzccl::torch::replicas
