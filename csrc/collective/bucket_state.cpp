// SPDX-License-Identifier: MIT
#include "csrc/collective/bucket_state.hpp"

namespace byzccl::collective {
namespace {

/// Received rows start on a cache line.
std::size_t padded_row_bytes(std::size_t bytes) {
  constexpr std::size_t kAlignment = 64;
  return (bytes + kAlignment - 1) / kAlignment * kAlignment;
}

}  // namespace

void BucketState::hold(Range columns, const Subgroup& group, Device& device,
                       OwnColumns own_columns) {
  held = columns;
  const std::size_t stride = padded_row_bytes(bytes(held.size()));
  const int n = group.size();
  const int received_rows = own_columns == OwnColumns::kStay ? n - 1 : n;
  received = device.allocate_receive_buffer(stride * static_cast<std::size_t>(received_rows));
  rows.resize(static_cast<std::size_t>(n));
  rows[group.rank()] = own(held.begin);
  const std::byte* row = static_cast<const std::byte*>(received.get());
  for (int offset = 1; offset < n; ++offset, row += stride) rows[group.peer(-offset)] = row;
  if (own_columns != OwnColumns::kStay) rows[group.rank()] = row;
  hold_previous();
}

std::size_t BucketState::hold_as_table(Range columns, const Subgroup& group, Device& device) {
  held = columns;
  const std::size_t used = bytes(held.size());
  const std::size_t stride = padded_row_bytes(used);
  received = device.allocate(stride * group.size());
  auto* const table = static_cast<std::byte*>(received.get());
  for (int rank = 0; rank < group.size(); ++rank) rows.push_back(table + stride * rank);
  std::byte* const sent = table + stride * group.rank();
  device.copy(sent, own(held.begin), used);
  device.clear(sent + used, stride - used);
  rows[group.rank()] = own(held.begin);  // A switch may write the copy again, and nobody checks it.
  hold_previous();
  return stride;
}

void BucketState::hold_previous() {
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
