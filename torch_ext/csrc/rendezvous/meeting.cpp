// SPDX-License-Identifier: MIT
// Implements meet(). Each rank announces its arrival in the store, connects over Gloo, confirms
// that it has connected, and signs off. If a stage fails, the ranks agree on whom to blame through
// the store alone (StoreOnlyTransport).
//
// In a large group, no ordinary rank may read a key of every other (csrc/store/gather.hpp). It gets
// only a summary of the arrivals, and the addresses of its row and column. Such a group leaves two
// keys in the store, and a later attempt that finds them moves to a new prefix.

#include "torch_ext/csrc/rendezvous/meeting.hpp"

#include <system_error>

#include <algorithm>
#include <byzccl/meeting_failure.hpp>
#include <byzccl/nodes.hpp>
#include <byzccl/pause.hpp>
#include <byzccl/transport.hpp>
#include <charconv>
#include <cstddef>
#include <exception>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <utility>
#include <vector>

#include "csrc/path/path.hpp"
#include "csrc/recovery/members.hpp"
#include "csrc/store/gather.hpp"
#include "torch_ext/csrc/common/backoff.hpp"
#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/rendezvous/arrivals.hpp"
#include "torch_ext/csrc/rendezvous/connecting.hpp"
#include "torch_ext/csrc/rendezvous/descriptors.hpp"
#include "torch_ext/csrc/store/store_host.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"
#include "torch_ext/csrc/transport/gloo_backend.hpp"

namespace byzccl::torch {
namespace {

/// The key that signals a failure. All other ranks then report their status and read the verdict.
inline const std::string kFailing = "failing";

/// The transport of a rank that is not connected yet. It has only the store, which is all that
/// agree_on_failure() needs.
class StoreOnlyTransport : public Transport, public recovery::KeyStore {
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
  std::vector<std::optional<std::string>> get_all(const std::vector<std::string>& keys) override {
    return timed_->get_all(keys);
  }
  bool has(const std::vector<std::string>& keys) override { return timed_->has(keys); }
  void remove(const std::vector<std::string>& keys) override { timed_->remove(keys); }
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
        job_ranks_(options.job_ranks),
        timed_(
            std::make_shared<TimedStore>(options.store, std::min(options.timeout, kLongestOfGloo))),
        store_transport_(timed_, options.rank, options.size),
        arrivals_(*timed_, std::string(kCome), options.rank, options.size),
        connected_(*timed_, std::string(kMet), options.rank, options.size),
        host_(options.store_host),
        machines_(static_cast<std::size_t>(options.size)) {}

  MeetingResult hold() {
    leave_if_outdated();
    if (options_.ranks_per_voter == 1 && options_.row_length == 1) check_descriptors(options_.size);
    tell_host();
    const ArrivalSummary summary = arrive();
    auto backend = connect_all(summary);
    connected_.post("", /*confirm=*/false);
    await(connected_, nullptr, "the others have connected");
    const std::string outcome =
        timed_->put_first(kOutcome, concat(kAllHaveMet, Clock::now().time_since_epoch().count()));
    if (!outcome.starts_with(kAllHaveMet)) did_not_meet();
    remove_keys();
    return {std::move(backend), host_, std::move(machines_), summary.ranks_per_voter,
            outcome.substr(kAllHaveMet.size())};
  }

  ~Meeting() {
    for (const auto& store : addresses_) store->give_up();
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
    const std::string whose = known ? concat("rank ", job_ranks_.of(host_), " hosts it")
                                    : "no other rank is known to host it";
    throw TransportError(concat(headline(), ", because ", why, "; ", whose),
                         known ? std::vector<int>{host_} : std::vector<int>{});
  }

  /// Tells the other ranks why they need not wait for this one.
  void leave(const std::string& reason) noexcept { announce_failure(store_transport_, reason); }

 private:
  std::vector<std::string> keys(std::string_view stage) const {
    std::vector<std::string> all;
    for (int rank = 0; rank < options_.size; ++rank) all.push_back(key(stage, rank));
    return all;
  }

  bool is_large() const { return options_.size > kMostReaders; }

  /// A rank that sees a failure too late would be blamed for its silence.
  Clock::duration pause_since(Deadline start) const {
    const milliseconds longest =
        std::clamp(options_.timeout / 20, milliseconds(50), kLongestOfGloo);
    return std::min<Clock::duration>(poll_pause(options_.size, Clock::now() - start), longest);
  }

  void check_descriptors(int connected) const {
    if (options_.mock_gloo) return;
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

  /// A rank arrives and signs off only once, and the others cannot have met without it. So such
  /// keys can only come from an earlier attempt.
  void leave_if_outdated() {
    if (timed_->has({kNextAttempt})) throw Outdated();
    if (!arrivals_.has_posted(options_.rank) && !timed_->has({key(kLeft, options_.rank)}) &&
        !timed_->get(kOutcome).value_or("").starts_with(kAllHaveMet)) {
      return;
    }
    timed_->put(kNextAttempt, "");
    timed_->put(kFailing, "");  // The ranks that have no such keys may be waiting here.
    throw Outdated();
  }

  /// Returns `merge` of the posts of all ranks, or an empty text if the others have met meanwhile.
  std::string await(StoreGather& stage, const StoreGather::Merge& merge, std::string_view remark) {
    const Deadline start = Clock::now(), end = deadline_after(options_.timeout);
    // The few readers can poll often. For any other rank, no result can exist yet.
    const Clock::duration longest = stage.is_reader() ? milliseconds(50) : kLongestOfGloo;
    if (!stage.is_reader()) pause_for(pause_since(start));
    for (int next = 0;; pause_for(std::min(longest, pause_since(start)))) {
      if (auto result = stage.poll(merge)) return *std::move(result);
      const bool is_failing = has_failed();
      const Deadline now = Clock::now();
      const bool has_waited_long = now >= start + (end - start) / 2;
      if (is_failing) {
        // The failure may be about the keys that have just come. This rank must then read them too,
        // or the rank that reported it would be blamed as the only witness.
        if (auto result = stage.poll(merge)) return *std::move(result);
        if (has_waited_long && is_large()) awaited_ = stage.conclude(merge);
        did_not_meet();
      }
      if (has_waited_long && !is_large()) {
        while (next < options_.size && stage.has_posted(next)) ++next;
        if (next < options_.size) awaited_ = {next};
      }
      if (now < end) continue;
      const MeetingFailure seen{.missed = stage.conclude(merge)};
      if (seen.missed.empty() || !is_outcome(kInVain)) return stage.poll(merge).value_or("");
      did_not_meet(seen, remark);
    }
  }

  std::string headline() const {
    return concat("rank ", job_ranks_.of(options_.rank), " did not meet all ", options_.size,
                  " ranks of the group");
  }

  /// Describes how far the ranks got.
  std::string progress() {
    if (is_large()) return have_all_come_ ? "all have come" : "it is not known that all have come";
    const std::vector<int> absent = arrivals_.missing();
    if (!absent.empty())
      return "of these have not come: " + recovery::listed(job_ranks_.of_each(absent));
    return "all have come, and of these it is not known that they have connected: " +
           recovery::listed(job_ranks_.of_each(connected_.missing()));
  }

  [[noreturn]] void did_not_meet(const MeetingFailure& seen, std::string_view remark) {
    fail(seen, concat(headline(), "; ", progress(), "; ", remark));
  }
  [[noreturn]] void did_not_meet() {
    did_not_meet({.kind = Kind::kFoundFailing, .missed = awaited_}, "another rank gave up before");
  }

  /// All ranks get the same summary, so all return or all throw the same error.
  ArrivalSummary arrive() {
    const Arrival own{options_.device, options_.machine, own_voter(), options_.row_length};
    arrivals_.post(own.text(), /*confirm=*/false);
    const auto merge = [this](const std::vector<std::string>& posts) { return summarize(posts); };
    std::optional<ArrivalSummary> summary = ArrivalSummary::parse(
        await(arrivals_, merge, "each must create the " + options_.what), options_.size);
    if (!summary) did_not_meet({}, "the store holds no valid summary of the arrivals");
    have_all_come_ = true;
    if (host_ < 0) host_ = summary->store_host;
    if (summary->kind == ArrivalSummary::Kind::kAgreed) return *std::move(summary);
    if (summary->kind == ArrivalSummary::Kind::kUnreadable) {
      fail({Kind::kBrokeProtocol, summary->culprit, "it names no device that its tensors are on"},
           headline());
    }
    sign_off();
    stay({});
    if (summary->kind == ArrivalSummary::Kind::kMismatch) throw MismatchError(summary->message);
    throw InvalidArgument(summary->message);
  }

  /// Only the ranks that read all arrivals run this.
  std::string summarize(const std::vector<std::string>& posts) {
    for (std::size_t rank = 0; rank < posts.size(); ++rank) {
      machines_[rank] = Arrival::parse(posts[rank]).value_or(Arrival{}).machine;
    }
    ArrivalSummary summary =
        ArrivalSummary::of(posts, options_.ranks_per_voter, options_.job_ranks);
    summary.store_host = host_ >= 0 && host_ < options_.size ? host_ : store_host();
    return summary.text();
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

  /// A large group exchanges its machines over the new connections, because the store would have to
  /// send all of them to every rank.
  c10::intrusive_ptr<c10d::Backend> connect_all(const ArrivalSummary& summary) {
    const std::size_t width = is_large() ? summary.machine_bytes : 0;
    std::string table = printable_name(options_.machine);
    table.resize(width);
    auto backend = connect_rows(summary.row_length, table);
    for (std::size_t rank = 0; rank * width < table.size(); ++rank) {
      const std::string padded = table.substr(rank * width, width);
      machines_.at(rank) = printable_name(padded.substr(0, padded.find('\0')));
    }
    return backend;
  }

  c10::intrusive_ptr<c10d::Backend> connect_rows(int length, std::string& gathered) {
    const int rows = options_.size / length;
    if (length == 1 || rows == 1) {
      if (options_.ranks_per_voter != 1 || options_.row_length != 1)
        check_descriptors(options_.size);
      return connect(options_.rank, options_.size, "", gathered);
    }
    const int rest = options_.size % length;
    check_descriptors(length + rest + rows);
    const int row = std::min(options_.rank / length, rows - 1);
    const int column = options_.rank % length;
    const std::size_t width = gathered.size();
    auto of_row = connect(options_.rank - row * length, row < rows - 1 ? length : length + rest,
                          concat("row/", row, "/"), gathered);
    if (!options_.mock_gloo) gathered.resize(width * (length + rest));  // Gloo gathers equal sizes.
    auto of_column = connect(options_.rank / length, column < rest ? rows + 1 : rows,
                             concat("column/", column, "/"), gathered);
    if (options_.mock_gloo) return {};
    gathered.resize(width * (length + rest) * rows);
    for (int k = 1; k < rows; ++k) gathered.erase(width * length * k, width * rest);
    return join_for_voters(std::move(of_row), std::move(of_column), length, options_.size);
  }

  /// Also replaces `gathered` by the concatenation of those of the `size` ranks.
  c10::intrusive_ptr<c10d::Backend> connect(int rank, int size, const std::string& prefix,
                                            std::string& gathered) {
    const Deadline start = Clock::now(), end = deadline_after(options_.timeout);
    const auto& store = addresses_.emplace_back(
        c10::make_intrusive<RendezvousStore>(timed_, prefix, rank, size, pause_since(start)));
    if (options_.mock_gloo) {
      options_.mock_gloo(store, rank, size);
      return {};
    }
    const auto connecting =
        std::make_shared<Connecting>(store, rank, size, std::min(options_.timeout, kLongestOfGloo),
                                     gathered, options_.device == "cuda");
    connecting_.push_back(connecting);
    connecting->start();
    while (!connecting->done_by(std::min(end, Clock::now() + pause_since(start)))) {
      if (Clock::now() < std::min(end, start + kQuick)) continue;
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
    gathered = connecting->gathered();
    return connecting->take();
  }

  [[noreturn]] void fail(MeetingFailure seen, const std::string& context) {
    seen.f = options_.f;
    seen.job_ranks = options_.job_ranks;
    // The request throws if the store is unreachable, as no agreement is possible then.
    if (timed_->has({kNextAttempt})) throw Outdated();
    const TransportError verdict = agree_on_failure(
        store_transport_, seen, std::min(options_.timeout, kLongestOfGloo), context);
    timed_->put(key(kLeft, options_.rank), "");
    const std::vector<int>& suspects = verdict.suspects();
    stay(suspects);
    // A rank that was missing from the earlier run has left no key, and cannot tell that run's
    // verdict from one that blames it for arriving late.
    if (seen.kind != Kind::kGaveUp && std::ranges::contains(suspects, options_.rank)) {
      throw TransportError(concat(verdict.what(),
                                  ". If the job was restarted, this may be the failure of an "
                                  "earlier run: restart the job once more"),
                           suspects, verdict.contested());
    }
    throw TransportError(verdict);
  }

  /// Call it once all ranks have connected. No rank of a large group learns that it is the last
  /// one, so the keys that tell the others of the success stay.
  void remove_keys() {
    for (const auto& store : addresses_) store->remove_keys();
    if (!is_large()) return sign_off();
    timed_->remove({key(kCome, options_.rank), key(kMet, options_.rank)});
    if (host_ == options_.rank) stay_for_pollers();
    if (options_.rank != 0) return;
    arrivals_.remove_result();
    timed_->remove({kHost});
  }

  /// The others learn of the success up to one pause later, and the store may end with this
  /// process.
  void stay_for_pollers() {
    const Deadline end = deadline_after(std::chrono::seconds(5));
    for (int rank = 0; rank < options_.size && Clock::now() < end; ++rank) {
      for (Backoff pause; connected_.has_posted(rank) && Clock::now() < end;) pause.sleep();
    }
  }

  /// The last rank of a small group to sign off removes all keys.
  void sign_off() {
    timed_->put(key(kLeft, options_.rank), "");
    if (is_large() || !timed_->has(keys(kLeft))) return;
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
      if (!std::ranges::contains(suspects, rank)) {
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
  const JobRanks job_ranks_;
  std::shared_ptr<TimedStore> timed_;
  StoreOnlyTransport store_transport_;
  StoreGather arrivals_;
  StoreGather connected_;
  std::vector<c10::intrusive_ptr<RendezvousStore>> addresses_;
  std::vector<std::shared_ptr<Connecting>> connecting_;
  int host_;                  ///< the rank that hosts the store; -1: none or unknown
  std::vector<int> awaited_;  ///< the last rank that was missing after half of the timeout
  bool have_all_come_ = false;
  std::vector<std::string> machines_;  ///< by rank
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
    meeting.leave("it was interrupted while the ranks met");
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

void decline_meeting(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size,
                     const std::string& reason) {
  const MeetingOptions options{store, rank, size, std::chrono::seconds(10), "cpu", nullptr};
  Meeting(options).leave(reason);
}

c10::intrusive_ptr<c10d::Store> store_of_attempt(const c10::intrusive_ptr<c10d::Store>& store,
                                                 const std::string& attempt) {
  if (attempt.empty()) return store;
  return c10::make_intrusive<c10d::PrefixStore>(attempt, store);
}

}  // namespace byzccl::torch
