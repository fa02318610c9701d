// SPDX-License-Identifier: MIT
// A Transport over the send and recv of a c10d backend, with a c10d::Store as its store. Messages
// are split and framed as in wire.hpp. Piece tracks one c10d operation, Slots provides the buffers
// for closing pieces, ConnectionWatch ends the waits for a dead peer, and C10dTransport posts the
// pieces and implements abort(). The bytes of a long message may go through SharedMemory instead.

#include "torch_ext/csrc/transport/c10d_transport.hpp"

#include <ATen/ops/from_blob.h>
#include <ATen/record_function.h>
#include <sys/mman.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <byzccl/transport.hpp>
#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <cstring>
#include <list>
#include <map>
#include <memory>
#include <mutex>
#include <new>
#include <random>
#include <set>
#include <span>
#include <stop_token>
#include <string>
#include <thread>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <utility>
#include <vector>

#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/store/store_host.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"
#include "torch_ext/csrc/transport/gloo_backend.hpp"
#include "torch_ext/csrc/transport/wire.hpp"

namespace byzccl::torch {
namespace {

struct PostedPiece {
  int peer;
  c10::intrusive_ptr<c10d::Work> work;  ///< null once done
  std::string failure;                  ///< the error, if posting or waiting has failed
  bool is_awaited = false;
  bool may_be_cut = false;  ///< The connection has closed, so a wait ends without an error.
};

/// The state that a transport and its pieces share.
struct PieceQueue {
  std::mutex mutex;
  std::condition_variable quiet;
  std::set<PostedPiece*> pending;
  int waiting = 0;
  bool aborted = false;
};

using std::chrono::milliseconds;

constexpr const char* kAborted = "the transport was aborted";

/// Returns the error message, or an empty string on success.
std::string wait_for(c10d::Work& work, Deadline deadline) {
  // At least 1 ms: 0 would mean the backend's own timeout.
  const auto left =
      std::max(milliseconds(1), std::chrono::ceil<milliseconds>(deadline - Clock::now()));
  try {
    return work.wait(left) ? "" : kAborted;
  } catch (const std::exception& error) {
    return message_of(error);
  }
}

/// One piece of a message in flight. Its methods behave like those of byzccl::Work.
class Piece {
 public:
  Piece(std::shared_ptr<PieceQueue> traffic, PostedPiece posted)
      : traffic_(std::move(traffic)), posted_(std::move(posted)) {
    const std::lock_guard lock(traffic_->mutex);
    if (posted_.work) traffic_->pending.insert(&posted_);
  }
  ~Piece() { forget(); }
  Piece(const Piece&) = delete;
  Piece& operator=(const Piece&) = delete;

  void wait(Deadline deadline) {
    c10::intrusive_ptr<c10d::Work> work;
    {
      const std::lock_guard lock(traffic_->mutex);
      if (traffic_->aborted) throw PeerError(posted_.peer, false, kAborted);
      if (!posted_.failure.empty()) throw PeerError(posted_.peer, false, posted_.failure);
      if (!posted_.work) return;
      work = posted_.work;
      ++traffic_->waiting;
      posted_.is_awaited = true;
    }
    std::string failure = wait_for(*work, deadline);
    const bool late = Clock::now() >= deadline;
    work.reset();
    forget();
    bool aborted = false;
    {
      const std::lock_guard lock(traffic_->mutex);
      --traffic_->waiting;
      traffic_->quiet.notify_all();
      aborted = traffic_->aborted;
      if (posted_.may_be_cut && !aborted && failure == kAborted) failure.clear();
      posted_.failure = failure;
    }
    if (failure.empty()) return;
    throw PeerError(posted_.peer, late && !aborted, aborted ? kAborted : failure);
  }

  /// Whether a closed connection may have ended wait() early. Call it only after wait().
  bool may_be_cut() const { return posted_.may_be_cut; }

  /// Probes with an aborted wait, which returns immediately and throws if the connection is closed.
  bool is_lost() {
    const std::lock_guard lock(traffic_->mutex);
    if (!posted_.failure.empty()) return true;
    if (!posted_.work || traffic_->aborted) return false;
    try {
      posted_.work->abort();
      posted_.work->wait(milliseconds(1));
      return false;
    } catch (const std::exception& error) {
      posted_.failure = message_of(error);
      return true;
    }
  }

  /// Gloo reports completion only through a wait, and a wait that fails closes all connections.
  bool is_done() {
    const std::lock_guard lock(traffic_->mutex);
    if (!posted_.failure.empty() || traffic_->aborted) return false;
    if (!posted_.work) return true;
    posted_.failure = wait_for(*posted_.work, Clock::now());
    if (!posted_.failure.empty()) return false;
    traffic_->pending.erase(&posted_);
    posted_.work.reset();
    return true;
  }

 private:
  /// Drops the backend's Work, whose destructor waits until the buffer is no longer accessed.
  void forget() {
    c10::intrusive_ptr<c10d::Work> work;
    const std::lock_guard lock(traffic_->mutex);
    traffic_->pending.erase(&posted_);
    work = std::move(posted_.work);
  }

  const std::shared_ptr<PieceQueue> traffic_;
  PostedPiece posted_;
};

/// When a connection closes, Gloo fails only the pieces that it has not begun to transfer. A wait
/// for any other would last until its deadline, so this class ends it. The piece may have completed
/// at that very moment: a send then counts as done, and a receive is judged by its framing.
class ConnectionWatch {
 public:
  explicit ConnectionWatch(std::shared_ptr<PieceQueue> traffic)
      : traffic_(std::move(traffic)),
        thread_([this](const std::stop_token& stop) { loop(stop); }) {}

  /// @param sentinels  a receive on each connection to the peer, which no message matches. It fails
  ///     when the connection closes
  void add(int peer, std::list<Piece> sentinels) {
    const std::lock_guard lock(mutex_);
    sentinels_.emplace(peer, std::move(sentinels));
  }

 private:
  static constexpr milliseconds kPollInterval{200};

  /// A peer that has finished may still have a message on the way over another connection.
  bool is_disconnected(int peer) {
    const std::lock_guard lock(mutex_);
    const auto found = sentinels_.find(peer);
    return found != sentinels_.end() && std::ranges::all_of(found->second, &Piece::is_lost);
  }

  void loop(const std::stop_token& stop) {
    std::condition_variable_any timer;
    std::unique_lock lock(traffic_->mutex);
    while (!timer.wait_for(lock, stop, kPollInterval, [&] { return stop.stop_requested(); })) {
      std::set<int> peers;
      for (const PostedPiece* posted : traffic_->pending) {
        if (posted->is_awaited) peers.insert(posted->peer);
      }
      lock.unlock();
      std::erase_if(peers, [&](int peer) { return !is_disconnected(peer); });
      lock.lock();
      for (PostedPiece* posted : traffic_->pending) {
        if (!peers.contains(posted->peer)) continue;
        posted->may_be_cut = true;
        posted->work->abort();
      }
    }
  }

  const std::shared_ptr<PieceQueue> traffic_;
  std::mutex mutex_;  // guards `sentinels_`
  std::map<int, std::list<Piece>> sentinels_;
  std::jthread thread_;  // last, so that it ends before the members that it uses
};

/// A thread-safe pool of buffers. Each slot fits the longest possible closing piece, whatever size
/// is expected, so that a peer's data cannot overflow it. Untouched pages cost nothing, so
/// thousands of slots may be in use at a time. Only a few returned slots are kept for reuse.
class Slots : public std::enable_shared_from_this<Slots> {
 public:
  struct GiveBack {
    std::shared_ptr<Slots> owner;
    void operator()(std::byte* memory) const noexcept { owner->give_back(memory); }
  };
  using Slot = std::unique_ptr<std::byte, GiveBack>;

  Slots() = default;
  ~Slots() {
    for (std::byte* const memory : free_) munmap(memory, wire::kSlotBytes);
  }
  Slots(const Slots&) = delete;
  Slots& operator=(const Slots&) = delete;

  /// @throws std::bad_alloc
  Slot take() {
    {
      const std::lock_guard lock(mutex_);
      if (!free_.empty()) {
        std::byte* const memory = free_.back();
        free_.pop_back();
        return Slot(memory, GiveBack{shared_from_this()});
      }
      free_.reserve(kMaxFree);  // so that give_back() cannot fail
    }
    void* const memory = mmap(nullptr, wire::kSlotBytes, PROT_READ | PROT_WRITE,
                              MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (memory == MAP_FAILED) throw std::bad_alloc();
    // A short message should cost a normal page, not a huge page.
    madvise(memory, wire::kSlotBytes, MADV_NOHUGEPAGE);
    return Slot(static_cast<std::byte*>(memory), GiveBack{shared_from_this()});
  }

 private:
  /// The number of free slots that are kept. Further ones are unmapped.
  static constexpr std::size_t kMaxFree = 64;

  void give_back(std::byte* memory) noexcept {
    {
      const std::lock_guard lock(mutex_);
      if (free_.size() < kMaxFree) {
        free_.push_back(memory);
        return;
      }
    }
    munmap(memory, wire::kSlotBytes);
  }

  std::mutex mutex_;
  std::vector<std::byte*> free_;
};

constexpr milliseconds kStoreLimit{5'000};

/// A message in flight, as its pieces. An empty message has none.
struct C10dMessage : Work {
  /// Waits for the last piece first. Pieces complete in order, so the caller wakes up only once.
  void wait(Deadline deadline) override {
    for (auto piece = pieces.rbegin(); piece != pieces.rend(); ++piece) piece->wait(deadline);
  }
  bool is_lost() override { return std::ranges::any_of(pieces, &Piece::is_lost); }
  bool is_done() override { return std::ranges::all_of(pieces, &Piece::is_done); }

  Slots::Slot closing;
  Slots::Slot first;        ///< the first full piece, if it is not received in place
  std::list<Piece> pieces;  // last, so that they are destroyed before their buffers
};

class C10dRecv final : public C10dMessage {
 public:
  C10dRecv(const wire::Frame& frame, void* data, std::shared_ptr<SharedMemory> shared)
      : frame_(frame), data_(static_cast<std::byte*>(data)), shared_(std::move(shared)) {}
  void wait(Deadline deadline) override {
    C10dMessage::wait(deadline);
    if (!closing) return;  // an earlier wait() has completed the receive
    if (first) std::memcpy(data_, first.get(), wire::kPiece);
    frame_.sharing = wire::sharing_in(closing.get());
    std::string fault = wire::open(frame_, data_, closing.get());
    if (fault.empty() && !shared_->read(frame_.from, frame_.sharing, {data_, frame_.bytes})) {
      fault = "it sent a message that is not in its shared memory";
    }
    if (!fault.empty() && std::ranges::any_of(pieces, &Piece::may_be_cut)) {
      throw PeerError(frame_.from, false, "the connection closed during a message");
    }
    if (!fault.empty()) throw ProtocolError(frame_.from, fault);
    closing.reset();
  }

 private:
  wire::Frame frame_;
  std::byte* const data_;
  const std::shared_ptr<SharedMemory> shared_;
};

class C10dTransport : public Transport {
 public:
  C10dTransport(c10::intrusive_ptr<c10d::Backend> backend,
                const c10::intrusive_ptr<c10d::Store>& store, int store_host, bool preposts,
                RankRange sharing, bool preposts_payload = false)
      : backend_(std::move(backend)),
        store_(store),
        timed_(store, kStoreLimit, store_host),
        preposts_(preposts),
        preposts_payload_(preposts && preposts_payload),
        sharing_(sharing),
        shared_(std::make_shared<SharedMemory>(backend_->getRank(), sharing)),
        streams_(static_cast<std::size_t>(backend_->getSize())) {}

  int rank() const override { return backend_->getRank(); }
  int size() const override { return backend_->getSize(); }
  bool reaches(int peer) const override { return torch::reaches(*backend_, peer); }
  Store& store() override { return timed_; }

  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override {
    if (bytes == 0) return std::make_unique<C10dMessage>();
    const Way way{peer, channel, stream_of(peer, channel).sent, &c10d::Backend::send};
    wire::Frame frame = frame_of(rank(), peer, way, bytes);
    if (preposts_ && channel != Channel::kPayload) prepost(peer, channel);
    if (preposts_payload_ && channel == Channel::kDigests && !sharing_.contains(peer)) {
      prepost(peer, Channel::kPayload);
    }
    auto work = std::make_unique<C10dMessage>();
    const std::span message(static_cast<const std::byte*>(data), bytes);
    // Other versions reject a frame that names a segment, so the ranks must have agreed first.
    has_sent_payload_ = has_sent_payload_ || channel == Channel::kPayload;
    if (has_sent_payload_) frame.sharing = shared_->write(peer, message);
    const wire::Layout carried = wire::Layout::carried(frame);
    work->closing = slot_for(carried.rest);
    wire::close(frame, message.data(), work->closing.get());
    // The peer has posted a receive for each full piece, so even a shared message must send them.
    const std::size_t piece_bytes = frame.sharing.is_shared() ? 1 : wire::kPiece;
    post(way, const_cast<void*>(data), bytes, {piece_bytes, carried.closing_bytes()}, *work);
    return work;
  }

  std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes, Channel channel) override {
    if (bytes == 0) return std::make_unique<C10dMessage>();
    Stream& stream = stream_of(peer, channel);
    const Way way{peer, channel, stream.received, &c10d::Backend::recv};
    auto work = std::make_unique<C10dRecv>(frame_of(peer, rank(), way, bytes), data, shared_);
    if (stream.preposted.closing) {
      ++stream.received;
      work->pieces.splice(work->pieces.end(), stream.preposted.pieces);
      (bytes < wire::kPiece ? work->closing : work->first) = std::move(stream.preposted.closing);
      if (work->closing) return work;
    }
    work->closing = slot_for(bytes);
    wire::prepare(bytes, static_cast<std::byte*>(data), work->closing.get(), random_);
    post(way, data, bytes, kReceiveSizes, *work);
    return work;
  }

  void abort() noexcept override {
    std::vector<c10::intrusive_ptr<c10d::Work>> works;
    {
      std::unique_lock lock(traffic_->mutex);
      if (!traffic_->aborted) {
        traffic_->aborted = true;
        for (PostedPiece* posted : traffic_->pending) works.push_back(posted->work);
      }
    }
    for (const auto& work : works) quietly([&] { work->abort(); });
    works.clear();
    close_pairs();
    std::unique_lock lock(traffic_->mutex);
    traffic_->quiet.wait(lock, [&] { return traffic_->waiting == 0; });
    for (PostedPiece* posted : traffic_->pending) works.push_back(std::move(posted->work));
    traffic_->pending.clear();
  }

  void stay_for_others(const std::vector<int>& suspects) noexcept override {
    quietly([&] {
      const auto key = [](int rank) { return concat("byzccl/read/", rank); };
      timed_.put(key(rank()), "");
      std::vector<std::string> others;
      for (int peer = 0; peer < size(); ++peer) {
        if (!std::ranges::contains(suspects, peer)) {
          others.push_back(key(peer));
        }
      }
      stay_for_readers(*store_, timed_, others, key(rank()));
    });
  }

 private:
  using Start = c10::intrusive_ptr<c10d::Work> (c10d::Backend::*)(std::vector<at::Tensor>&, int,
                                                                  int);

  /// Where a message goes, and the number of its first piece.
  struct Way {
    int peer;
    Channel channel;
    std::uint64_t& number;
    Start start;
  };

  /// The bytes that are posted for each full piece of a message, and for its closing piece.
  struct PieceSizes {
    std::size_t full;
    std::size_t closing;
  };
  static constexpr PieceSizes kReceiveSizes{wire::kPiece, wire::kSlotBytes};

  /// The pages of a slot stay resident once they are touched. Long closing pieces therefore use a
  /// separate pool, so that they do not inflate the many slots that headers need.
  Slots::Slot slot_for(std::size_t bytes) {
    constexpr std::size_t kShort = std::size_t{32} << 10;
    return (wire::Layout(bytes).rest <= kShort ? short_slots_ : long_slots_)->take();
  }

  /// The messages of one channel between this rank and one peer.
  struct Stream {
    std::uint64_t sent = 0;      ///< the number of pieces so far
    std::uint64_t received = 0;  ///< the same, without `preposted`
    /// A slot cannot be prepared for a message of unknown size. These slots hold only what the peer
    /// has sent, so it cannot pass off the bytes of another rank as its message.
    std::shared_ptr<Slots> slots;
    C10dMessage preposted;  ///< the peer's next piece, if its receive is posted
  };
  Stream& stream_of(int peer, Channel channel) {
    return streams_.at(static_cast<std::size_t>(peer)).at(static_cast<std::size_t>(channel));
  }

  /// Posts the receive for the peer's next piece. Gloo sends a piece only after a notice that its
  /// receive is posted, and this saves the wait for it. The payload channel is usually left out,
  /// because its long messages keep a megabyte resident in every slot.
  ///
  /// Only a send may call it. The peer then reads the notice before that message, whereas a notice
  /// that reaches a closed socket would reset the connection and drop the peer's last message.
  void prepost(int peer, Channel channel) {
    Stream& stream = stream_of(peer, channel);
    if (stream.preposted.closing) return;
    // The receive may outlive a profiler, and would then write to its freed event.
    const at::DisableRecordFunctionGuard unprofiled;
    if (!stream.slots) stream.slots = std::make_shared<Slots>();
    stream.preposted.closing = stream.slots->take();
    std::uint64_t number = stream.received;
    const Way way{peer, channel, number, &c10d::Backend::recv};
    post(way, nullptr, 0, kReceiveSizes, stream.preposted);
  }

  /// @throws InvalidArgument  there are too many bytes for one message
  static wire::Frame frame_of(int from, int to, const Way& way, std::size_t bytes) {
    BYZCCL_CHECK(bytes <= wire::kMaxBytes, "a message has at most ", wire::kMaxBytes,
                 " bytes, got ", bytes);
    return {.channel = way.channel,
            .from = from,
            .to = to,
            .number = way.number + wire::Layout(bytes).pieces,
            .bytes = bytes};
  }

  /// Posts the pieces that `message` does not have yet.
  void post(const Way& way, void* data, std::size_t bytes, PieceSizes sizes, C10dMessage& message) {
    for (std::size_t piece = message.pieces.size(); piece < wire::Layout(bytes).pieces; ++piece) {
      std::byte* const first = static_cast<std::byte*>(data) + piece * wire::kPiece;
      message.pieces.emplace_back(traffic_, start(way, first, sizes.full));
    }
    message.pieces.emplace_back(traffic_, start(way, message.closing.get(), sizes.closing));
  }

  /// Posts a peer's sentinels with the first message, because a backend may connect only then. A
  /// backend other than Gloo may be unable to drop a receive, and gets none.
  void watch(int peer) {
    if (!watched_.insert(peer).second || !is_gloo(*backend_)) return;
    const at::DisableRecordFunctionGuard unprofiled;  // as in prepost()
    std::list<Piece> sentinels;
    for (std::size_t set = 0; set < connection_sets(*backend_); ++set) {
      const int tag = wire::kSentinelTag + static_cast<int>(set);
      sentinels.emplace_back(
          traffic_, start(&c10d::Backend::recv, peer, tag, sentinel_slot_.get(), wire::kSlotBytes));
    }
    watch_.add(peer, std::move(sentinels));
  }

  /// Posts one piece. Each has its own tag, so pieces between two ranks cannot be confused.
  PostedPiece start(const Way& way, std::byte* data, std::size_t bytes) {
    watch(way.peer);
    return start(way.start, way.peer, wire::tag(way.channel, way.number++), data, bytes);
  }

  PostedPiece start(Start operation, int peer, int tag, std::byte* data, std::size_t bytes) {
    PostedPiece posted{peer, {}, {}};
    try {
      std::vector<at::Tensor> tensors{
          at::from_blob(data, {static_cast<std::int64_t>(bytes)}, at::kByte)};
      posted.work = ((*backend_).*operation)(tensors, peer, tag);
    } catch (const std::exception& error) {
      posted.failure = message_of(error);
    }
    return posted;
  }

  /// Gloo has no call that closes connections. However, a wait that times out closes all of the
  /// group's connections on one interface, which notifies the peers. A wait for a rank that is gone
  /// fails immediately and closes nothing, so every peer is tried.
  void close_pairs() noexcept {
    if (closed_.exchange(true) || size() < 2) return;
    for (std::size_t set = 0; set < connection_sets(*backend_); ++set) {
      for (int offset = 1; offset < size(); ++offset) {
        if (!reaches((rank() + offset) % size())) continue;
        quietly([&] {
          char byte = 0;
          std::vector<at::Tensor> tensors{at::from_blob(&byte, {1}, at::kByte)};
          const int tag = static_cast<int>(wire::kLastTag - set);
          backend_->recv(tensors, (rank() + offset) % size(), tag)->wait(milliseconds(1));
        });
      }
    }
  }

  template <class F>
  static void quietly(F&& f) noexcept {
    try {
      f();
    } catch (const std::exception&) {  // expected if the connection is already closed
    }
  }

  c10::intrusive_ptr<c10d::Backend> backend_;
  c10::intrusive_ptr<c10d::Store> store_;
  TimedStore timed_;
  std::shared_ptr<PieceQueue> traffic_ = std::make_shared<PieceQueue>();
  const std::shared_ptr<Slots> short_slots_ = std::make_shared<Slots>();
  const std::shared_ptr<Slots> long_slots_ = std::make_shared<Slots>();
  const bool preposts_;
  const bool preposts_payload_;
  const RankRange sharing_;
  const std::shared_ptr<SharedMemory> shared_;
  bool has_sent_payload_ = false;
  std::vector<std::array<Stream, kChannels>> streams_;  // by peer
  std::random_device random_;
  std::atomic<bool> closed_{false};
  const Slots::Slot sentinel_slot_ = short_slots_->take();
  std::set<int> watched_;
  ConnectionWatch watch_{traffic_};
};

}  // namespace

std::shared_ptr<Transport> c10d_transport(c10::intrusive_ptr<c10d::Backend> backend,
                                          const c10::intrusive_ptr<c10d::Store>& store,
                                          int store_host) {
  return std::make_shared<C10dTransport>(std::move(backend), store, store_host, false, RankRange{});
}

std::shared_ptr<Transport> preposting_c10d_transport(c10::intrusive_ptr<c10d::Backend> backend,
                                                     const c10::intrusive_ptr<c10d::Store>& store,
                                                     int store_host, RankRange sharing,
                                                     bool preposts_payload) {
  // Over several interfaces, a message could overtake the notice that prepost() sends before it.
  const bool preposts = connection_sets(*backend) == 1;
  return std::make_shared<C10dTransport>(std::move(backend), store, store_host, preposts, sharing,
                                         preposts_payload);
}

}  // namespace byzccl::torch
