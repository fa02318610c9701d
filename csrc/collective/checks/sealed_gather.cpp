// SPDX-License-Identifier: MIT
#include "csrc/collective/checks/sealed_gather.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstring>
#include <string>
#include <utility>

namespace byzccl::collective {

using integrity::Digest;

std::vector<Packet> SealedGather::run(const Job& job) {
  begin(job);
  for (int attempt = 1; attempt == 1 || !open_.empty(); ++attempt) {
    exchange_rows(job);
    if (!has_answer_ && missing_.empty() && !lacks_batch()) {
      std::vector<std::span<const std::byte>> rows(group_.size());
      for (int rank = 0; rank < group_.size(); ++rank) rows[rank] = row(rank);
      job.take_rows(rows);
      has_answer_ = true;
    }
    exchange_receipts(job, attempt);
    const std::set<int> lack_batch = read_receipts(job, attempt);
    check_attempts(attempt);
    if (batch_) batch_->repeat(lack_batch);
    if (lacks_batch()) {
      job.after_repair();
      std::ranges::copy(job.own_row(), row(group_.rank()).begin());
    }
    batch_.reset();
  }
  group_.clear();
  staged_.reset();
  answers_[group_.rank()] = job.answer_to(group_.rank());
  return std::exchange(answers_, {});
}

void SealedGather::begin(const Job& job) {
  const auto n = static_cast<std::size_t>(group_.size());
  const Packet own = job.own_row();
  delivery_ = checks_.reserve(1);
  row_bytes_ = own.size();
  stride_ = row_bytes_ + sizeof(Digest);
  table_.assign(n * stride_, std::byte{0});
  std::ranges::copy(own, row(group_.rank()).begin());
  if (!is_of_host(job.tag) && reader_.device().enqueues()) {
    staged_ = reader_.device().allocate(table_.size());
  }
  for (const Subgroup::Peers& peers : group_.peers()) open_.insert(peers.to);
  missing_ = owed_ = own.empty() ? std::set<int>() : open_;
  has_answer_ = false;
  answers_ = receipts_out_ = receipts_in_ = std::vector<Packet>(n);
}

bool SealedGather::has_seal_of(int sender, std::span<const std::byte> message) const {
  return Unpacker(message.last(sizeof(Digest))).next<Digest>() ==
         checks_.seal(delivery_, sender, message.first(message.size() - sizeof(Digest)));
}

void SealedGather::exchange_rows(const Job& job) {
  if (missing_.empty() && owed_.empty()) return job.meanwhile();
  const int me = group_.rank();
  const Digest seal = lacks_batch() ? Digest{} : checks_.seal(delivery_, me, row(me));
  std::memcpy(&sealed_row(me)[row_bytes_], &seal, sizeof seal);
  std::byte* const table = staged_ ? static_cast<std::byte*>(staged_.get()) : table_.data();
  if (staged_) {
    reader_.write(table + me * stride_, sealed_row(me));
    group_.transport().await_device();
  }
  Transfers rows;
  for (const auto [to, from] : group_.peers()) {
    if (missing_.contains(from)) rows.receive(from, table + from * stride_, stride_);
    if (owed_.contains(to)) rows.send(to, table + me * stride_, stride_);
  }
  const std::size_t end = group_.post(job.tag, rows);
  job.meanwhile();
  group_.wait_through(end);
  if (staged_) table_ = reader_.read(table, table_.size());
  std::erase_if(missing_, [&](int from) { return has_seal_of(from, sealed_row(from)); });
}

void SealedGather::exchange_receipts(const Job& job, int attempt) {
  Transfers receipts;
  for (const auto [to, from] : group_.peers()) {
    if (open_.contains(from)) {
      Packet& in = receipts_in_[from];
      in.resize(sizeof(Receipt) + job.answer_bytes + sizeof(Digest));
      receipts.receive(from, in.data(), in.size());
    }
    if (!open_.contains(to)) continue;
    Packet& out = receipts_out_[to];
    out.clear();
    pack(out, Receipt{.number = checks_.number_of(delivery_, to) + attempt,
                      .lacks_row = missing_.contains(to),
                      .lacks_batch = batch_ && batch_->altered().contains(to),
                      .has_answer = has_answer_});
    pack_all(out, has_answer_ ? job.answer_to(to) : Packet(job.answer_bytes));
    pack(out, checks_.seal(delivery_, group_.rank(), out));
    receipts.send(to, out.data(), out.size());
  }
  group_.exchange_uncut(Channel::kDigests, receipts);
}

/// Returns the peers that ask for the batch again.
std::set<int> SealedGather::read_receipts(const Job& job, int attempt) {
  const int me = group_.rank();
  std::set<int> lack_batch;
  owed_.clear();
  for (const int peer : std::exchange(open_, {})) {
    Unpacker content(receipts_in_[peer]);
    const auto receipt = content.next<Receipt>();
    if (!has_seal_of(peer, receipts_in_[peer]) ||
        receipt.number != checks_.number_of(delivery_, me) + attempt) {
      checks_.throw_broken_link(peer, me, "a receipt came that is none");
    }
    if (receipt.has_answer != 0 && has_answer_) {
      content.append_to(answers_[peer], job.answer_bytes);
      continue;
    }
    open_.insert(peer);
    if (receipt.lacks_batch != 0) lack_batch.insert(peer);
    if (receipt.lacks_row == 0) continue;
    owed_.insert(peer);
    if (!lacks_batch()) checks_.warn_of_link(me, peer, me);
  }
  return lack_batch;
}

/// Only the ends of a broken link fail after the last attempt. The others begin one more, in which
/// they learn of that failure, because they would otherwise accuse the victim.
void SealedGather::check_attempts(int attempt) const {
  if (attempt < kAttempts || open_.empty()) return;
  const std::string what = concat("in ", kAttempts, " tries no seal fitted");
  // The victims of several senders name the same one, so that their accusations add up.
  if (!missing_.empty()) checks_.throw_broken_link(*missing_.begin(), group_.rank(), what);
  if (!owed_.empty()) checks_.throw_broken_link(group_.rank(), *owed_.begin(), what);
  if (attempt > kAttempts) {
    throw ProtocolError(group_.rank_of(*open_.begin()), "it withholds its answer");
  }
}

}  // namespace byzccl::collective
