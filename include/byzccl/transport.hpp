// SPDX-License-Identifier: MIT
// The interface for sending bytes between ranks. Transports are independent of rules.

#pragma once

#include <byzccl/clock.hpp>
#include <byzccl/dtype.hpp>
#include <byzccl/error.hpp>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

namespace byzccl {

class Device;  // internal: computes on the memory that holds the vectors

/// A send or receive with one peer failed. Collectives turn it into a TransportError once the ranks
/// have agreed, through the store, on whom to blame.
class PeerError : public Error {
 public:
  /// The value of peer() if the peer is unknown, because messages of several peers move together.
  static constexpr int kAny = -1;

  PeerError(int peer, bool timed_out, const std::string& message)
      : Error(message), peer_(peer), timed_out_(timed_out) {}
  int peer() const noexcept { return peer_; }
  bool timed_out() const noexcept { return timed_out_; }

 private:
  int peer_;
  bool timed_out_;
};

/// A peer sent a message that violates the protocol.
class ProtocolError : public PeerError {
 public:
  ProtocolError(int peer, const std::string& message) : PeerError(peer, false, message) {}
};

/// Channels are independent message sequences. A receive matches only sends on its own channel, so
/// ranks that are out of step cannot mistake one kind of message for another.
enum class Channel : std::uint8_t { kPayload, kHeaders, kEchoes, kAccounts, kDigests };
inline constexpr int kChannels = 5;

/// The contents of a payload message.
enum class Content : std::uint8_t {
  kOwn,       ///< columns of the sender's own vector
  kRelayed,   ///< columns of another rank's vector
  kSums,      ///< norms or distances over the sender's shard
  kCombined,  ///< columns of the result
  kCount,     ///< the number of NaN columns
  kHeld,      ///< checksums of what the sender holds
  kSketch,    ///< the sketch and the norm of a vector
};

/// Describes a payload message to the local transport. The tag itself is not sent.
struct ContentTag {
  Content content = Content::kOwn;
  DType dtype = DType::kFloat32;  ///< element type, if the message holds columns
};

/// The sum of one vector from every rank.
struct PlainSum {
  /// What may run at the same time as the sum.
  enum class Overlap : std::uint8_t {
    kNothing,
    kLaterWork,    ///< the device's work until the next sum, which must not touch the buffers
    kEarlierSums,  ///< The sum is small, and follows the device's work without await_device().
  };

  const void* x = nullptr;  ///< [count], or [ranks, count] if it scatters
  void* out = nullptr;      ///< [count]; it may be x, or this rank's row of x
  std::int64_t count = 0;
  DType dtype = DType::kFloat32;
  bool scatters = false;                ///< reduce-scatter: rank k gets the sum of all ranks' row k
  Overlap overlap = Overlap::kNothing;  ///< kEarlierSums must be given on all ranks or none.
  /// One element of `dtype` in device memory, by which this rank's x is multiplied as the sum reads
  /// it. It must be given on all ranks or none.
  const void* factor = nullptr;
  Content content = Content::kOwn;  ///< as in ContentTag
};

/// The collectives that a library such as NCCL has itself, among some ranks.
class Collectives {
 public:
  virtual ~Collectives() = default;
  /// Enqueues the sum like a batch of messages, and orders the device's later work after it, unless
  /// PlainSum::overlap says otherwise. @throws PeerError
  virtual void sum(const PlainSum& /*sum*/) { throw Error("this transport has no sum of its own"); }
  /// Like sum(), but completes `table` [a row of `row_bytes` for each rank], in which this rank has
  /// written its own row.
  virtual void all_gather(void* /*table*/, std::size_t /*row_bytes*/) {
    throw Error("this transport has no all-gather of its own");
  }
};

/// A send or receive in flight. Destroying it before it is done is allowed only after abort().
class Work {
 public:
  virtual ~Work() = default;
  /// Returns when the buffer may be reused. On a device it does not block: the buffer may be reused
  /// by work that is enqueued from now on, and Transport::poll() reports failures.
  /// A send that is done need not have reached its peer.
  /// @throws PeerError if the peer is gone, the transport was aborted, or `deadline` has passed
  virtual void wait(Deadline deadline) = 0;
  /// Whether the work can never complete because the peer is gone. Does not block; false if
  /// unknown.
  virtual bool is_lost() { return false; }
  /// Whether the work is complete. Does not block; false if unknown. It is called only after
  /// another Work of the transport has failed, and before abort(), so the query may cancel what is
  /// still in flight.
  virtual bool is_done() { return false; }
};

/// The control path: a key-value store of short strings that all ranks can read even after the data
/// path has failed. It belongs to one group for that group's lifetime; a new group gets an empty
/// store. Any thread may call it, and calls may throw Error if the store is unreachable.
class Store {
 public:
  virtual ~Store() = default;
  virtual void put(const std::string& key, const std::string& value) = 0;
  /// Returns nothing if the key does not exist; never waits for it.
  virtual std::optional<std::string> get(const std::string& key) = 0;
  /// Writes `value` unless the key exists, and returns the stored value: the first writer wins.
  virtual std::string put_first(const std::string& key, const std::string& value) = 0;
  /// The rank whose process hosts the store; -1 if no rank does or it is unknown.
  virtual int host() const { return -1; }
};

/// Point-to-point messages among `size` ranks. Between two ranks, the messages of a channel arrive
/// in the order in which they were sent. A send and its recv must have the same size; otherwise the
/// recv's Work throws a ProtocolError, and no part of the message counts as received. Calls enqueue
/// and return. Only one thread may use a transport at a time, but any thread may call abort()
/// and poll().
///
/// A host transport implements only the first group of methods. In a device transport, `data` is
/// device memory, and the second group of methods orders messages with the device's work.
class Transport : public Collectives {
 public:
  virtual int rank() const = 0;
  virtual int size() const = 0;
  /// `data` must stay valid until the Work is done, and peer != rank. A message of 0 bytes is
  /// allowed and sends nothing.
  virtual std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                                     Channel channel = Channel::kPayload) = 0;
  virtual std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes,
                                     Channel channel = Channel::kPayload) = 0;
  /// Sends a payload message. Only a transport that alters messages reads the tag
  /// (attack_transport.hpp).
  virtual std::unique_ptr<Work> send_tagged(int peer, const void* data, std::size_t bytes,
                                            const ContentTag& /*tag*/) {
    return send(peer, data, bytes);
  }
  /// Whether messages can be sent between this rank and `peer`. A communicator needs all peers,
  /// unless it has `ranks_per_voter`.
  virtual bool reaches(int /*peer*/) const { return true; }
  virtual Store& store() = 0;
  /// Fails every pending and later Work, on this rank and, once they notice, on the peers. It waits
  /// until the buffers are no longer accessed; for a device the wait is bounded, and let_go() says
  /// whether the device has released them. It never throws. Further calls only repeat the wait.
  virtual void abort() noexcept = 0;
  /// Called after a failure that all ranks blame on `suspects`, and after abort(), once this rank
  /// has read what it needs from the store. If this process hosts the store, the call waits for a
  /// limited time until the other ranks have read it too.
  virtual void stay_for_others(const std::vector<int>& /*suspects*/) noexcept {}

  /// Messages between these two calls may start together, and none moves before end_batch().
  /// Batches do not nest. A message outside a batch forms its own batch.
  virtual void start_batch() {}
  virtual void end_batch() {}
  /// Orders later messages after all work that has been enqueued on the device so far.
  virtual void await_device() {}
  /// Whether sum() and all_gather() can be called. All ranks must answer alike.
  virtual bool has_sum() const { return false; }
  /// Returns the collectives among the `size` ranks first, first + stride, ..., which include this
  /// rank; null unless has_sum(). All ranks call it together with the same stride and size, and
  /// with no message posted. @throws PeerError
  virtual std::shared_ptr<Collectives> split(int /*first*/, int /*stride*/, int /*size*/) {
    return nullptr;
  }
  /// The transport for messages in host memory, which are waited for individually.
  virtual Transport& control() { return *this; }
  /// @throws PeerError if a message failed after its wait() returned
  virtual void poll() {}
  /// After abort(): false while a device that could not be stopped may still access buffers, which
  /// must then stay valid. Any thread may call it.
  virtual bool let_go() const noexcept { return true; }
  /// Sets a callback that is polled while a call waits for peers. An exception from it ends the
  /// wait.
  virtual void interrupt_by(std::function<void()> /*check*/) {}

 private:
  friend std::shared_ptr<Device> device_of(Transport& transport);
  /// Creates the Device that computes on the messages' memory; null means the host. The Device
  /// belongs to one communicator and is created before the first message.
  virtual std::shared_ptr<Device> make_device() { return nullptr; }
};

}  // namespace byzccl
