// SPDX-License-Identifier: MIT
// A TimedStore for a store that always answers. The store itself determines how long that takes.

#include "torch_ext/csrc/store/timed_store.hpp"

#include <utility>

#include "c10d_on_threads/c10d.hpp"

namespace byzccl {
namespace test {

std::vector<std::string> EmulatedStore::listKeys() {
  std::vector<std::string> found;
  for (const auto& [key, value] : *contents_) {
    if (key.starts_with(prefix_)) found.push_back(key.substr(prefix_.size()));
  }
  return found;
}

c10::intrusive_ptr<c10d::Store> store_over(std::shared_ptr<recovery::KeyStore> keys,
                                           const EmulatedStore::Contents* contents) {
  return c10::make_intrusive<EmulatedStore>(std::move(keys), contents);
}

}  // namespace test

namespace torch {

struct TimedStore::Lines {
  explicit Lines(const test::EmulatedStore& store) : keys(store.keys()), prefix(store.prefix()) {}

  std::vector<std::string> with_prefix(std::vector<std::string> names) const {
    for (std::string& name : names) name.insert(0, prefix);
    return names;
  }

  std::shared_ptr<KeyStore> keys;
  std::string prefix;
};

TimedStore::TimedStore(c10::intrusive_ptr<c10d::Store> store, std::chrono::milliseconds limit,
                       int host, bool may_connect)
    : lines_(std::make_shared<Lines>(dynamic_cast<const test::EmulatedStore&>(*store))),
      limit_(limit),
      host_(host),
      may_connect_(may_connect) {}

void TimedStore::put(const std::string& key, const std::string& value) {
  lines_->keys->put(lines_->prefix + key, value);
}
std::optional<std::string> TimedStore::get(const std::string& key) {
  return lines_->keys->get(lines_->prefix + key);
}
std::vector<std::optional<std::string>> TimedStore::get_all(const std::vector<std::string>& keys) {
  return KeyStore::get_all(keys);
}
std::string TimedStore::put_first(const std::string& key, const std::string& value) {
  return lines_->keys->put_first(lines_->prefix + key, value);
}
bool TimedStore::has(const std::vector<std::string>& keys) {
  return lines_->keys->has(lines_->with_prefix(keys));
}
void TimedStore::remove(const std::vector<std::string>& keys) {
  lines_->keys->remove(lines_->with_prefix(keys));
}

}  // namespace torch
}  // namespace byzccl
