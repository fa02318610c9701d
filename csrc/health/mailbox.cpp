// SPDX-License-Identifier: MIT
#include "csrc/health/mailbox.hpp"

#include <byzccl/error.hpp>
#include <utility>

namespace byzccl::health {
namespace {

/// Further texts are dropped while so many for each subgroup are unread.
constexpr int kMailboxCapacity = 64;

}  // namespace

Mailbox::Mailbox(std::shared_ptr<recovery::KeyStore> store, int subgroups)
    : store_(std::move(store)), capacity_(kMailboxCapacity * subgroups) {}

void Mailbox::open() {
  const std::lock_guard lock(delivering_);
  try {
    if (!next_) fetch([](const std::string&) {});
  } catch (const Error&) {  // The next read() tries again.
  }
}

void Mailbox::send(const std::string& topic, const std::string& text) {
  const std::lock_guard lock(mutex_);
  if (std::ssize(letters_) == kMailboxCapacity) letters_.pop_front();
  letters_.push_back({topic, text});
}

void Mailbox::read() {
  const std::lock_guard lock(mutex_);
  is_read_due_ = true;
}

bool Mailbox::has_requests() const {
  const std::lock_guard lock(mutex_);
  return is_read_due_ || !letters_.empty();
}

void Mailbox::deliver(const Receive& receive) {
  const std::lock_guard delivering(delivering_);
  while (has_requests()) {
    std::unique_lock lock(mutex_);
    const std::deque<Letter> letters = std::exchange(letters_, {});
    const bool reads = std::exchange(is_read_due_, false);
    lock.unlock();
    try {
      for (const Letter& letter : letters) post(letter);
      if (reads) fetch(receive);
    } catch (const Error&) {  // The sender's own logger still has the warning.
      lock.lock();
      letters_.clear();
      is_read_due_ = false;
    }
  }
}

void Mailbox::post(const Letter& letter) {
  const std::optional<std::int64_t> first = first_unread();
  if (!first || store_->put_first("topic/" + letter.topic, letter.text) != letter.text) return;
  for (std::int64_t slot = *first; slot < *first + capacity_; ++slot) {
    if (store_->put_first(std::to_string(slot), letter.text) == letter.text) return;
  }
}

/// Returns nothing if no rank reads.
std::optional<std::int64_t> Mailbox::first_unread() {
  constexpr std::size_t kMostDigits = 18;
  const std::string text = store_->get("next").value_or("");
  if (text.empty() || text.find_first_not_of("0123456789") != std::string::npos)
    return std::nullopt;
  return std::stoll(text.substr(0, kMostDigits));
}

void Mailbox::fetch(const Receive& receive) {
  const std::optional<std::int64_t> before = next_;
  if (!next_) next_ = first_unread().value_or(0);
  for (int count = 0; count < capacity_; ++count) {
    const std::optional<std::string> text = store_->get(std::to_string(*next_));
    if (!text) break;
    ++*next_;
    receive(*text);
  }
  if (next_ != before) store_->put("next", std::to_string(*next_));
}

}  // namespace byzccl::health
