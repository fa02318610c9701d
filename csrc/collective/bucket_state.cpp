// SPDX-License-Identifier: MIT
#include "csrc/collective/bucket_state.hpp"

namespace byzccl::collective {
namespace {

/// Received rows start on a cache line.
constexpr std::size_t kAlignment = 64;

}  // namespace

void BucketState::hold(Range columns, const Subgroup& group, Device& device,
                       OwnColumns own_columns) {
  held = columns;
  const std::size_t stride = (bytes(held.size()) + kAlignment - 1) / kAlignment * kAlignment;
  const int n = group.size();
  const int received_rows = own_columns == OwnColumns::kStay ? n - 1 : n;
  received = device.allocate_receive_buffer(stride * static_cast<std::size_t>(received_rows));
  rows.resize(static_cast<std::size_t>(n));
  rows[group.rank()] = own(held.begin);
  const std::byte* row = static_cast<const std::byte*>(received.get());
  for (int offset = 1; offset < n; ++offset, row += stride) rows[group.peer(-offset)] = row;
  if (own_columns != OwnColumns::kStay) rows[group.rank()] = row;
  if (bucket.previous == nullptr) return;
  rows.push_back(static_cast<const std::byte*>(bucket.previous) + bytes(held.begin));
}

std::byte* BucketState::place(int rank, std::int64_t column) const {
  // Only the rows in `received` are written.
  return const_cast<std::byte*>(static_cast<const std::byte*>(rows[rank])) +
         bytes(column - held.begin);
}

Rows BucketState::part(Range columns, std::vector<const void*>& x) const {
  x.clear();
  for (const void* const row : rows) {
    x.push_back(static_cast<const std::byte*>(row) + bytes(columns.begin - held.begin));
  }
  return {x, columns.size(), bucket.dtype};
}

}  // namespace byzccl::collective
