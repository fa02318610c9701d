// SPDX-License-Identifier: MIT
// A TimedStore for a store that always answers. The store itself determines how long that takes.

#include "torch_ext/csrc/store/timed_store.hpp"

#include <utility>

#include "c10d_on_threads/c10d.hpp"
#include "torch_ext/csrc/rendezvous/rendezvous_store.hpp"

namespace byzccl {
namespace test {
namespace {

/// Stands for keys where a c10d::Store is asked for: it is never asked itself.
class StandIn final : public torch::RendezvousStore {
 public:
  explicit StandIn(std::shared_ptr<recovery::KeyStore> all)
      : RendezvousStore(nullptr), keys(std::move(all)) {}
  const std::shared_ptr<recovery::KeyStore> keys;
};

}  // namespace

c10::intrusive_ptr<c10d::Store> store_over(std::shared_ptr<recovery::KeyStore> keys) {
  return c10::make_intrusive<StandIn>(std::move(keys));
}

}  // namespace test

namespace torch {

struct TimedStore::Lines {
  std::shared_ptr<KeyStore> keys;
};

TimedStore::TimedStore(c10::intrusive_ptr<c10d::Store> store, std::chrono::milliseconds limit,
                       int host)
    : lines_(std::make_shared<Lines>(dynamic_cast<const test::StandIn&>(*store).keys)),
      limit_(limit),
      host_(host) {}

void TimedStore::put(const std::string& key, const std::string& value) {
  lines_->keys->put(key, value);
}
std::optional<std::string> TimedStore::get(const std::string& key) {
  return lines_->keys->get(key);
}
std::vector<std::optional<std::string>> TimedStore::get_all(const std::vector<std::string>& keys) {
  std::vector<std::optional<std::string>> values;
  for (const std::string& key : keys) values.push_back(get(key));
  return values;
}
std::string TimedStore::put_first(const std::string& key, const std::string& value) {
  return lines_->keys->put_first(key, value);
}
bool TimedStore::has(const std::vector<std::string>& keys) { return lines_->keys->has(keys); }
void TimedStore::remove(const std::vector<std::string>& keys) { lines_->keys->remove(keys); }

}  // namespace torch
}  // namespace byzccl
