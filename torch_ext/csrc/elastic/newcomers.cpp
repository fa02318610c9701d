// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/elastic/newcomers.hpp"

#include <ATen/ATen.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <chrono>
#include <set>

#include "csrc/recovery/heartbeat.hpp"

namespace byzccl::torch {
namespace {

constexpr std::chrono::seconds kNewcomerPause{1};

}  // namespace

at::Tensor Newcomers::look(const std::vector<int>& left) {
  at::Tensor votes = at::zeros({job_.size});
  if (static_cast<int>(left.size()) == job_.size) return votes;
  std::set<int> there;
  for (const int rank : left) there.insert(job_.ranks.at(static_cast<std::size_t>(rank)));
  const Deadline now = Clock::now();
  const bool looks = now >= next_look_;
  if (looks) next_look_ = now + kNewcomerPause;
  for (int rank = 0; rank < job_.size; ++rank) {
    if (there.contains(rank)) continue;
    if (looks) read(rank, now);
    if (now - words_[rank].changed < recovery::kHeartbeatTimeout) votes[rank] = 1;
  }
  return votes;
}

void Newcomers::read(int rank, Deadline now) {
  try {
    const std::string text = store_.get(recovery::heartbeat_key(rank)).value_or("");
    const auto [word, is_first] = words_.try_emplace(rank, Word{text});
    if (is_first || word->second.text == text) return;
    word->second = {text, text.empty() ? Deadline{} : now};
  } catch (const Error&) {  // the group does not need the store until a rank is lost
  }
}

std::vector<int> Newcomers::agreed(const at::Tensor& votes) {
  std::vector<int> ranks;
  for (std::int64_t rank = 0; rank < votes.numel(); ++rank) {
    if (votes[rank].item<float>() > 0.5F) ranks.push_back(static_cast<int>(rank));
  }
  return ranks;
}

}  // namespace byzccl::torch
