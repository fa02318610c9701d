// SPDX-License-Identifier: MIT
// Implements meet(). Each rank announces its arrival in the store, connects over Gloo, confirms
// that it has connected, and signs off; the last one removes the keys. If a stage fails, the ranks
// agree on whom to blame through the store alone (StoreOnlyTransport).

#include "torch_ext/csrc/rendezvous/meeting.hpp"

#include <system_error>

#include <algorithm>
#include <byzccl/meeting_failure.hpp>
#include <byzccl/nodes.hpp>
#include <byzccl/transport.hpp>
#include <charconv>
#include <cstddef>
#include <exception>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <utility>
#include <vector>

#include "csrc/recovery/members.hpp"
#include "torch_ext/csrc/common/backoff.hpp"
#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/rendezvous/connecting.hpp"
#include "torch_ext/csrc/rendezvous/descriptors.hpp"
#include "torch_ext/csrc/store/store_host.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"
#include "torch_ext/csrc/transport/gloo_backend.hpp"

namespace byzccl::torch {
namespace {

struct Arrival {
  std::string device;   ///< "cpu" or "cuda": where its tensors are
  std::string machine;  ///< a readable description; may be empty
  /// The rank's `ranks_per_voter`: empty for 1, a number, or for "node" the result of node_of().
  std::string voter = {};
};

constexpr std::size_t kLongestMachine = 200;

bool is_device_name(const std::string& text) {
  return !text.empty() && text.size() < 32 &&
         std::all_of(text.begin(), text.end(), [](char c) { return c >= 'a' && c <= 'z'; });
}

std::string to_text(const Arrival& arrival) {
  return arrival.device + (arrival.voter.empty() ? "" : "/") + arrival.voter + ' ' +
         arrival.machine;
}

/// Parses an arrival, or returns nullopt if it names no device. The text is untrusted, so the
/// machine and the voter are truncated and made printable.
std::optional<Arrival> read_arrival(const std::string& text) {
  const std::size_t space = std::min(text.find(' '), text.size());
  const std::size_t slash = std::min(text.find('/'), space);
  Arrival arrival{text.substr(0, slash), text.substr(std::min(space + 1, text.size()))};
  if (slash < space) arrival.voter = text.substr(slash + 1, space - slash - 1);
  if (!is_device_name(arrival.device)) return std::nullopt;
  for (std::string* const words : {&arrival.machine, &arrival.voter}) {
    words->resize(std::min(words->size(), kLongestMachine));
    std::replace_if(words->begin(), words->end(), [](char c) { return c < ' ' || c > '~'; }, '?');
  }
  return arrival;
}

/// The key that signals a failure. All other ranks then report their status and read the verdict.
inline const std::string kFailing = "failing";

/// The transport of a rank that is not connected yet. It has only the store, which is all that
/// agree_on_failure() needs.
class StoreOnlyTransport : public Transport, private Store {
 public:
  StoreOnlyTransport(std::shared_ptr<TimedStore> timed, int rank, int size)
      : timed_(std::move(timed)), rank_(rank), size_(size) {}
  int rank() const override { return rank_; }
  int size() const override { return size_; }
  Store& store() override { return *this; }
  std::unique_ptr<Work> send(int peer, const void* /*data*/, std::size_t /*bytes*/,
                             Channel /*channel*/) override {
    throw PeerError(peer, false, "not connected yet");
  }
  std::unique_ptr<Work> recv(int peer, void* /*data*/, std::size_t /*bytes*/,
                             Channel /*channel*/) override {
    throw PeerError(peer, false, "not connected yet");
  }
  void abort() noexcept override {}

 private:
  void put(const std::string& key, const std::string& value) override { timed_->put(key, value); }
  std::optional<std::string> get(const std::string& key) override { return timed_->get(key); }
  /// Also sets kFailing when a rank reports its failure, for ranks that poll only that key. It sets
  /// the key after the report, or they would reach a verdict without the report.
  std::string put_first(const std::string& key, const std::string& value) override {
    std::string stands = timed_->put_first(key, value);
    timed_->put(kFailing, "");
    return stands;
  }

  std::shared_ptr<TimedStore> timed_;
  int rank_;
  int size_;
};

using std::chrono::milliseconds;
using Kind = MeetingFailure::Kind;

/// The stages of a rank (arrived, connected, signed off). Each is the prefix of a store key.
constexpr std::string_view kCome = "come";
constexpr std::string_view kMet = "met";
constexpr std::string_view kLeft = "left";
const std::string kOutcome = "outcome";  ///< the first write wins, so no rank continues alone
const std::string kInVain = "not all have met";
const std::string kHost = "host";  ///< the rank that hosts the store, if one does
constexpr std::string_view kAllHaveMet = "all have met at ";
/// This key says that the others belong to an earlier attempt. It is also the prefix of the next.
const std::string kNextAttempt = "next";

/// Ends a Meeting whose keys belong to an earlier attempt.
class Outdated : public std::exception {};

/// A local problem that prevents this rank from joining.
class LocalError : public Error {
 public:
  using Error::Error;
};

std::string key(std::string_view stage, int rank) { return concat(stage, "/", rank); }

class Meeting {
 public:
  explicit Meeting(const MeetingOptions& options)
      : options_(options),
        timed_(
            std::make_shared<TimedStore>(options.store, std::min(options.timeout, kLongestOfGloo))),
        store_transport_(timed_, options.rank, options.size),
        host_(options.store_host) {}

  MeetingResult hold() {
    leave_if_outdated();
    if (options_.ranks_per_voter == 1) check_descriptors(options_.size);
    tell_host();
    timed_->put(key(kCome, options_.rank),
                to_text({options_.device, options_.machine, own_voter()}));
    await(kCome, "each must create the " + options_.what);
    if (host_ < 0) host_ = store_host();
    check_devices();
    const int ranks_per_voter = agree_on_voters();
    auto backend = connect_all(ranks_per_voter);
    timed_->put(key(kMet, options_.rank), "");
    await(kMet, "the others have connected");
    const std::string outcome =
        timed_->put_first(kOutcome, concat(kAllHaveMet, Clock::now().time_since_epoch().count()));
    if (!outcome.starts_with(kAllHaveMet)) did_not_meet();
    leave_nothing();
    return {std::move(backend), host_, std::move(machines_), ranks_per_voter,
            outcome.substr(kAllHaveMet.size())};
  }

  ~Meeting() {
    for (const auto& connecting : connecting_) connecting->give_up();
  }
  Meeting(const Meeting&) = delete;
  Meeting& operator=(const Meeting&) = delete;

  /// Reports why this rank cannot join, so that all ranks blame it.
  [[noreturn]] void give_up(const std::string& why) {
    fail({Kind::kGaveUp, options_.rank, why}, headline());
  }

  /// Throws after a failure of the store. This rank cannot notify the others, but blames the
  /// store's host if it is known.
  [[noreturn]] void lose_store(const std::string& why) const {
    const bool known = host_ >= 0 && host_ != options_.rank;
    const std::string whose =
        known ? concat("rank ", host_, " hosts it") : "no other rank is known to host it";
    throw TransportError(concat(headline(), ", because ", why, "; ", whose),
                         known ? std::vector<int>{host_} : std::vector<int>{});
  }

  /// Tells the other ranks that this one was interrupted.
  void leave() noexcept {
    announce_failure(store_transport_, "it was interrupted while the ranks met");
  }

 private:
  std::vector<std::string> keys(std::string_view stage) const {
    std::vector<std::string> all;
    for (int rank = 0; rank < options_.size; ++rank) all.push_back(key(stage, rank));
    return all;
  }

  std::vector<int> missing(std::string_view stage) {
    std::vector<int> ranks;
    for (int rank = 0; rank < options_.size; ++rank) {
      if (!timed_->has({key(stage, rank)})) ranks.push_back(rank);
    }
    return ranks;
  }

  void check_descriptors(int connected) const {
    const std::string lack = lack_of_descriptors(
        options_.what, connected, std::max<std::size_t>(1, gloo_interfaces().size()));
    if (!lack.empty()) throw LocalError(lack);
  }

  bool is_outcome(const std::string& outcome) {
    return timed_->put_first(kOutcome, outcome) == outcome;
  }

  /// Checks for an interrupt, and returns whether another rank has failed. Call it periodically.
  bool has_failed() {
    if (options_.interrupt) options_.interrupt();
    if (!timed_->has({kFailing})) return false;
    if (timed_->has({kNextAttempt})) throw Outdated();
    return is_outcome(kInVain);
  }

  /// A rank arrives and signs off only once, so its keys can only come from an earlier attempt.
  void leave_if_outdated() {
    if (timed_->has({kNextAttempt})) throw Outdated();
    if (!timed_->has({key(kCome, options_.rank)}) && !timed_->has({key(kLeft, options_.rank)}))
      return;
    timed_->put(kNextAttempt, "");
    timed_->put(kFailing, "");  // The ranks that have no such keys may be waiting here.
    throw Outdated();
  }

  void await(std::string_view stage, std::string_view remark) {
    const Deadline end = deadline_after(options_.timeout);
    const std::vector<std::string> wanted = keys(stage);
    int next = 0;
    for (Backoff pause; !timed_->has(wanted); pause.sleep()) {
      // The failure may be about the keys that have just come. This rank must then read them too,
      // or the rank that reported it would be blamed as the only witness.
      if (has_failed() && !timed_->has(wanted)) did_not_meet();
      const Deadline now = Clock::now();
      if (now >= end - options_.timeout / 2) {
        while (next < options_.size && timed_->has({key(stage, next)})) ++next;
        if (next < options_.size) awaited_ = {next};
      }
      if (now < end) continue;
      const MeetingFailure seen{.missed = missing(stage)};
      if (seen.missed.empty() || !is_outcome(kInVain)) return;
      did_not_meet(seen, remark);
    }
  }

  std::string headline() const {
    return concat("rank ", options_.rank, " did not meet all ", options_.size,
                  " ranks of the group");
  }

  /// Describes how far the ranks got.
  std::string progress() {
    const std::vector<int> absent = missing(kCome);
    if (!absent.empty()) return "of these have not come: " + recovery::listed(absent);
    return "all have come, and of these it is not known that they have connected: " +
           recovery::listed(missing(kMet));
  }

  [[noreturn]] void did_not_meet(const MeetingFailure& seen, std::string_view remark) {
    fail(seen, concat(headline(), "; ", progress(), "; ", remark));
  }
  [[noreturn]] void did_not_meet() {
    did_not_meet({.kind = Kind::kFoundFailing, .missed = awaited_}, "another rank gave up before");
  }

  void check_devices() {
    std::map<std::string, std::vector<int>> ranks_by_device;
    const auto texts = timed_->get_all(keys(kCome));
    for (int rank = 0; rank < options_.size; ++rank) {
      std::optional<Arrival> arrival =
          read_arrival(texts.at(static_cast<std::size_t>(rank)).value_or(""));
      if (!arrival) {
        fail({Kind::kBrokeProtocol, rank, "it names no device that its tensors are on"},
             headline());
      }
      ranks_by_device[arrival->device].push_back(rank);
      machines_.push_back(std::move(arrival->machine));
      voters_.push_back(std::move(arrival->voter));
    }
    if (ranks_by_device.size() == 1) return;
    std::string said;
    for (const auto& [device, ranks] : ranks_by_device) {
      said += concat(said.empty() ? "" : "; ", device, " on [", recovery::listed(ranks), "]");
    }
    leave_nothing();
    stay({});
    throw MismatchError("ranks reduce tensors of different devices: " + said);
  }

  /// Returns this rank's Arrival::voter.
  std::string own_voter() const {
    if (options_.ranks_per_voter == 1) return "";
    if (options_.ranks_per_voter != kRanksOfNode) return std::to_string(options_.ranks_per_voter);
    try {
      return node_of(options_.global_rank < 0 ? options_.rank : options_.global_rank);
    } catch (const InvalidArgument& error) {
      throw LocalError(error.what());
    }
  }

  /// All ranks have read the same arrivals, so all return the same number or throw the same error.
  int agree_on_voters() {
    const auto option_in = [](const std::string& voter) {
      return voter.empty() ? "1" : voter.find(':') == std::string::npos ? voter : "node";
    };
    try {
      for (std::size_t rank = 1; rank < voters_.size(); ++rank) {
        if (option_in(voters_[rank]) == option_in(voters_.front())) continue;
        throw MismatchError(
            concat("ranks disagree on ranks_per_voter: ", option_in(voters_.front()),
                   " from rank 0; ", option_in(voters_[rank]), " from rank ", rank));
      }
      const int size = options_.ranks_per_voter == kRanksOfNode ? ranks_of_each_node(voters_)
                                                                : options_.ranks_per_voter;
      check_ranks_per_voter(size, options_.size);
      return size;
    } catch (const Error&) {
      leave_nothing();
      stay({});
      throw;
    }
  }

  c10::intrusive_ptr<c10d::Backend> connect_all(int ranks_per_voter) {
    const int voters = options_.size / ranks_per_voter;
    if (ranks_per_voter == 1 || voters == 1) {
      if (options_.ranks_per_voter != 1) check_descriptors(options_.size);
      return connect(options_.rank, options_.size, "");
    }
    check_descriptors(ranks_per_voter + voters);
    const int voter = options_.rank / ranks_per_voter;
    const int member = options_.rank % ranks_per_voter;
    auto members = connect(member, ranks_per_voter, concat("voter/", voter, "/"));
    return join_for_voters(std::move(members),
                           connect(voter, voters, concat("member/", member, "/")));
  }

  c10::intrusive_ptr<c10d::Backend> connect(int rank, int size, std::string prefix) {
    const Deadline end = deadline_after(options_.timeout);
    const auto connecting =
        std::make_shared<Connecting>(timed_, rank, size, std::min(options_.timeout, kLongestOfGloo),
                                     std::move(prefix), options_.device == "cuda");
    connecting_.push_back(connecting);
    connecting->start();
    Backoff pause;
    milliseconds spent{0};
    while (!connecting->done_by(pause_end(end, pause, spent))) {
      if (spent < kQuick) continue;
      if (has_failed()) did_not_meet();
      if (Clock::now() < end) continue;
      if (connecting->has_device()) did_not_meet({}, "Gloo still connects");
      give_up(
          "Gloo still looks up the address of its machine's name; GLOO_SOCKET_IFNAME names an "
          "interface that needs no such look-up");
    }
    using Result = Connecting::ConnectResult;
    if (connecting->outcome() == Result::kNoDevice) give_up(connecting->message());
    if (connecting->outcome() == Result::kNotConnected) did_not_meet({}, connecting->message());
    return connecting->take();
  }

  static Deadline pause_end(Deadline end, Backoff& pause, milliseconds& spent) {
    const milliseconds next = pause.next();
    spent += next;
    return std::min(end, Clock::now() + next);
  }

  [[noreturn]] void fail(MeetingFailure seen, const std::string& context) {
    seen.f = options_.f;
    // The request throws if the store is unreachable, as no agreement is possible then.
    if (timed_->has({kNextAttempt})) throw Outdated();
    const TransportError verdict = agree_on_failure(
        store_transport_, seen, std::min(options_.timeout, kLongestOfGloo), context);
    timed_->put(key(kLeft, options_.rank), "");
    const std::vector<int>& suspects = verdict.suspects();
    stay(suspects);
    // A rank that was missing from the earlier run has left no key, and cannot tell that run's
    // verdict from one that blames it for arriving late.
    if (seen.kind != Kind::kGaveUp && std::ranges::count(suspects, options_.rank) > 0) {
      throw TransportError(concat(verdict.what(),
                                  ". If the job was restarted, this may be the failure of an "
                                  "earlier run: restart the job once more"),
                           suspects, verdict.contested());
    }
    throw TransportError(verdict);
  }

  /// Signs off once all ranks have connected or seen that they cannot. The last rank to sign off
  /// removes all keys.
  void leave_nothing() {
    for (const auto& connecting : connecting_) timed_->remove(connecting->written());
    timed_->put(key(kLeft, options_.rank), "");
    if (!timed_->has(keys(kLeft))) return;
    for (const std::string_view stage : {kCome, kMet, kLeft}) timed_->remove(keys(stage));
    timed_->remove({kHost, kOutcome});
  }

  /// Announces that this rank hosts the store, if it does. This precedes its arrival, so every rank
  /// knows the host once all have arrived.
  void tell_host() {
    if (!hosts(*options_.store)) return;
    const std::string mine = std::to_string(options_.rank);
    // A process forked from the host inherits its socket, and also believes that it is the host.
    if (timed_->put_first(kHost, mine) != mine) timed_->put(kHost, "several");
  }

  int store_host() {
    const std::string text = timed_->get(kHost).value_or("");
    int rank = -1;
    const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), rank);
    const bool known = error == std::errc() && end == text.data() + text.size();
    return known && rank >= 0 && rank < options_.size ? rank : -1;
  }

  /// If this process hosts the store, waits until all ranks but the suspects have read it.
  void stay(const std::vector<int>& suspects) {
    std::vector<std::string> awaited;
    for (int rank = 0; rank < options_.size; ++rank) {
      if (std::find(suspects.begin(), suspects.end(), rank) == suspects.end()) {
        awaited.push_back(key(kLeft, rank));
      }
    }
    stay_for_readers(*options_.store, *timed_, awaited, key(kLeft, options_.rank));
  }

  /// A cap on timeouts, because Gloo adds them to the current time in nanoseconds.
  static constexpr milliseconds kLongestOfGloo = std::chrono::hours(24 * 365);
  /// Connecting usually takes less than this, so the store is not polled for failures until then.
  static constexpr milliseconds kQuick{100};

  const MeetingOptions& options_;
  std::shared_ptr<TimedStore> timed_;
  StoreOnlyTransport store_transport_;
  std::vector<std::shared_ptr<Connecting>> connecting_;
  int host_;                           ///< the rank that hosts the store; -1: none or unknown
  std::vector<int> awaited_;           ///< the last rank that was missing after half of the timeout
  std::vector<std::string> machines_;  ///< by rank
  std::vector<std::string> voters_;    ///< by rank, as Arrival::voter
};

MeetingResult meet_once(const MeetingOptions& options) {
  Meeting meeting(options);
  try {
    try {
      return meeting.hold();
    } catch (const LocalError& error) {
      meeting.give_up(error.what());
    } catch (const std::system_error& error) {  // out of threads or memory
      meeting.give_up(message_of(error));
    }
  } catch (const Outdated&) {
    throw;
  } catch (const TransportError&) {
    throw;
  } catch (const MismatchError&) {
    throw;
  } catch (const InvalidArgument&) {
    throw;
  } catch (const Error& error) {  // the store failed
    meeting.lose_store(error.what());
  } catch (...) {  // `interrupt` threw
    meeting.leave();
    throw;
  }
}

}  // namespace

MeetingResult meet(const MeetingOptions& options) {
  for (MeetingOptions current = options;;) {
    try {
      return meet_once(current);
    } catch (const Outdated&) {
      current.store = store_of_attempt(current.store, kNextAttempt);
    }
  }
}

c10::intrusive_ptr<c10d::Store> store_of_attempt(const c10::intrusive_ptr<c10d::Store>& store,
                                                 const std::string& attempt) {
  if (attempt.empty()) return store;
  return c10::make_intrusive<c10d::PrefixStore>(attempt, store);
}

}  // namespace byzccl::torch
