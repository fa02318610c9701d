// SPDX-License-Identifier: MIT
#include "callers.hpp"

#include <byzccl/error.hpp>
#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <mutex>
#include <utility>

namespace byzccl::torch {
namespace {

constexpr std::chrono::milliseconds kWordPause{200};

}  // namespace

std::string calling_key(int rank) { return concat(kCallingKeys, rank); }

Calling::Calling(KeyStore& store, int rank, std::string name)
    : thread_([&store, key = calling_key(rank), name = std::move(name)](std::stop_token stop) {
        std::mutex mutex;
        std::unique_lock lock(mutex);
        std::condition_variable_any stopped;
        const auto put = [&](const std::string& word) {
          try {
            store.put(key, word);
          } catch (const Error&) {  // the store may only have paused
          }
        };
        for (std::int64_t count = 0; !stop.stop_requested(); ++count) {
          put(concat(name, " ", count));
          stopped.wait_for(lock, stop, kWordPause, [] { return false; });
        }
        put("");  // not removed: others read it
      }) {}

Callers::Callers(KeyStore& store, int size)
    : store_(store), last_(static_cast<std::size_t>(size)) {}

CallerNames Callers::look() {
  const Deadline now = Clock::now();
  CallerNames names;
  for (int rank = 0; rank < std::ssize(last_); ++rank) {
    const std::string word = store_.get(calling_key(rank)).value_or("");
    const auto last = std::exchange(last_[static_cast<std::size_t>(rank)], word);
    if (!word.empty() && last && word != *last) {
      if (changed_.insert_or_assign(rank, now).second) last_came_ = now;
    }
    const auto changed = changed_.find(rank);
    if (changed == changed_.end()) continue;
    if (word.empty() || now - changed->second >= kFreshWord) {
      changed_.erase(changed);
    } else {
      names[rank] = word.substr(0, word.find(' '));
    }
  }
  return names;
}

}  // namespace byzccl::torch
