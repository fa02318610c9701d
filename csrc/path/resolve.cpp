// SPDX-License-Identifier: MIT
#include "csrc/path/resolve.hpp"

#include <byzccl/error.hpp>
#include <byzccl/subgroups.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <fstream>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <string_view>
#include <utility>

#include "csrc/base/environment.hpp"
#include "csrc/base/printable.hpp"
#include "csrc/base/rank_lists.hpp"
#include "csrc/path/fused_table.hpp"

namespace byzccl {
namespace {

void check_ranges(const CommunicatorOptions& options, int ranks) {
  using std::chrono::hours;
  BYZCCL_CHECK(options.timeout.count() > 0 && options.timeout <= hours(24 * 366),
               "timeout must be between 1 ms and 366 days, got ", options.timeout.count(), " ms");
  BYZCCL_CHECK(options.chunk_bytes <= std::size_t{1} << 30,
               "chunk_bytes must be at most 2^30, got ", options.chunk_bytes);
  BYZCCL_CHECK(options.algorithm <= Algorithm::kSketched, "unknown algorithm");
  BYZCCL_CHECK(options.parts >= 1 && options.parts <= 256 && ranks % options.parts == 0,
               "parts must be between 1 and 256 and divide the number of ranks, got ",
               options.parts, " parts, ", ranks, " ranks");
  BYZCCL_CHECK(options.fused <= Fused::kRequire, "unknown value of fused");
  BYZCCL_CHECK(options.integrity <= Integrity::kAudited, "unknown value of integrity");
  BYZCCL_CHECK(options.ranks_per_voter != kRanksOfNode,
               "a transport does not know its nodes: give ranks_per_voter as a number");
  check_ranks_per_voter(options.ranks_per_voter, ranks);
  BYZCCL_CHECK(options.audit_rate >= 0 && options.audit_rate <= 1,
               "audit_rate must be between 0 and 1, got ", options.audit_rate);
  BYZCCL_CHECK(options.first_step >= 0 && options.first_step < std::int64_t{1} << 53,
               "first_step must be between 0 and 2^53, got ", options.first_step);
  FusedTable::parse(options.fused_table, "fused_table");
}

/// Several threads of a communicator warn, so the calls are serialized.
std::function<void(const Warning&)> guarded_warn(const CommunicatorOptions& options) {
  return [options, mutex = std::make_shared<std::mutex>()](const Warning& warning) {
    const std::lock_guard lock(*mutex);
    try {
      give_warning(options, warning);
    } catch (const std::exception&) {  // CommunicatorOptions::warn says that they are ignored.
    }
  };
}

/// It is 0, 1, or the path of a FusedTable file.
std::string fused_variable() { return environment_variable("BYZCCL_FUSED"); }

std::string table_in(const std::string& path) {
  constexpr std::size_t kMaxRead = std::size_t{1} << 20;  // FusedTable enforces the exact limit.
  std::ifstream file(expand_home(path));
  std::string bytes(kMaxRead, '\0');
  file.read(bytes.data(), static_cast<std::streamsize>(bytes.size()));  // A directory sets bad().
  bytes.resize(static_cast<std::size_t>(file.gcount()));
  const auto require = [&](bool holds, std::string_view otherwise) {
    BYZCCL_CHECK(holds,
                 "the environment variable BYZCCL_FUSED must be 0, 1 or the file of a table, ",
                 "got \"", path, "\", which ", otherwise);
  };
  require(file.is_open() && !file.bad(), "cannot be read");
  require(file.eof(), "is too large for one");
  require(printable(bytes).find_first_not_of(' ') != std::string::npos, "is empty");
  require(!bytes.contains('\0'), "is not UTF-8 text");
  return bytes;
}

struct FusedEnvironment {
  Fused automatic = Fused::kAuto;  ///< what Fused::kAuto means
  std::string table;               ///< the text of a FusedTable, or empty
};

/// @throws InvalidArgument if the variable or the table is invalid
FusedEnvironment read_fused_environment() {
  const std::string setting = fused_variable();
  if (setting.empty() || setting == "1") return {};
  if (setting == "0") return {.automatic = Fused::kNever, .table = ""};
  // The ranks compare this text, which must not depend on how their files were saved.
  return {Fused::kAuto, FusedTable::parse(table_in(setting), setting).text()};
}

/// On the host, only a table or Fused::kRequire makes a call try to fuse.
void resolve_fused(Path& path, bool on_device) {
  if (path.fused == Fused::kNever || !path.fused_table.empty()) return;
  FusedEnvironment environment = read_fused_environment();
  path.fused_table = std::move(environment.table);
  if (path.fused != Fused::kAuto) return;
  path.fused = on_device || !path.fused_table.empty() ? environment.automatic : Fused::kNever;
}

}  // namespace

std::string describe_automatic_fused() {
  const FusedEnvironment found = read_fused_environment();
  if (found.automatic == Fused::kNever) return "not used: BYZCCL_FUSED is 0";
  if (found.table.empty()) return "one kernel on each GPU where it can be";
  const std::string ranks = listed(FusedTable::parse(found.table, fused_variable()).ranks());
  return concat("as ", fused_variable(), " says for ", ranks.empty() ? "no number of" : ranks,
                " ranks, else one kernel on each GPU where it can be");
}

Path resolve(const CommunicatorOptions& options, const Platform& platform, const Use& use) {
  check_ranges(options, platform.ranks);
  const bool is_sketched = options.algorithm == Algorithm::kSketched;
  Path path{.algorithm = options.algorithm,
            .integrity = options.integrity,
            .audit_rate = options.integrity == Integrity::kAudited ? options.audit_rate : 0,
            .fused = options.fused,
            .planned = options.planned,
            .parts = options.parts,
            .ranks_per_voter = options.ranks_per_voter,
            .chunk_bytes = options.chunk_bytes != 0 ? options.chunk_bytes
                                                    : worthwhile_bytes(platform.on_device),
            .first_step = options.first_step,
            .timeout = options.timeout,
            .fused_table = options.fused_table,
            .sketch_seed = is_sketched ? options.sketch_seed : std::nullopt,
            .warn = guarded_warn(options),
            .job_ranks = JobRanks(options.job_ranks)};
  resolve_fused(path, platform.on_device);

  path.tests_results = options.tests_results && !path.is_checked();
  path.voters = platform.ranks / path.ranks_per_vector();
  path.subgroups = subgroups_of(options, platform.ranks).subgroups;
  const bool compares_all_ranks = path.ranks_per_vector() == 1 && !path.has_subgroups();
  path.prefers_plans = options.prefers_plans && !options.planned && platform.on_device &&
                       platform.has_sum && !path.is_checked();
  const bool has_plans = options.planned || path.prefers_plans;
  const bool launches_plans = has_plans && platform.on_device;
  path.executor = launches_plans ? ExecutorKind::kPlanned : ExecutorKind::kQueued;
  path.plan_check_has_summaries = has_plans && is_sketched && compares_all_ranks;
  path.uses_plans = launches_plans || path.plan_check_has_summaries;
  // Voters, and the checks of parts, use the result of a bucket before the next one begins.
  const bool may_overlap = !platform.on_device && compares_all_ranks;
  // On a device, only the sketch for a plan check can run beside a sum.
  path.overlaps_sums = is_sketched && (may_overlap || path.plan_check_has_summaries);
  path.sends_ahead = may_overlap && !path.uses_plans;
  path.announces_results = !platform.on_device && !path.has_voters();
  path.sharded_decides_per_bucket = options.planned;
  path.trusts_relays = has_plans;
  // The all-gather pays off only across nodes. It gives an unchecked rank no new power, because as
  // an owner it can already have its own vector selected.
  constexpr int kGpusOfNode = 8;
  path.relays_agreed_buckets = platform.on_device && !path.is_checked() &&
                               path.ranks_per_vector() == 1 && platform.ranks > kGpusOfNode;
  path.splits_transport = has_plans || options.algorithm != Algorithm::kSharded;
  path.may_fuse = path.fused != Fused::kNever && why_not_fused(path, {}).empty();
  // The plans of `sketched` do not depend on addresses.
  path.fuses_in_place = !(has_plans && is_sketched);
  path.confirms_finish = options.algorithm == Algorithm::kRing && !launches_plans;

  Use whole = use;
  whole.lacks_sum = !platform.has_sum;
  whole.is_on_device = platform.on_device;
  check(path, whole);
  return path;
}

}  // namespace byzccl
