// SPDX-License-Identifier: MIT
#include "csrc/recovery/progress.hpp"

#include <algorithm>
#include <charconv>
#include <optional>

#include "byzccl/error.hpp"
#include "csrc/faults/large_groups.hpp"
#include "csrc/recovery/members.hpp"

namespace byzccl::recovery {
namespace {

std::string progress_key(const Meeting& meeting, int rank) {
  return concat(meeting.prefix(), "/progress/", rank);
}

std::string text_of(Progress progress) {
  return concat(progress.settled, progress.has_result ? "+" : "");
}

std::string reached_key(const Meeting& meeting, Progress progress) {
  return concat(meeting.prefix(), "/reached/", text_of(progress));
}

/// Parses the number at the start of `text`; 0 if there is none.
std::int64_t number_in(const std::string& text) {
  std::int64_t number = 0;
  std::from_chars(text.data(), text.data() + text.size(), number);
  return number;
}

/// Empty if `rank` has not joined the rendezvous. An unreadable entry counts as 0.
std::optional<Progress> progress_of(KeyStore& store, const Meeting& meeting, int rank) {
  const std::optional<std::string> text = store.get(progress_key(meeting, rank));
  if (!text) return std::nullopt;
  return Progress{number_in(*text), text->ends_with('+')};
}

/// Whether all ranks have the result of the last exchange that any of them has committed.
bool are_consistent(const std::vector<Progress>& of_all) {
  const std::int64_t most = std::ranges::max(of_all, {}, &Progress::settled).settled;
  return std::ranges::all_of(of_all, [&](const Progress& progress) {
    return progress.settled == most || (progress.settled + 1 == most && progress.has_result);
  });
}

}  // namespace

std::string Meeting::prefix() const {
  std::uint64_t hash = 0xcbf29ce484222325U;  // FNV-1a
  for (const int rank : left) hash = (hash ^ static_cast<std::uint64_t>(rank)) * 0x100000001b3U;
  return concat("left/", is_large() ? std::to_string(hash) : listed(left),
                reconnections > 0 ? concat(" #", reconnections) : "");
}

bool Meeting::is_large() const { return collective::is_large_group(static_cast<int>(left.size())); }

std::string ended_key(int rank) { return concat("ended/", rank); }

std::string ended_after_key(std::int64_t settled) { return concat("ended/after/", settled); }

void write_end(KeyStore& store, int rank, int size, std::int64_t settled) {
  if (collective::is_large_group(size)) store.put(ended_after_key(settled), "!");
  store.put(ended_key(rank), std::to_string(settled));
}

void write_progress(KeyStore& store, const Meeting& meeting, int rank, Progress progress) {
  store.put(progress_key(meeting, rank), text_of(progress));
  if (meeting.is_large()) store.put(reached_key(meeting, progress), "!");
}

std::vector<Progress> progress_of_all(KeyStore& store, const Meeting& meeting, Progress mine) {
  std::vector<Progress> of_all;
  if (!meeting.is_large()) {
    for (const int peer : meeting.left) {
      of_all.push_back(progress_of(store, meeting, peer).value_or(Progress{}));
    }
    return of_all;
  }
  for (std::int64_t settled = mine.settled - 2; settled <= mine.settled + 2; ++settled) {
    for (const Progress progress : {Progress{settled, false}, Progress{settled, true}}) {
      if (store.get(reached_key(meeting, progress))) of_all.push_back(progress);
    }
  }
  return of_all;
}

std::vector<Progress> ends_after(KeyStore& store, const std::vector<int>& ranks, Progress mine) {
  std::vector<Progress> ends;
  for (const int rank : ranks) {
    const std::int64_t settled = number_in(store.get(ended_key(rank)).value_or(""));
    if (settled > mine.settled) ends.push_back({settled});
  }
  return ends;
}

Ends look_for_ends(KeyStore& store, const Meeting& meeting, Progress mine) {
  if (meeting.is_large() && !store.get(ended_after_key(mine.settled + 1))) return Ends::kNone;
  std::vector<Progress> of_all = ends_after(store, meeting.left, mine);
  if (of_all.empty()) return Ends::kNone;
  of_all.push_back(mine);
  Ends ends = Ends::kAllHeard;
  for (const int peer : meeting.left) {
    if (const std::optional<Progress> progress = progress_of(store, meeting, peer)) {
      of_all.push_back(*progress);
    } else if (!store.get(ended_key(peer))) {
      ends = Ends::kSomeSilent;
    }
  }
  return are_consistent(of_all) ? ends : Ends::kNone;
}

bool stands(std::vector<Progress> of_all, Progress mine) {
  of_all.push_back(mine);  // a malicious rank may have overwritten this rank's entry
  const auto [least, most] = std::ranges::minmax(of_all, {}, &Progress::settled);
  if (!are_consistent(of_all)) {
    throw Error(concat("a rank was lost, and the others contradict each other: some have made ",
                       most.settled, " exchanges, one has made ", least.settled,
                       " and lacks the next result"));
  }
  if (most.settled > least.settled) return mine.settled < most.settled;
  return std::ranges::all_of(of_all, &Progress::has_result);
}

}  // namespace byzccl::recovery
