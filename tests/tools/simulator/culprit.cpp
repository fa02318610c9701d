// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/culprit.hpp"

#include <algorithm>
#include <cstring>

#include "csrc/collective/agreement/header.hpp"
#include "tests/tools/simulator/faults.hpp"

namespace byzccl::test {

void Culprit::send(FaultyTransport& rank, Letter letter) {
  if (fault_ == nullptr || !fault_->fits) return deliver(rank, std::move(letter));
  if (!digests_) digests_.emplace(rank.rank(), rank.size(), step_, parts_);
  if (letter.channel == Channel::kHeaders) digests_->take_nonce(nonce_of(letter.bytes.data()));
  if (letter.channel == Channel::kDigests) digests_->fit(letter.peer, letter.bytes);
  truth_ = letter.bytes;
  deliver(rank, std::move(letter));
}

void Culprit::deliver(FaultyTransport& rank, Letter letter) {
  if (letter.channel == Channel::kPayload) meant_[letter.peer].emplace_back(step_, letter);
  Letter meant = letter;
  if (is_aimed_at(letter)) {
    strike(rank, std::move(letter));
  } else {
    post(rank, std::move(letter));
    send_held_back(rank, meant);
  }
  told_[{meant.peer, meant.part()}].push_back(std::move(meant));
}

void Culprit::strike(FaultyTransport& rank, Letter letter) {
  const Letter meant = letter;
  const bool before = std::exchange(struck_, true);
  posted_.emplace();
  fault_->strike(*this, rank, std::move(letter));
  const std::vector<Letter> posted = *std::exchange(posted_, std::nullopt);
  const bool as_meant = posted.size() == 1 && posted.front().peer == meant.peer &&
                        posted.front().channel == meant.channel &&
                        posted.front().bytes == meant.bytes;
  if (as_meant && fault_->shows()) struck_ = before;
}

bool Culprit::is_aimed_at(const Letter& letter) {
  if (fault_ == nullptr || step_ < aim_.step) return false;
  if ((aim_.peers >> letter.peer & 1u) == 0) return false;
  if (struck() && fault_->lasts) return true;
  if (letter.part() != aim_.part) return false;
  const int before = aimed_at_[letter.peer]++;
  return fault_->repeats ? before >= aim_.spared : before == aim_.spared;
}

void Culprit::post(FaultyTransport& rank, Letter letter) {
  if (digests_ && letter.channel == Channel::kDigests)
    digests_->reseal(letter.peer, truth_, letter.bytes);
  if (digests_ && letter.channel == Channel::kPayload) {
    digests_->add(letter.peer, letter.tag.content, truth_, letter.bytes);
    has_voted_ = has_voted_ || (letter.part() == Part::kOwn && letter.bytes != truth_);
  }
  if (letter.channel == Channel::kPayload) sent_[letter.peer].push_back(letter.bytes);
  collective::Header header;
  if (letter.channel == Channel::kHeaders && letter.bytes.size() == sizeof header) {
    std::memcpy(&header, letter.bytes.data(), sizeof header);
    has_voted_ = has_voted_ || header.abstains != 0 || header.weighs != 0;
  }
  if (posted_) posted_->push_back(letter);
  rank.post(std::move(letter));
}

void Culprit::send_held_back(FaultyTransport& rank, const Letter& behind) {
  const auto is_next = [&](const Letter& held) {
    return held.peer == behind.peer && held.channel == behind.channel;
  };
  for (const Letter& held : held_back_) {
    if (is_next(held)) post(rank, held);
  }
  std::erase_if(held_back_, is_next);
}

const Letter* Culprit::earlier(const Letter& letter) const {
  for (const Told* const told : {&told_, &told_before_}) {
    const auto found = told->find({letter.peer, letter.part()});
    if (found != told->end()) return &found->second.back();
  }
  return nullptr;
}

const Letter* Culprit::counterpart(const Letter& letter) const {
  const std::pair key{letter.peer, letter.part()};
  const auto now = told_.find(key);
  const std::size_t place = now == told_.end() ? 0 : now->second.size();
  const auto before = told_before_.find(key);
  const bool had_one = before != told_before_.end() && place < before->second.size();
  return had_one ? &before->second[place] : earlier(letter);
}

int Culprit::victim(const FaultyTransport& rank, int peer) {
  if (rank.size() == 2) return peer;
  int victim = draw(rank.size());
  while (victim == peer || victim == rank.rank()) victim = draw(rank.size());
  return victim;
}

std::vector<Delivery> Culprit::deliveries(int peer) const {
  std::vector<Delivery> deliveries;
  const auto meant = meant_.find(peer);
  if (meant == meant_.end()) return deliveries;
  for (const auto& [step, letter] : meant->second) deliveries.push_back({step, &letter});
  const auto sent = sent_.find(peer);
  if (sent == sent_.end()) return deliveries;
  for (std::size_t i = 0; i < std::min(sent->second.size(), deliveries.size()); ++i) {
    deliveries[i].sent = &sent->second[i];
  }
  return deliveries;
}

}  // namespace byzccl::test
