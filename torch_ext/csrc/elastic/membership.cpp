// SPDX-License-Identifier: MIT
// Ranks rejoin by forming a new group, because neither a Gloo context nor a torch process group can
// grow.

#include "torch_ext/csrc/elastic/membership.hpp"

#include "csrc/path/path.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/pause.hpp>
#include <byzccl/rule.hpp>
#include <charconv>
#include <map>
#include <numeric>
#include <optional>
#include <random>
#include <ranges>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>

#include "csrc/recovery/members.hpp"
#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/rendezvous/meeting.hpp"

namespace byzccl::torch {
namespace {

/// Stands for the group before the first one.
const std::string kBeforeFirst = "first";
/// How many timeouts a process waits for the next arrival. Once the job has had a group, the others
/// may be stuck in Gloo, which waits five timeouts when it connects to a process that has died.
constexpr int kTimeoutsForFirstGroup = 2;
constexpr int kTimeoutsForLaterGroups = 6;
/// The longest timeout. Those multiples of it must not overflow the clock.
constexpr std::chrono::milliseconds kLongestWait = std::chrono::hours(24 * 365);
/// The pause between two polls, per four ranks. In total the store then gets 40 requests per second
/// and rank.
constexpr std::chrono::milliseconds kPause{100};
constexpr int kRanksPerPause = 4;

std::string fresh_name() {
  std::random_device random;
  return concat(std::hex, random(), "-", random(), "-", random(), "-", random());
}

/// Returns "<random>/<step>", followed by "+" for a survivor. The name is new for every attempt to
/// join, so a process never enters a group that was listed for an earlier attempt.
std::string heartbeat_name(recovery::Claim claim) {
  return concat(fresh_name(), "/", claim.step, claim.is_survivor ? "+" : "");
}

/// Parses the names, which are untrusted. An unreadable step counts as 0.
recovery::Claims claims_of(const recovery::HeartbeatNames& names) {
  recovery::Claims claims;
  for (const auto& [rank, name] : names) {
    recovery::Claim& claim = claims[rank] = {.is_survivor = name.ends_with('+')};
    std::from_chars(name.data() + (name.find('/') + 1), name.data() + name.size(), claim.step);
  }
  return claims;
}

std::int64_t latest_step(const recovery::Claims& claims) {
  std::int64_t latest = 0;
  for (const auto& [rank, claim] : claims) latest = std::max(latest, claim.step);
  return latest;
}

bool lists(const recovery::HeartbeatNames& names, int rank, const std::string& name) {
  const auto found = names.find(rank);
  return found != names.end() && found->second == name;
}

/// Splits a text in which every token is followed by a space.
std::vector<std::string> words_in(std::string_view text) {
  if (text.ends_with(' ')) text.remove_suffix(1);
  return std::views::split(text, ' ') | std::ranges::to<std::vector<std::string>>();
}

/// Serializes a new formation for Membership::read().
std::string new_formation(const recovery::HeartbeatNames& names) {
  std::string text = fresh_name() + " ";
  for (const auto& [rank, name] : names) text += concat(rank, " ", name, " ");
  return text;
}

TransportError no_formation() {
  return TransportError("the store holds no list of the next group's ranks");
}

}  // namespace

Membership::Membership(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size, int least,
                       std::chrono::milliseconds timeout)
    : store_(c10::make_intrusive<c10d::PrefixStore>("byzccl/rendezvous", store)),
      rank_(rank),
      size_(size),
      least_(std::max(least, size / 2 + 1)),
      timeout_(std::min(timeout, kLongestWait)),
      timed_store_(store_, timeout_) {
  BYZCCL_CHECK(0 <= rank && rank < size, "rank must be in 0 .. size-1, got ", rank, " of ", size);
  BYZCCL_CHECK(size <= kMaxVectors, "a Rendezvous takes at most ", kMaxVectors,
               " processes, even with ranks_per_voter, because each one votes on the state; got ",
               size, ". Restart a larger job from a checkpoint instead");
  BYZCCL_CHECK(least <= size, "least must be at most size, got ", least, " of ", size);
  BYZCCL_CHECK(timeout.count() >= 1, "timeout must be at least 1 ms, got ", timeout.count());
}

std::vector<int> Membership::ranks() const {
  const std::lock_guard lock(mutex_);
  return ranks_;
}

void Membership::add_voters(int ranks_per_voter) {
  // Voters that do not divide the job would keep it from ever becoming complete again.
  if (size_ % ranks_per_voter == 0) ranks_per_voter_ = std::lcm(ranks_per_voter_, ranks_per_voter);
}

std::set<int> Membership::whole_voters(std::set<int> processes) const {
  std::map<int, int> present;
  for (const int rank : processes) ++present[rank / ranks_per_voter_];
  std::erase_if(processes,
                [&](int rank) { return present[rank / ranks_per_voter_] < ranks_per_voter_; });
  return processes;
}

std::int64_t Membership::join(const std::vector<int>& left, const std::vector<int>& waiting,
                              std::int64_t step, const Process& process) {
  const std::vector<int> all = recovery::Members::all(size_).ranks;
  std::set<int> wanted(waiting.begin(), waiting.end());
  for (const int rank : left) wanted.insert(ranks_.at(static_cast<std::size_t>(rank)));
  if (waiting.empty()) wanted.insert(all.begin(), all.end());
  bool was_blamed = false;
  for (int losses = 1;; ++losses) {
    process.leave();
    const std::string name = heartbeat_name({step, is_survivor_});
    const Formation formation = gather(whole_voters(wanted), name, process);
    int place = -1;
    try {
      const Group group = form(formation, process);
      place = group.rank;
      is_survivor_ = group.votes;  // a non-voter's state is incomplete until it has entered
      const std::int64_t agreed = process.enter(group);
      is_survivor_ = true;
      return agreed;
    } catch (const TransportError& loss) {
      // A process that makes every group fail must stay out, so that the others can continue.
      const bool is_blamed = std::ranges::contains(loss.suspects(), place);
      if (losses == size_ || (is_blamed && was_blamed)) throw;
      was_blamed = is_blamed;
      std::vector<int> processes;
      processes.reserve(formation.names.size());
      for (const auto& each : formation.names) processes.push_back(each.first);
      if (process.warn)
        process.warn({"meeting-repeated", concat("the ranks of the job meet again: ", loss.what()),
                      JobRanks(processes).of_each(loss.suspects())});
      wanted.insert(all.begin(), all.end());
    }
  }
}

/// Waits for the next group that includes this process. The first group needs all processes.
Membership::Formation Membership::gather(const std::set<int>& wanted, const std::string& name,
                                         const Process& process) {
  const recovery::Heartbeat heartbeat(timed_store_, rank_, name);
  recovery::HeartbeatMonitor monitor(timed_store_, size_);
  recovery::HeartbeatNames here;
  auto patience = kTimeoutsForFirstGroup * timeout_;
  while (monitor.quiet() < patience) {
    if (process.interrupt) process.interrupt();
    const Formation last = newest(name);
    if (lists(last.names, rank_, name)) return last;
    here = monitor.look();
    // Members of the last group keep sending heartbeats until they have read its list.
    std::erase_if(here, [&](const auto& one) { return lists(last.names, one.first, one.second); });
    const bool is_first = last.id == kBeforeFirst;
    if (!is_first) patience = kTimeoutsForLaterGroups * timeout_;
    std::set<int> processes;
    for (const auto& [rank, ignored] : here) processes.insert(rank);
    recovery::HeartbeatNames next;
    for (const int rank : whole_voters(processes)) next[rank] = here[rank];
    if (std::ssize(next) == size_ ||
        (!is_first && may_lack_some(next, here, wanted, monitor.quiet()))) {
      timed_store_.put_first(last.id + "/next", new_formation(next));
      continue;
    }
    for (int ranks = 0; ranks < size_; ranks += kRanksPerPause) {
      pause_for(kPause);
      if (process.interrupt) process.interrupt();
    }
  }
  std::vector<int> missing = recovery::Members::all(size_).ranks;
  std::erase_if(missing, [&](int rank) { return here.contains(rank); });
  throw TransportError(concat("process ", rank_, " of the job found no group to join in ",
                              std::chrono::duration<double>(patience).count(),
                              " s; of these it heard nothing: ", recovery::listed(missing)));
}

/// A quorum of survivors forms a group once all `wanted` processes have arrived, or when none has
/// arrived for a tenth of the timeout. Fewer survivors wait 1.5 timeouts, because a process may
/// still hang in the old group. Without survivors, a group needs all processes.
/// Without a quorum, `next` must not leave out a process of `here` that holds a later step.
/// A restarted process leaves this decision to the survivors, which know the size of a voter.
bool Membership::may_lack_some(const recovery::HeartbeatNames& next,
                               const recovery::HeartbeatNames& here, const std::set<int>& wanted,
                               Clock::duration quiet) const {
  if (!is_survivor_ || std::ssize(next) < least_) return false;
  const recovery::Claims claims = claims_of(next);
  if (!recovery::has_quorum(claims, size_)) {
    return recovery::has_survivor(claims) && quiet > 3 * timeout_ / 2 &&
           latest_step(claims_of(here)) - 1 <= latest_step(claims);
  }
  return quiet > timeout_ / 10 ||
         std::ranges::all_of(wanted, [&](int rank) { return next.contains(rank); });
}

/// Returns the group that lists this process under `name`, or else the last group in the store.
/// That last group has no names once its rendezvous has completed.
Membership::Formation Membership::newest(const std::string& name) {
  Formation last{timed_store_.get("formed").value_or(kBeforeFirst), {}};
  std::set<std::string> seen{last.id};
  while (const std::optional<std::string> text = timed_store_.get(last.id + "/next")) {
    const bool is_first = last.id == kBeforeFirst;
    last = read(*text);
    last.is_first = is_first;
    if (!seen.insert(last.id).second) throw no_formation();
    if (lists(last.names, rank_, name)) break;
  }
  return last;
}

/// A member whose heartbeat has another name was restarted or has given up, and will never arrive.
void Membership::check_members(const Formation& formation) {
  for (const auto& [rank, name] : formation.names) {
    const std::string word = timed_store_.get(recovery::heartbeat_key(rank)).value_or("");
    if (!word.empty() && !word.starts_with(name + " ")) {
      throw TransportError(concat("process ", rank, " has left the group that was being formed"));
    }
  }
}

/// Parses a formation. The text is untrusted.
Membership::Formation Membership::read(const std::string& text) const {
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

Membership::Group Membership::form(const Formation& formation, const Process& process) {
  std::vector<int> ranks;
  for (const auto& [rank, name] : formation.names) ranks.push_back(rank);
  const auto place = static_cast<int>(std::find(ranks.begin(), ranks.end(), rank_) - ranks.begin());
  const auto size = static_cast<int>(ranks.size());
  const auto part = [&](const char* name) {
    return c10::make_intrusive<c10d::PrefixStore>(concat(formation.id, "/", name), store_);
  };
  const auto pause = kPause * (1 + size_ / kRanksPerPause);
  Deadline next_look = Clock::now() + pause;
  const auto interrupt = [&] {
    if (process.interrupt) process.interrupt();
    if (Clock::now() < next_look) return;
    check_members(formation);
    next_look = Clock::now() + pause;
  };
  meet({part("meeting"), place, size, timeout_, "cpu", interrupt, "group"});
  timed_store_.put("formed", formation.id);
  if (place == 0) clean(formation.id);
  recovery::Claims claims = claims_of(formation.names);
  if (formation.is_first) {
    // The first group has no survivors.
    for (auto& [rank, claim] : claims) claim.is_survivor = false;
  }
  const bool votes = std::ranges::binary_search(recovery::state_sources(claims, size_), rank_);
  const std::lock_guard lock(mutex_);
  ranks_ = ranks;
  return {part("group"), place, size, Job(store_, size_, ranks), votes};
}

/// Removes the keys of older groups. Another process may be reading a "/next" key right now, and
/// would block if that key were removed, so those keys are removed only when a further group forms.
void Membership::clean(const std::string& present) {
  std::vector<std::string> keys;
  try {
    keys = store_->listKeys();
  } catch (const c10::Error& error) {
    throw TransportError("the store does not list its keys: " + message_of(error));
  }
  const std::vector<std::string> old = words_in(timed_store_.get("links").value_or(""));
  std::string links;
  std::vector<std::string> stale;
  for (const std::string& key : keys) {
    if (key.ends_with("/next") && !std::ranges::contains(old, key)) {
      links += key + " ";
    } else if (key != "formed" && key != "links" && !key.starts_with(recovery::kHeartbeatKeys) &&
               !key.starts_with(present + "/")) {
      stale.push_back(key);
    }
  }
  timed_store_.remove(stale);
  timed_store_.put("links", links);
}

}  // namespace byzccl::torch
