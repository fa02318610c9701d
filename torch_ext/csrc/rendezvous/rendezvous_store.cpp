// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/rendezvous/rendezvous_store.hpp"

#include <algorithm>

#include "torch_ext/csrc/common/backoff.hpp"

namespace byzccl::torch {
namespace {

[[noreturn]] void refuse(const char* call) {
  throw Error(
      concat("Gloo's rendezvous asked the store for ", call, ", which it has never needed"));
}

}  // namespace

c10::intrusive_ptr<c10d::Store> RendezvousStore::clone() { refuse("a clone"); }
int64_t RendezvousStore::add(const std::string& /*key*/, int64_t /*value*/) { refuse("a sum"); }
int64_t RendezvousStore::getNumKeys() { refuse("a count of keys"); }

void RendezvousStore::set(const std::string& key, const std::vector<uint8_t>& value) {
  {
    const std::lock_guard lock(mutex_);
    written_.push_back(in_store(key));
  }
  timed_->put(in_store(key), std::string(value.begin(), value.end()));
}

std::vector<uint8_t> RendezvousStore::get(const std::string& key) {
  wait({key});
  const std::string value = read(key).value_or("");
  return {value.begin(), value.end()};
}

/// Gloo writes each key once. It waits for a key of each peer and then gets it, so caching the
/// value lets one request serve both calls.
std::optional<std::string> RendezvousStore::read(const std::string& key) {
  std::unique_lock lock(mutex_);
  if (const auto known = read_.find(key); known != read_.end()) return known->second;
  lock.unlock();
  std::optional<std::string> value = timed_->get(in_store(key));
  lock.lock();
  if (value) read_.emplace(key, *value);
  return value;
}

bool RendezvousStore::deleteKey(const std::string& key) {
  timed_->remove({in_store(key)});
  const std::lock_guard lock(mutex_);
  read_.erase(key);
  return true;
}

bool RendezvousStore::check(const std::vector<std::string>& keys) {
  return std::all_of(keys.begin(), keys.end(),
                     [this](const std::string& key) { return read(key).has_value(); });
}

void RendezvousStore::wait(const std::vector<std::string>& keys) { wait(keys, timeout_); }

void RendezvousStore::wait(const std::vector<std::string>& keys,
                           const std::chrono::milliseconds& timeout) {
  const Deadline end = deadline_after(timeout);
  Backoff pause;
  while (!check(keys)) {
    if (given_up_) throw Error("the ranks have given up to meet");
    if (Clock::now() >= end) throw Error(concat("rank ", keys.front(), " did not come in time"));
    pause.sleep();
  }
}

std::vector<std::string> RendezvousStore::written() {
  const std::lock_guard lock(mutex_);
  return written_;
}

}  // namespace byzccl::torch
