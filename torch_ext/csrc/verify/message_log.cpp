// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/message_log.hpp"

namespace byzccl::torch::verify {
namespace {

constexpr std::size_t kMostOnLink = 256, kMostMessages = 2048, kOverlong = 65'536;

MessageRecord as_message(const CollectiveRecord& record, bool sends, bool is_read_at_use) {
  std::uint64_t digest = 0;
  for (const std::uint32_t cell : sends ? record.sent : record.received)
    digest = hash_of(digest, cell);
  return {record.elements, static_cast<std::int64_t>(record.call),
          static_cast<std::uint32_t>(digest), record.dtype,
          is_read_at_use ? MessageRecord::kReadAtUse : MessageRecord::kRead};
}

}  // namespace

bool MessageLog::add(const LinkEnd& end, const std::shared_ptr<CollectiveCheck>& check,
                     bool is_from_start) {
  const std::lock_guard lock(mutex_);
  ++calls_;
  if (kept_ < kMostMessages && ends_[end].checks.size() < kMostOnLink) {
    ++kept_;
    ends_[end].is_from_start = is_from_start;
    ends_[end].checks.push_back(check);
    return true;
  }
  ++counts_.unverified[collective_name(Collective::kSend, false) + ": " + kNotInSample];
  return false;
}

bool MessageLog::is_overlong() const { return calls_ > kOverlong; }

bool MessageLog::report(MessagesByEnd& out, bool wait) {
  const std::lock_guard lock(mutex_);
  for (auto& [key, end] : ends_) {
    while (end.reported.size() < end.checks.size()) {
      CollectiveCheck& check = *end.checks[end.reported.size()];
      counts_.records.clear();
      if (!check.report(counts_, wait)) return false;
      const bool is_read_at_use = check.completion().kind == Completion::kUse;
      end.reported.push_back(counts_.records.empty()
                                 ? MessageRecord()
                                 : as_message(counts_.records.front(), key.sends, is_read_at_use));
    }
    for (MessageRecord& each : end.reported) each.is_from_start = end.is_from_start ? 1 : 0;
    out[key] = end.reported;
  }
  return true;
}

VerifiedOperators::Calls MessageLog::unverified() {
  const std::lock_guard lock(mutex_);
  return counts_.unverified;
}

}  // namespace byzccl::torch::verify
