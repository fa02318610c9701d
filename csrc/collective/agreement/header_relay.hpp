// SPDX-License-Identifier: MIT
// Gathers the headers of ranks that are connected only along the rows and columns of a mesh.
//
// With p parts of n vectors, a rank then has p + n - 2 peers. A relay could lie about a header, so
// only `sketched` without integrity checks is connected in this way.

#pragma once

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>
#include <string>
#include <vector>

#include "csrc/collective/agreement/echoes.hpp"
#include "csrc/collective/agreement/header.hpp"
#include "csrc/collective/subgroup.hpp"

namespace byzccl::collective {

/// A header goes to the ranks of its row, and each of them sends the whole row along its column.
/// The relays are trusted, so a checksum takes the place of echoes.
///
/// After a PeerError the object must live until the transport has been aborted.
class HeaderRelay {
 public:
  /// @param row_length  the number of consecutive ranks in a row, which divides that of `group`
  HeaderRelay(const Subgroup& group, int row_length)
      : row_(group.subgroup(group.rank() - group.rank() % row_length, 1, row_length)),
        column_(group.subgroup(group.rank() % row_length, row_length, group.size() / row_length)),
        table_(group.size()) {}

  /// Completes `headers` [n], in which this rank has written its own. @throws PeerError
  void gather(std::vector<Header>& headers) {
    const int first = column_.rank() * row_.size();
    const Header& own = headers[first + row_.rank()];
    table_[first + row_.rank()] = {own, checksum_of(own)};
    exchange(row_, first, 1);
    exchange(column_, 0, row_.size());
    std::ranges::transform(table_, headers.begin(), &Entry::header);
  }

 private:
  struct Entry {
    Header header;
    std::uint64_t checksum = 0;
  };

  /// Each step is a bijection, so any change within one word changes the result.
  static std::uint64_t checksum_of(const Header& header) {
    using Words = std::array<std::uint64_t, sizeof(Header) / sizeof(std::uint64_t)>;
    std::uint64_t sum = 1;
    for (const std::uint64_t word : std::bit_cast<Words>(header)) {
      sum = std::rotl((sum ^ word) * 0x9e3779b97f4a7c15U, 29);
    }
    return sum;
  }

  /// Gathers `each` entries from every rank of `group`, into the table from `first` on.
  void exchange(Subgroup& group, int first, int each) {
    group.exchange_uncut(Channel::kHeaders, group.gathering(&table_[first], each * sizeof(Entry)));
    for (int i = 0; i < each * group.size(); ++i) {
      const Entry& entry = table_[first + i];
      if (i / each == group.rank() || entry.checksum == checksum_of(entry.header)) continue;
      const int from = group.rank_of(i / each);
      const int to = group.rank_of(group.rank());
      throw ContradictionError({std::min(from, to), std::max(from, to)},
                               concat("a header was damaged on its way from rank ",
                                      group.job_rank_of(i / each), " to rank ", group.job_rank()));
    }
  }

  Subgroup row_;
  Subgroup column_;
  std::vector<Entry> table_;
};

}  // namespace byzccl::collective
