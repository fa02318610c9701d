// SPDX-License-Identifier: MIT
// In a small job, the first rank that looks merges, one step after the check, and the others wait
// for it. Each rank stores its details beside its post.
//
// In a large job, the highest rank that is not lost merges in a thread, while the others train on
// and make one request in each step. A rank posts details only when an answer asks for them, so a
// result usually takes 3 steps, or 6 with details. The reports on the model are merged in the
// training thread, because Python in another thread would hold the GIL just as long.
//
// The calls use torch's connection to the store. So checks are missed, with a warning, while
// another thread blocks that connection by waiting for a key.

#include "torch_ext/csrc/verify/summary_store.hpp"

#include <unistd.h>

#include <byzccl/error.hpp>
#include <chrono>
#include <thread>
#include <utility>
#include <vector>

#include "torch_ext/csrc/common/message_of.hpp"

namespace byzccl::torch::verify {
namespace {

constexpr std::chrono::seconds kStoreTimeout{5};
/// Waiting ranks give the merging one this much more time for each post.
constexpr std::chrono::milliseconds kTimePerPost{20};
/// The answers that stay in the store, for ranks that lag behind.
constexpr std::int64_t kKeptAnswers = 64;

/// A rank that has posted nothing has an empty text.
std::vector<std::string> read_posts(StoreGather gather, const std::vector<int>& ranks) {
  std::vector<std::string> texts;
  for (auto& text : gather.read(ranks)) texts.push_back(std::move(text).value_or(""));
  return texts;
}

}  // namespace

SummaryStore::SummaryStore(c10::intrusive_ptr<c10d::Store> store, int rank, int size)
    : rank_(rank), size_(size) {
  if (!store) return;
  store_ = std::make_shared<TimedStore>(std::move(store), kStoreTimeout, -1, /*may_connect=*/false);
  if (rank == 0) publish("");  // The others should know the run before their first results.
}

void SummaryStore::publish(std::string post, std::string details) {
  is_post_due_ = true;
  are_details_due_ |= details != details_;
  post_ = std::move(post);
  details_ = std::move(details);
  try {
    if (store_) send();
  } catch (const std::exception&) {  // The next call reports it.
  }
}

void SummaryStore::drop_merge() {
  ++dropped_;
  merging_ = {};
  unread_.clear();
  answer_.clear();
}

void SummaryStore::restart() {
  drop_merge();
  dropped_ = 0;
  ++restarts_;
  post_.clear();
  details_.clear();
}

StoreGather SummaryStore::gather_of(const std::string& topic) const {
  return {*store_, concat(prefix_, "/", topic), rank_, size_};
}

StoreGather SummaryStore::answer_of(std::int64_t step, int round) const {
  return gather_of(concat("step/", dropped_, "/", step, round == 0 ? "" : concat("+", round)));
}

/// The prefix changes if this rank has been there before rank 0.
void SummaryStore::send() {
  if (!knows_run_ && rank_ == 0 && is_post_due_) store_->put("run", run_);
  if (!knows_run_ && rank_ > 0) run_ = store_->get("run").value_or("");
  if (std::string prefix = concat(run_, "/", restarts_); prefix != prefix_) {
    prefix_ = std::move(prefix);
    posts_.emplace(gather_of("rank"));
    all_details_.emplace(gather_of("details"));
    is_post_due_ = true;
    are_details_due_ = !details_.empty();
  }
  if (are_details_due_) all_details_->post(details_, /*confirm=*/false);
  if (is_post_due_) posts_->post(post_);
  is_post_due_ = are_details_due_ = false;
}

void SummaryStore::remove_later(StoreGather answer) {
  written_.push_back(std::move(answer));
  if (std::ssize(written_) <= kKeptAnswers) return;
  written_.front().remove_result();
  written_.pop_front();
}

MergedChecks SummaryStore::merge_now(const CheckMerge::Scope& scope, const Finish& finish,
                                     int round, bool reads_details) {
  if (!store_) {
    CheckMerge merge(scope, std::vector(scope.ranks.size(), post_),
                     [details = details_](int) { return details; });
    return finish(merge);
  }
  send();
  StoreGather answer = answer_of(scope.step, round);
  std::optional<std::string> text;
  if (answer.claim()) {
    const CheckMerge::ReadDetails read = [details = gather_of("details")](int rank) {
      return read_posts(details, {rank}).front();
    };
    CheckMerge merge(scope, read_posts(gather_of("rank"), scope.ranks),
                     reads_details ? read : nullptr);
    text = answer.publish(finish(merge).text());
    remove_later(answer);
  } else {
    text =
        answer.await_result(Clock::now() + kStoreTimeout + kTimePerPost * std::ssize(scope.ranks));
  }
  if (!text) {  // If one rank gives up, all do.
    text = answer.publish(MergedChecks{"the rank that merges the results has not answered"}.text());
  }
  return MergedChecks::parse(*text);
}

void SummaryStore::begin_merge(const CheckMerge::Scope& scope) {
  if (merging_.valid() || !answer_.empty()) return;
  send();
  // The thread owns all that it uses, so that a restart or a forked process need not wait for it.
  std::packaged_task<std::unique_ptr<CheckMerge>()> task(
      [scope, store = store_, posts = gather_of("rank")] {
        return std::make_unique<CheckMerge>(scope, read_posts(posts, scope.ranks));
      });
  merging_ = task.get_future();
  merging_process_ = getpid();
  std::thread(std::move(task)).detach();
}

void SummaryStore::await_thread() const {
  if (merging_.valid() && merging_process_ == getpid()) merging_.wait();
}

/// Puts a finished merge under the first step that no rank has polled yet.
void SummaryStore::offer_answer(std::int64_t step, const Finish& finish) {
  if (merging_.valid() && merging_.wait_for(std::chrono::seconds(0)) == std::future_status::ready) {
    offered_for_ = -1;
    try {
      answer_ = finish(*merging_.get()).text();
    } catch (const std::exception& error) {
      answer_ = MergedChecks{"the merge has failed: " + message_of(error)}.text();
    }
  }
  if (answer_.empty()) return;
  for (std::int64_t later = step; offered_for_ < step && later < step + kKeptAnswers; ++later) {
    if (!answer_of(later).publish(answer_).empty()) offered_for_ = later;
  }
}

std::optional<MergedChecks> SummaryStore::poll(std::int64_t step, bool cleans,
                                               const Finish& finish) {
  std::erase_if(unread_, [&](std::int64_t each) { return each <= step - kKeptAnswers; });
  unread_.push_back(step);
  send();
  offer_answer(step, finish);
  std::string text;
  for (; text.empty() && !unread_.empty(); unread_.pop_front()) {
    StoreGather answer = answer_of(unread_.front());
    text = answer.publish("");
    if (cleans) remove_later(answer);
  }
  if (text.empty()) return std::nullopt;
  answer_.clear();
  MergedChecks merged = MergedChecks::parse(text);
  knows_run_ |= merged.summary.step >= 0;  // All ranks have posted under this prefix.
  return merged;
}

}  // namespace byzccl::torch::verify
