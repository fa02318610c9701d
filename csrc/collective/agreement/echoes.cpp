// SPDX-License-Identifier: MIT
// Two honest ranks can learn only from each other what a third one has sent, so the 2 n (n-1)
// headers and echoes are the minimum. Accounts are compared byte for byte, so no hash can collide.
//
// A peer whose account misstates its own header is blamed. If the accounts of a third rank's header
// differ, that rank is blamed with those that contradict this one, and the finding with the fewest
// ranks wins. So one liar cannot have an honest rank blamed alone.
//
// The magic, the version, the size of a header, echoes and accounts must keep their layout in every
// version, so that different versions can agree that they differ.

#include "csrc/collective/agreement/echoes.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstring>
#include <map>

#include "csrc/base/rank_lists.hpp"
#include "csrc/collective/agreement/differences.hpp"

namespace byzccl::collective {
namespace {

bool same(const Header& a, const Header& b) { return std::memcmp(&a, &b, sizeof(Header)) == 0; }

}  // namespace

Echoes::Echoes(Subgroup& group) : group_(group), n_(group.size()), own_(n_) {}

/// Returns `header` as `rank` would send it for the same call.
Header Echoes::from_rank(Header header, int rank, const std::vector<Header>& headers) const {
  header.rank = group_.rank_of(rank);
  header.nonce = headers[static_cast<std::size_t>(rank)].nonce;
  if (header.algorithm == Algorithm::kSketched)
    header.place = headers[static_cast<std::size_t>(rank)].place;
  return header;
}

void Echoes::expect() {
  echoes_.resize(n_ * n_);
  arriving_ = group_.post_early(Channel::kEchoes, {.in = group_.gathering(echoes_.data(), n_).in});
  expects_ = true;
}

bool Echoes::compare(const std::vector<Header>& headers) {
  const int me = group_.rank();
  for (int rank = 0; rank < group_.size(); ++rank) {
    own_[rank] = same(headers[rank], from_rank(headers[me], rank, headers)) ? 0 : 1;
  }
  return std::ranges::contains(own_, 1);
}

void Echoes::post(const std::vector<Header>& headers) {
  headers_ = &headers;
  echoes_.resize(n_ * n_);
  std::ranges::copy(own_, &echoes_[group_.rank() * n_]);
  deadline_ = group_.deadline();
  const Transfers all = group_.gathering(echoes_.data(), n_);
  if (expects_) {
    leaving_ = group_.post_uncut(Channel::kEchoes, {.out = all.out});
    group_.are_due(arriving_);
  } else {
    leaving_ = arriving_ = group_.post_uncut(Channel::kEchoes, all);
  }
  expects_ = false;
}

void Echoes::settle() {
  if (headers_ == nullptr) return;
  group_.wait_received(arriving_, deadline_);
  const bool all_alike = std::all_of(echoes_.begin(), echoes_.end(), [](auto b) { return b == 0; });
  if (!all_alike) {
    const PostedRange accounts = post_accounts();
    group_.wait_received(accounts, deadline_);
    check();
    group_.wait_sent(accounts, deadline_);
  }
  group_.wait_sent(leaving_, deadline_);
  headers_ = nullptr;
}

bool Echoes::has_account(int rank) const {
  const std::uint8_t* const echo = &echoes_[static_cast<std::size_t>(rank) * n_];
  return std::any_of(echo, echo + n_, [](auto b) { return b != 0; });
}

PostedRange Echoes::post_accounts() {
  accounts_.resize(n_ * n_);
  const std::size_t bytes = n_ * sizeof(Header);
  Transfers accounts;
  for (const auto [to, from] : group_.peers()) {
    if (has_account(from)) accounts.receive(from, &accounts_[from * n_], bytes);
    if (has_account(group_.rank())) accounts.send(to, headers_->data(), bytes);
  }
  return group_.post_uncut(Channel::kAccounts, accounts);
}

/// The header that another rank, `by`, claims to have received from rank `about`.
Header Echoes::claim(int by, int about) const {
  if (has_account(by)) return accounts_[static_cast<std::size_t>(by) * n_ + about];
  return from_rank((*headers_)[by], about, *headers_);
}

/// An honest rank forwards only headers that it has validated, and its own header as it sent it.
void Echoes::check_account(int rank) const {
  const int sender = group_.rank_of(rank);
  if (!same(claim(rank, rank), (*headers_)[rank])) {
    throw ProtocolError(sender, "an account with another header than its own");
  }
  for (int about = 0; about < group_.size(); ++about) {
    const std::string fault =
        find_fault(claim(rank, about), group_.rank_of(about), group_.path().job_ranks);
    if (!fault.empty()) throw ProtocolError(sender, concat("an account with ", fault));
  }
}

void Echoes::check() const {
  const int n = group_.size();
  for (int rank = 0; rank < n; ++rank) {
    if (rank != group_.rank() && has_account(rank)) check_account(rank);
  }
  std::vector<int> suspects;
  std::string what;
  for (int about = 0; about < n; ++about) {
    std::map<int, Header> claims{{group_.rank_of(group_.rank()), (*headers_)[about]}};
    std::vector<int> involved{group_.rank_of(about)};
    for (int by = 0; by < n; ++by) {
      if (by == about || by == group_.rank()) continue;
      const int witness = group_.rank_of(by);
      claims.emplace(witness, claim(by, about));
      if (!same(claims.at(witness), (*headers_)[about])) involved.push_back(witness);
    }
    if (involved.size() == 1) continue;
    const JobRanks& job_ranks = group_.path().job_ranks;
    // Of more than f witnesses one is honest. Only with checks does f follow the rule.
    const bool is_proven = group_.path().is_checked() && std::ssize(involved) - 1 > group_.f();
    if (is_proven && about != group_.rank()) {
      throw ProtocolError(group_.rank_of(about), concat("it told others something else: ",
                                                        describe_claims(claims, job_ranks)));
    }
    if (!suspects.empty() && suspects.size() <= involved.size()) continue;
    std::sort(involved.begin(), involved.end());
    suspects = std::move(involved);
    what = concat("rank ", group_.job_rank_of(about), " told others something else, or ",
                  list_ranks(job_ranks.of_each(suspects)),
                  " do not all say what it told them: ", describe_claims(claims, job_ranks));
  }
  if (!suspects.empty()) throw ContradictionError(std::move(suspects), what);
}

}  // namespace byzccl::collective
