// SPDX-License-Identifier: MIT
// Gathers a text from each rank over a store, in a job of any size.
//
// Each rank posts under a key of its own. A few ranks read the posts in batches and publish one
// result, and the others poll only that. The batches matter because a TCPStore parses a request
// again after every 4 KiB. It also drops a client that sends a value of more than 8 MiB.

#pragma once

#include <algorithm>
#include <byzccl/transport.hpp>
#include <chrono>
#include <cstddef>
#include <functional>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "csrc/store/key_store.hpp"

namespace byzccl {

inline constexpr std::size_t kKeysPerRequest = 64;
inline constexpr std::size_t kLongestStoreValue = std::size_t{1} << 20;
/// Up to so many ranks each read all posts, which is faster than waiting for a result.
inline constexpr int kMostReaders = 16;

/// Returns the pause before the next poll of one among `size` ranks that has `waited` so far.
/// Together they poll at most about 8,000 times per second, and no pause exceeds 2 s.
std::chrono::microseconds poll_pause(int size, Clock::duration waited);

/// Calls `visit` with one vector for each request that `all` needs.
template <class T, class Visit>
void for_each_batch(std::span<const T> all, const Visit& visit) {
  for (std::size_t first = 0; first < all.size(); first += kKeysPerRequest) {
    const auto batch = all.subspan(first, std::min(kKeysPerRequest, all.size() - first));
    visit(std::vector<T>(batch.begin(), batch.end()));
  }
}

/// Returns get() of each key. A KeyStore gets them in batches.
std::vector<std::optional<std::string>> get_in_batches(Store& store,
                                                       std::span<const std::string> keys);

/// Joins texts into one, which is short if each resembles the one before it.
std::string pack_texts(const std::vector<std::string>& texts);
/// @throws Error unless `packed` holds `count` texts
std::vector<std::string> unpack_texts(const std::string& packed, int count);

/// One rank's view of the posts under a topic. Texts may have any bytes and any length. The store's
/// prefix or the topic must be new in each attempt of a job. Only one thread may use an object at a
/// time. A method waits for other ranks only if it says so, and throws Error if the store fails.
class StoreGather {
 public:
  using Merge = std::function<std::string(const std::vector<std::string>&)>;

  /// It makes no request. `store` must outlive it.
  StoreGather(recovery::KeyStore& store, std::string topic, int rank, int size);

  /// Sets or replaces this rank's post. A TCPStore does not acknowledge that, so with `confirm` a
  /// second request makes sure that others can read the post when this returns.
  void post(const std::string& text, bool confirm = true);
  /// Returns the current posts of `ranks`.
  std::vector<std::optional<std::string>> read(std::span<const int> ranks);
  bool has_posted(int rank);
  /// Returns whether all ranks have posted. It skips the batches that it has found complete before.
  bool is_complete();
  /// Returns those of `ranks`, or of all ranks, that have not posted.
  std::vector<int> missing(std::span<const int> ranks);
  std::vector<int> missing();

  /// Returns true on the first rank that asks, which should then publish the result.
  bool claim();
  /// Sets the result unless there is one, and returns the one that stands.
  std::string publish(const std::string& text);
  std::optional<std::string> result();
  /// Polls for the result until `end`.
  std::optional<std::string> await_result(Deadline end);
  /// Returns the result, which the first rank that asks computes while the others wait. If that
  /// takes longer than `patience`, one of them takes over.
  std::string compute_once(const std::function<std::string()>& compute, Clock::duration patience);

  /// Whether this rank reads the posts in poll(). Among more than kMostReaders ranks, only the
  /// first, the middle and the last one do, which usually run on different hosts.
  bool is_reader() const;
  /// Returns `merge` of all posts once all ranks have posted, provided that a reader polls too.
  /// Without `merge`, it reads no post and returns an empty text.
  std::optional<std::string> poll(const Merge& merge);
  /// Ends the polling after a timeout, and returns the ranks that have not posted, even if the
  /// readers are among them. If there are none, the next poll() succeeds. Among more than
  /// kMostReaders ranks it waits, as compute_once() does.
  std::vector<int> conclude(const Merge& merge);

  /// Removes the posts of `ranks`, which no rank may be reading. The parts of a long text are
  /// removed or replaced only by an object that has written or read it.
  void remove(std::span<const int> ranks);
  /// Removes the result and the claim, under the same conditions.
  void remove_result();

 private:
  std::string key_of(int rank) const;
  std::vector<std::string> keys_of(std::span<const int> ranks) const;
  std::string shared_key(const char* name) const;
  bool claim(int turn);
  std::optional<std::string> merge_all(const Merge& merge);
  std::string split(const std::string& key, const std::string& text);
  std::optional<std::string> join(const std::string& key, std::optional<std::string> value);
  void remove_keys(std::vector<std::string> keys);

  recovery::KeyStore* store_;
  std::string topic_;
  int rank_;
  int size_;
  int complete_ = 0;                            ///< All lower ranks have posted.
  std::map<std::string, std::string> indexes_;  ///< by key: the value that names its parts
};

}  // namespace byzccl
