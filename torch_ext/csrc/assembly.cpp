// SPDX-License-Identifier: MIT
#include "assembly.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/pause.hpp>
#include <charconv>
#include <random>
#include <sstream>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>

#include "meeting.hpp"
#include "members.hpp"
#include "message_of.hpp"

namespace byzccl::torch {
namespace {

/// Stands for the group before the first one.
const std::string kBeforeFirst = "first";
/// Twice as much must fit the clock.
constexpr std::chrono::milliseconds kLongestWait = std::chrono::hours(24 * 365);
/// Between two looks, for each four ranks. So all together ask the store 40 times a second and
/// rank.
constexpr std::chrono::milliseconds kPause{100};
constexpr int kRanksPerPause = 4;

std::string fresh_name() {
  std::random_device random;
  return concat(std::hex, random(), "-", random(), "-", random(), "-", random());
}

/// The words of a text that has a space after each.
std::vector<std::string> words_in(const std::string& text) {
  std::vector<std::string> words;
  std::istringstream stream(text);
  for (std::string word; std::getline(stream, word, ' ');) words.push_back(word);
  return words;
}

/// A formation as Assembly::read() takes it.
std::string new_formation(const CallerNames& names) {
  std::string text = fresh_name() + " ";
  for (const auto& [rank, name] : names) text += concat(rank, " ", name, " ");
  return text;
}

TransportError no_formation() {
  return TransportError("the store holds no list of the next group's ranks");
}

}  // namespace

Assembly::Assembly(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size, int least,
                   std::chrono::milliseconds timeout)
    : store_(c10::make_intrusive<c10d::PrefixStore>("byzccl/rendezvous", store)),
      rank_(rank),
      size_(size),
      least_(std::max(least, size / 2 + 1)),
      timeout_(std::min(timeout, kLongestWait)),
      name_(fresh_name()),
      words_(store_, timeout_) {
  BYZCCL_CHECK(0 <= rank && rank < size, "rank must be in 0 .. size-1, got ", rank, " of ", size);
  BYZCCL_CHECK(least <= size, "least must be at most size, got ", least, " of ", size);
  BYZCCL_CHECK(timeout.count() >= 1, "timeout must be at least 1 ms, got ", timeout.count());
}

std::vector<int> Assembly::ranks() const {
  const std::lock_guard lock(mutex_);
  return ranks_;
}

std::int64_t Assembly::join(const std::vector<int>& left, const std::vector<int>& waiting,
                            const Process& process) {
  const std::vector<int> all = Members::all(size_).ranks;
  std::set<int> wanted(waiting.begin(), waiting.end());
  for (const int rank : left) wanted.insert(ranks_.at(static_cast<std::size_t>(rank)));
  if (waiting.empty()) wanted.insert(all.begin(), all.end());
  for (int losses = 1;; ++losses) {
    process.leave();
    const Formation formation = gather(wanted, process);
    try {
      return process.enter(form(formation, process));
    } catch (const TransportError& loss) {
      if (losses == size_) throw;
      if (process.warn) process.warn(concat("the ranks of the job meet again: ", loss.what()));
      wanted.insert(all.begin(), all.end());
    }
  }
}

/// The next group with this process. It is formed when all that are `wanted` are there, or a tenth
/// of the timeout after the last one came. The first group needs all.
Assembly::Formation Assembly::gather(const std::set<int>& wanted, const Process& process) {
  const Calling calling(words_, rank_, name_);
  Callers callers(words_, size_);
  CallerNames here;
  const auto is_here = [&](int rank) { return here.contains(rank); };
  // A process may hang in an old group for the timeout, and come then.
  while (callers.quiet() < 2 * timeout_) {
    if (process.interrupt) process.interrupt();
    const auto [last, formation] = newest();
    if (formation) {
      tried_.insert(formation->id);
      return *formation;
    }
    here = callers.look();
    const bool is_complete = std::all_of(wanted.begin(), wanted.end(), is_here);
    const bool may_lack_some = last != kBeforeFirst && callers.quiet() > timeout_ / 10;
    if (std::ssize(here) >= least_ && (is_complete || may_lack_some)) {
      words_.put_first(last + "/next", new_formation(here));
      continue;
    }
    for (int ranks = 0; ranks < size_; ranks += kRanksPerPause) {
      pause_for(kPause);
      if (process.interrupt) process.interrupt();
    }
  }
  std::vector<int> missing = Members::all(size_).ranks;
  std::erase_if(missing, is_here);
  throw TransportError(concat("process ", rank_, " of the job found no group to join in ",
                              std::chrono::duration<double>(2 * timeout_).count(),
                              " s; of these it heard nothing: ", listed(missing)));
}

/// The last group that was written down, and the one that waits for this process.
std::pair<std::string, std::optional<Assembly::Formation>> Assembly::newest() {
  std::string last = words_.get("formed").value_or(kBeforeFirst);
  std::set<std::string> seen{last};
  while (const std::optional<std::string> text = words_.get(last + "/next")) {
    const Formation formation = read(*text);
    if (!seen.insert(formation.id).second) throw no_formation();
    const auto own = formation.names.find(rank_);
    const bool is_member = own != formation.names.end() && own->second == name_;
    if (is_member && !tried_.contains(formation.id)) return {last, formation};
    last = formation.id;
  }
  return {last, std::nullopt};
}

/// Anybody may have written it.
Assembly::Formation Assembly::read(const std::string& text) const {
  const std::vector<std::string> words = words_in(text);
  if (words.size() % 2 == 0) throw no_formation();
  Formation formation{words.front(), {}};
  for (std::size_t i = 1; i < words.size(); i += 2) {
    int rank = -1;
    std::from_chars(words[i].data(), words[i].data() + words[i].size(), rank);
    if (rank < 0 || rank >= size_) throw no_formation();
    formation.names[rank] = words[i + 1];
  }
  return formation;
}

Assembly::Group Assembly::form(const Formation& formation, const Process& process) {
  std::vector<int> ranks;
  for (const auto& [rank, name] : formation.names) ranks.push_back(rank);
  const auto place = static_cast<int>(std::find(ranks.begin(), ranks.end(), rank_) - ranks.begin());
  const auto size = static_cast<int>(ranks.size());
  const auto part = [&](const char* name) {
    return c10::make_intrusive<c10d::PrefixStore>(concat(formation.id, "/", name), store_);
  };
  meet({part("meeting"), place, size, timeout_, "cpu", process.interrupt, "group"});
  words_.put("formed", formation.id);
  tried_ = {formation.id};
  if (place == 0) clean(formation.id);
  const std::lock_guard lock(mutex_);
  ranks_ = ranks;
  return {part("group"), place, size, Job(store_, size_, ranks)};
}

/// Removes what older groups left. Another process may read at this moment which group came next:
/// it would wait for the key if that was removed. So those keys go when a further group is formed.
void Assembly::clean(const std::string& present) {
  std::vector<std::string> keys;
  try {
    keys = store_->listKeys();
  } catch (const c10::Error& error) {
    throw TransportError("the store does not list its keys: " + message_of(error));
  }
  const std::vector<std::string> old = words_in(words_.get("links").value_or(""));
  std::string links;
  std::vector<std::string> stale;
  for (const std::string& key : keys) {
    if (key.ends_with("/next") && std::find(old.begin(), old.end(), key) == old.end()) {
      links += key + " ";
    } else if (key != "formed" && key != "links" && !key.starts_with(kCallingKeys) &&
               !key.starts_with(present + "/")) {
      stale.push_back(key);
    }
  }
  words_.remove(stale);
  words_.put("links", links);
}

}  // namespace byzccl::torch
