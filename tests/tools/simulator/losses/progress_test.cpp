// SPDX-License-Identifier: MIT
// Tests how a rank interprets the others' progress in the rendezvous after a loss.

#include "csrc/recovery/progress.hpp"

#include <byzccl/error.hpp>
#include <numeric>
#include <optional>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "tests/tools/simulator/losses/job_store.hpp"

namespace byzccl::test::progress_test {
namespace {

using recovery::Ends;
using recovery::Progress;

constexpr Progress kLacks{4, false};
constexpr Progress kHas{4, true};
constexpr Progress kAhead{5, false};

/// Looks for ranks that have exited, on behalf of rank 0, which has the result.
Ends seen(int settled_by_1, std::optional<Progress> of_2, bool has_2_ended = false) {
  JobStore job(0);
  RankStore store(job, "",
                  [&](const std::string& key, const std::string& word) { job.words[key] = word; });
  const recovery::Meeting left{{0, 1, 2}};
  recovery::write_progress(store, left, 0, kHas);
  store.put(recovery::ended_key(1), std::to_string(settled_by_1));
  if (of_2) recovery::write_progress(store, left, 2, *of_2);
  if (has_2_ended) store.put(recovery::ended_key(2), "4");
  return recovery::look_for_ends(store, left, kHas);
}

TEST_CASE("a rank that has ended with the result is believed unless another contradicts it") {
  CHECK(seen(5, kHas) == Ends::kAllHeard);
  CHECK(seen(5, kAhead) == Ends::kAllHeard);
  CHECK(seen(5, std::nullopt, true) == Ends::kAllHeard);
  CHECK(seen(5, std::nullopt) == Ends::kSomeSilent);
  CHECK(seen(5, kLacks) == Ends::kNone);
  CHECK(seen(4, kHas) == Ends::kNone);
  CHECK(seen(6, kAhead) == Ends::kNone);  // rank 1 cannot have got there without rank 0
}

TEST_CASE("a rank goes by its own progress, whatever the store says about it") {
  CHECK(recovery::stands({kHas, kHas}, kHas));
  CHECK(!recovery::stands({kHas, kHas}, kLacks));
  CHECK_THROWS_AS(recovery::stands({kHas, kAhead}, kLacks), Error);
}

TEST_CASE("the survivors of a large group learn each other's progress from a few short keys") {
  JobStore job(0);
  RankStore store(job, "",
                  [&](const std::string& key, const std::string& word) { job.words[key] = word; });
  recovery::Meeting meeting{std::vector<int>(1000)};
  std::iota(meeting.left.begin(), meeting.left.end(), 0);
  CHECK(meeting.prefix().size() < 32);
  recovery::Meeting other = meeting;
  ++other.left.back();
  CHECK(other.prefix() != meeting.prefix());

  const Progress odd = GENERATE(kLacks, kHas, kAhead);
  for (const int rank : meeting.left) {
    recovery::write_progress(store, meeting, rank, rank == 700 ? odd : kHas);
  }
  const std::vector<Progress> of_all = recovery::progress_of_all(store, meeting, kHas);
  const bool all_have_result = odd.has_result || odd.settled == kAhead.settled;
  CHECK(of_all.size() <= 2);
  CHECK(recovery::stands(of_all, kHas) == all_have_result);
  CHECK(recovery::look_for_ends(store, meeting, kHas) == Ends::kNone);
  recovery::write_end(store, 300, 1001, kAhead.settled);
  CHECK(recovery::look_for_ends(store, meeting, kHas) ==
        (all_have_result ? Ends::kAllHeard : Ends::kNone));
}

}  // namespace
}  // namespace byzccl::test::progress_test
