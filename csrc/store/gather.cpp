// SPDX-License-Identifier: MIT
#include "csrc/store/gather.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/pause.hpp>
#include <iterator>
#include <numeric>
#include <sstream>
#include <string_view>
#include <utility>

#include "csrc/base/rank_lists.hpp"

namespace byzccl {
namespace {

/// A long text is stored in parts. Its own key then holds an index: this mark, the number of parts,
/// and a hash that tells them from the parts of other writers and of earlier texts.
constexpr std::string_view kIndexMark = "\x01parts ";
constexpr std::size_t kMostStoredParts = 4096;

/// Returns nothing if `value` is no valid index.
std::vector<std::string> keys_of_parts(const std::string& key, const std::string& value) {
  if (!value.starts_with(kIndexMark)) return {};
  std::istringstream index(value.substr(kIndexMark.size()));
  index.imbue(std::locale::classic());
  std::size_t count = 0, hash = 0;
  if (!(index >> count >> hash) || count > kMostStoredParts) return {};
  std::vector<std::string> keys(count);
  for (std::size_t part = 0; part < count; ++part) keys[part] = concat(key, "/", hash, "/", part);
  return keys;
}

std::vector<int> ranks_between(int first, int end) {
  std::vector<int> ranks(static_cast<std::size_t>(end - first));
  std::ranges::iota(ranks, first);
  return ranks;
}

void append_varint(std::string& text, std::size_t number) {
  for (; number >= 128; number /= 128) text += static_cast<char>(128 + number % 128);
  text += static_cast<char>(number);
}

[[noreturn]] void refuse_packed_texts() { throw Error("the store holds a damaged list of texts"); }

std::size_t take_varint(std::string_view& text, std::size_t most) {
  std::size_t number = 0;
  for (int shift = 0; shift < 35 && !text.empty(); shift += 7) {
    const std::size_t byte = static_cast<unsigned char>(text.front());
    text.remove_prefix(1);
    number += (byte % 128) << shift;
    if (byte < 128 && number <= most) return number;
  }
  refuse_packed_texts();
}

/// Keeps the end of `text`, because Gloo's addresses begin with host names of different lengths.
void resize_at_front(std::string& text, std::size_t size) {
  if (size < text.size()) text.erase(0, text.size() - size);
  text.insert(0, size - text.size(), '\0');
}

}  // namespace

std::chrono::microseconds poll_pause(int size, Clock::duration waited) {
  using std::chrono::microseconds;
  const microseconds longest(size > kMostReaders ? 1'000'000 : 50'000);
  const microseconds grown = std::chrono::duration_cast<microseconds>(waited) / 3;
  return std::max(microseconds(125) * std::clamp(size, 1, 16'000), std::min(grown, longest));
}

std::vector<std::optional<std::string>> get_in_batches(Store& store,
                                                       std::span<const std::string> keys) {
  std::vector<std::optional<std::string>> values;
  values.reserve(keys.size());
  if (auto* const batched = dynamic_cast<recovery::KeyStore*>(&store)) {
    for_each_batch(keys, [&](const std::vector<std::string>& batch) {
      std::ranges::move(batched->get_all(batch), std::back_inserter(values));
    });
  } else {
    for (const std::string& key : keys) values.push_back(store.get(key));
  }
  return values;
}

// A text is its length, and then runs of bytes that are alternately kept and new.
std::string pack_texts(const std::vector<std::string>& texts) {
  constexpr std::size_t kShortestKeptRun = 3;
  std::string packed, last;
  for (const std::string& text : texts) {
    append_varint(packed, text.size());
    resize_at_front(last, text.size());
    for (std::size_t at = 0; at < text.size();) {
      const std::size_t kept = at;
      while (at < text.size() && text[at] == last[at]) ++at;
      const std::size_t fresh = at;
      while (text.compare(at, kShortestKeptRun, last, at, kShortestKeptRun) != 0) ++at;
      append_varint(packed, fresh - kept);
      append_varint(packed, at - fresh);
      packed.append(text, fresh, at - fresh);
    }
    last = text;
  }
  return packed;
}

std::vector<std::string> unpack_texts(const std::string& packed, int count) {
  constexpr std::size_t kLongestText = 64 * kLongestStoreValue;
  std::vector<std::string> texts;
  std::string_view rest = packed;
  for (std::string text; std::ssize(texts) < count; texts.push_back(text)) {
    resize_at_front(text, take_varint(rest, kLongestText));
    for (std::size_t at = 0; at < text.size();) {
      at += take_varint(rest, text.size() - at);
      const std::size_t fresh = take_varint(rest, text.size() - at);
      if (rest.copy(text.data() + at, fresh) != fresh) refuse_packed_texts();
      rest.remove_prefix(fresh);
      at += fresh;
    }
  }
  if (!rest.empty()) refuse_packed_texts();
  return texts;
}

StoreGather::StoreGather(recovery::KeyStore& store, std::string topic, int rank, int size)
    : store_(&store), topic_(std::move(topic)), rank_(rank), size_(size) {
  BYZCCL_CHECK(rank >= 0 && rank < size, "rank ", rank, " is not among ", size, " ranks");
}

std::string StoreGather::key_of(int rank) const { return topic_ + '/' + std::to_string(rank); }

std::vector<std::string> StoreGather::keys_of(std::span<const int> ranks) const {
  std::vector<std::string> keys;
  keys.reserve(ranks.size());
  for (const int rank : ranks) keys.push_back(key_of(rank));
  return keys;
}

/// A rank that a restart has added cannot know of the earlier attempt, so the key has the size.
std::string StoreGather::shared_key(const char* name) const {
  return concat(topic_, "/", name, "-of-", size_);
}

/// Returns the value that stands for `text` under `key`, after it has written any parts.
std::string StoreGather::split(const std::string& key, const std::string& text) {
  if (text.size() <= kLongestStoreValue && !text.starts_with(kIndexMark)) return text;
  const std::size_t count = (text.size() + kLongestStoreValue - 1) / kLongestStoreValue;
  BYZCCL_CHECK(count <= kMostStoredParts, text.size(), " bytes are too many for the store");
  std::string index = concat(kIndexMark, count, " ", std::hash<std::string>()(text));
  std::size_t first = 0;
  for (const std::string& part : keys_of_parts(key, index)) {
    store_->put(part, text.substr(first, kLongestStoreValue));
    first += kLongestStoreValue;
  }
  return index;
}

/// The inverse of split(). A part is missing if the text has just been replaced or removed.
std::optional<std::string> StoreGather::join(const std::string& key,
                                             std::optional<std::string> value) {
  for (int tries = 0; value && tries < 3; ++tries, value = store_->get(key)) {
    const std::vector<std::string> parts = keys_of_parts(key, *value);
    if (parts.empty()) return value;
    indexes_[key] = *value;
    std::string text;
    const auto append = [&](const std::string& part) {
      const std::optional<std::string> bytes = store_->get(part);
      if (bytes) text += *bytes;
      return bytes.has_value();
    };
    if (std::ranges::all_of(parts, append)) return text;
  }
  return std::nullopt;
}

void StoreGather::post(const std::string& text, bool confirm) {
  const std::string key = key_of(rank_), value = split(key, text);
  store_->put(key, value);
  const auto old = indexes_.extract(key);
  if (value.starts_with(kIndexMark)) indexes_[key] = value;
  if (old && old.mapped() != value) remove_keys(keys_of_parts(key, old.mapped()));
  if (confirm) has_posted(rank_);
}

std::vector<std::optional<std::string>> StoreGather::read(std::span<const int> ranks) {
  const std::vector<std::string> keys = keys_of(ranks);
  std::vector<std::optional<std::string>> texts = get_in_batches(*store_, keys);
  for (std::size_t i = 0; i < keys.size(); ++i) texts[i] = join(keys[i], std::move(texts[i]));
  return texts;
}

bool StoreGather::has_posted(int rank) { return store_->has({key_of(rank)}); }

bool StoreGather::is_complete() {
  while (complete_ < size_) {
    const int end = std::min(size_, complete_ + static_cast<int>(kKeysPerRequest));
    if (!store_->has(keys_of(ranks_between(complete_, end)))) return false;
    complete_ = end;
  }
  return true;
}

std::vector<int> StoreGather::missing(std::span<const int> ranks) {
  std::vector<int> absent;
  for_each_batch(ranks, [&](const std::vector<int>& batch) {
    if (store_->has(keys_of(batch))) return;
    for (const int rank : batch) {
      if (!has_posted(rank)) absent.push_back(rank);
    }
  });
  return absent;
}

std::vector<int> StoreGather::missing() { return missing(ranks_between(0, size_)); }

bool StoreGather::claim() { return claim(0); }

bool StoreGather::claim(int turn) {
  const std::string own = std::to_string(rank_);
  return store_->put_first(concat(shared_key("claim"), "/", turn), own) == own;
}

std::string StoreGather::publish(const std::string& text) {
  // For compare-and-set an empty value is a missing one, so a result has one byte more.
  const std::string key = shared_key("result"), own = split(key, ':' + text);
  const std::string stands = store_->put_first(key, own);
  if (stands == own) {
    if (own.starts_with(kIndexMark)) indexes_[key] = own;
    return text;
  }
  remove_keys(keys_of_parts(key, own));
  std::optional<std::string> first = join(key, stands);
  if (!first) throw Error(concat("a part of the key ", key, " is missing from the store"));
  return first->erase(0, 1);
}

std::optional<std::string> StoreGather::result() {
  const std::string key = shared_key("result");
  std::optional<std::string> text = join(key, store_->get(key));
  if (text) text->erase(0, 1);
  return text;
}

std::optional<std::string> StoreGather::await_result(Deadline end) {
  for (const Deadline start = Clock::now();;) {
    std::optional<std::string> text = result();
    const Deadline now = Clock::now();
    if (text || now >= end) return text;
    pause_for(std::min<Clock::duration>(poll_pause(size_, now - start), end - now));
  }
}

std::string StoreGather::compute_once(const std::function<std::string()>& compute,
                                      Clock::duration patience) {
  std::optional<std::string> text = result();
  for (int turn = 0; !text; ++turn) {
    text = claim(turn) ? publish(compute()) : await_result(Clock::now() + patience);
  }
  return *std::move(text);
}

bool StoreGather::is_reader() const {
  return size_ <= kMostReaders || rank_ == 0 || rank_ == size_ / 2 || rank_ == size_ - 1;
}

std::optional<std::string> StoreGather::merge_all(const Merge& merge) {
  if (!is_complete()) return std::nullopt;
  std::string merged;
  if (merge) {
    std::vector<std::string> texts;
    for (auto& text : read(ranks_between(0, size_))) texts.push_back(std::move(text).value_or(""));
    merged = merge(texts);
  }
  return size_ <= kMostReaders ? merged : publish(merged);
}

std::optional<std::string> StoreGather::poll(const Merge& merge) {
  std::optional<std::string> text = size_ <= kMostReaders ? std::nullopt : result();
  if (text || !is_reader()) return text;
  return merge_all(merge);
}

std::vector<int> StoreGather::conclude(const Merge& merge) {
  const auto search = [&] {
    std::vector<int> absent = missing();
    if (absent.empty()) complete_ = size_;
    return absent;
  };
  if (size_ <= kMostReaders) return search();
  if (result()) return {};
  const auto search_for_all = [&] {
    const std::vector<int> absent = search();
    if (absent.empty()) merge_all(merge);
    return listed(absent, " ");
  };
  StoreGather shared(*store_, topic_ + "/missing", rank_, size_);
  std::istringstream text(shared.compute_once(search_for_all, std::chrono::seconds(2)));
  text.imbue(std::locale::classic());
  std::vector<int> absent;
  for (int rank = 0; text >> rank && rank >= 0 && rank < size_;) absent.push_back(rank);
  return absent;
}

void StoreGather::remove_keys(std::vector<std::string> keys) {
  for (std::size_t i = 0, count = keys.size(); i < count; ++i) {
    if (const auto index = indexes_.extract(keys[i])) {
      std::ranges::move(keys_of_parts(index.key(), index.mapped()), std::back_inserter(keys));
    }
  }
  store_->remove(keys);
}

void StoreGather::remove(std::span<const int> ranks) {
  complete_ = 0;
  remove_keys(keys_of(ranks));
}

void StoreGather::remove_result() {
  remove_keys({shared_key("result"), shared_key("claim") + "/0"});
}

}  // namespace byzccl
