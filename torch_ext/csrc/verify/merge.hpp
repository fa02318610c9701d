// SPDX-License-Identifier: MIT
// What each rank posts about its checks, and how one rank merges that into the answer for all.
//
// A post has digests. The merge asks for details only where those differ, and a check is complete
// once it lacks none. summary_store.cpp describes how the posts and the answer travel.

#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "torch_ext/csrc/verify/collective_records.hpp"
#include "torch_ext/csrc/verify/verdicts.hpp"

namespace byzccl::torch::verify {

enum class Topic : std::uint8_t { kCollectives, kMessages, kAttachment };
/// The step of a check, and a topic.
using CheckPart = std::pair<std::int64_t, Topic>;
using PartTexts = std::map<CheckPart, std::string>;

std::string text_of_parts(const PartTexts& parts);

/// One rank's results of the checks that are not complete.
struct Post {
  Summary summary;
  /// The step and the outcome. They are posted again, for a rank whose store has failed then.
  std::pair<std::int64_t, std::string> last_wrong;
  PartTexts digests = {};
  PartTexts details = {};  ///< those for which a merge has asked

  std::string text() const;
};

/// What all ranks learn from one merge.
struct MergedChecks {
  struct Check {
    std::int64_t step = 0;
    std::string outcome;  ///< CollectiveOutcome::text()
    std::optional<std::string> attachment = {};
  };

  std::string failure = {};  ///< why the posts could not be read
  std::int64_t began = 0;    ///< the step in which the merge has begun
  Summary summary = {};      ///< Its step is that of the latest complete check.
  std::vector<Check> checks = {};
  PartTexts requests = {};  ///< Each has a bit for every rank.

  void ask(int rank, const CheckPart& part);
  bool asks(int rank, const CheckPart& part) const;
  std::string text() const;
  static MergedChecks parse(std::string_view text);
};

class CheckMerge {
 public:
  struct Scope {
    std::int64_t step = 0;
    std::int64_t complete = -1;                   ///< the latest check that all ranks have taken in
    std::vector<int> ranks = {}, job_ranks = {};  ///< of those that are not lost
    bool shares = false;                          ///< whether finish() gets a ShareMessages
  };
  /// Returns text_of_parts() of all details of a rank.
  using ReadDetails = std::function<std::string(int rank)>;

  /// Judges the collectives and the messages. It runs no code of the user, so any thread may do it.
  /// @param posts  Post::text() of each rank in the scope
  /// @param read   Without it, missing details become requests.
  CheckMerge(Scope scope, std::vector<std::string> posts, ReadDetails read = {});
  CheckMerge(const CheckMerge&) = delete;
  CheckMerge& operator=(const CheckMerge&) = delete;

  /// Merges the attachments. Call it once. A check fails if `merge` or `share` throws.
  MergedChecks finish(const MergeDetails& merge, const ShareMessages& share,
                      const std::function<void(const std::exception&)>& on_error);

 private:
  struct Check {
    std::map<int, std::string_view> collectives, messages;  ///< by job rank
    std::map<int, std::string> attachments;                 ///< by rank
    std::string outcome, shared;
  };

  void read_post(int rank, int job_rank, std::string_view post);
  void judge(std::int64_t step, Check& check);
  std::optional<std::string_view> fetch(int rank, const CheckPart& part);

  const Scope scope_;
  const std::vector<std::string> posts_;
  const ReadDetails read_;
  std::map<int, int> rank_of_;  ///< by job rank
  std::map<int, std::string> read_texts_;
  std::map<std::pair<int, CheckPart>, std::string_view> details_;
  std::map<std::string, int> unrepeatable_;  ///< the number of ranks, by operator
  std::pair<std::int64_t, std::string_view> last_wrong_{-1, ""};
  std::map<std::int64_t, Check> checks_;
  MergedChecks merged_;
};

}  // namespace byzccl::torch::verify
