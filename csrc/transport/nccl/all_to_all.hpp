// SPDX-License-Identifier: MIT
// The exchange of short host messages while a transport is created.

#pragma once

#include <algorithm>
#include <byzccl/transport.hpp>
#include <cstddef>
#include <span>
#include <vector>

namespace byzccl::nccl {

/// Sends row k of `out` to rank k, for every peer that `control` reaches, and returns the rows that
/// they have sent. The other rows are those of `out`.
std::vector<std::byte> all_to_all(Transport& control, const std::vector<std::byte>& out,
                                  Deadline deadline);

/// Like all_to_all(), with the same row `own` for every rank.
template <class T>
std::vector<T> all_gather(Transport& control, std::span<const T> own, Deadline deadline) {
  std::vector<T> rows;
  for (int rank = 0; rank < control.size(); ++rank) rows.insert(rows.end(), own.begin(), own.end());
  const auto bytes = std::as_writable_bytes(std::span(rows));
  std::ranges::copy(all_to_all(control, {bytes.begin(), bytes.end()}, deadline), bytes.begin());
  return rows;
}

}  // namespace byzccl::nccl
