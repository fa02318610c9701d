// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/rendezvous/rendezvous_store.hpp"

#include <algorithm>
#include <array>
#include <charconv>
#include <utility>

#include "torch_ext/csrc/common/backoff.hpp"

namespace byzccl::torch {
namespace {

[[noreturn]] void refuse(const char* call) {
  throw Error(
      concat("Gloo's rendezvous asked the store for ", call, ", which it has never needed"));
}

/// Splits "0/17" into "0/" and 17. The rank is -1 unless the key's last part is a number.
std::pair<std::string, int> stem_and_rank(const std::string& key) {
  const std::size_t stem = key.rfind('/') + 1;
  const char* const end = key.data() + key.size();
  int rank = -1;
  const bool is_number = std::from_chars(key.data() + stem, end, rank).ptr == end;
  return {key.substr(0, stem), is_number ? rank : -1};
}

}  // namespace

c10::intrusive_ptr<c10d::Store> RendezvousStore::clone() { refuse("a clone"); }
int64_t RendezvousStore::add(const std::string& /*key*/, int64_t /*value*/) { refuse("a sum"); }
int64_t RendezvousStore::getNumKeys() { refuse("a count of keys"); }

void RendezvousStore::set(const std::string& key, const std::vector<uint8_t>& value) {
  const std::string text(value.begin(), value.end());
  const auto [stem, rank] = stem_and_rank(key);
  const std::lock_guard lock(mutex_);
  if (rank == rank_) {
    const Table table{{*timed_, prefix_ + stem + "address", rank_, size_}};
    tables_.insert_or_assign(stem, table).first->second.gather.post(text, /*confirm=*/false);
    if (!table.gather.is_reader()) pause_for(shortest_pause_);  // No table can exist yet.
  } else {
    timed_->put(other_keys_.emplace_back(prefix_ + key), text);
  }
}

std::vector<uint8_t> RendezvousStore::get(const std::string& key) {
  wait({key});
  const std::string value = read(key).value_or("");
  return {value.begin(), value.end()};
}

std::optional<std::string> RendezvousStore::read(const std::string& key) {
  const auto [stem, rank] = stem_and_rank(key);
  const std::lock_guard lock(mutex_);
  const auto found = tables_.find(stem);
  if (found == tables_.end() || rank < 0 || rank >= size_) return timed_->get(prefix_ + key);
  Table& table = found->second;
  if (table.values.empty()) {
    const std::optional<std::string> packed = table.gather.poll(pack_texts);
    if (!packed) return std::nullopt;
    table.values = unpack_texts(*packed, size_);
  }
  return table.values[static_cast<std::size_t>(rank)];
}

bool RendezvousStore::deleteKey(const std::string& key) {
  timed_->remove({prefix_ + key});
  return true;
}

bool RendezvousStore::check(const std::vector<std::string>& keys) {
  return std::all_of(keys.begin(), keys.end(),
                     [this](const std::string& key) { return read(key).has_value(); });
}

void RendezvousStore::wait(const std::vector<std::string>& keys) { wait(keys, timeout_); }

void RendezvousStore::wait(const std::vector<std::string>& keys,
                           const std::chrono::milliseconds& timeout) {
  const Deadline start = Clock::now(), end = deadline_after(timeout);
  while (!check(keys)) {
    const Deadline now = Clock::now();
    if (now >= end) throw Error("not all ranks have written their addresses in time");
    pause_for(std::max<Clock::duration>(shortest_pause_, poll_pause(size_, now - start)));
    if (given_up_) throw Error("the ranks have given up to meet");
  }
}

void RendezvousStore::remove_keys() {
  const std::lock_guard lock(mutex_);
  for (auto& [stem, table] : tables_) {
    table.gather.remove(std::array{rank_});
    if (rank_ == 0 && size_ > kMostReaders) table.gather.remove_result();
  }
  tables_.clear();
  if (!other_keys_.empty()) timed_->remove(other_keys_);
}

}  // namespace byzccl::torch
