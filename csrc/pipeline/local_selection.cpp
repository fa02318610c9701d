// SPDX-License-Identifier: MIT
#include "csrc/pipeline/local_selection.hpp"

#include <algorithm>
#include <byzccl/rules/grid.hpp>
#include <cstdint>
#include <utility>
#include <vector>

#include "csrc/device/cpu/formed_rows.hpp"
#include "csrc/device/cpu/loops.hpp"
#include "csrc/device/cpu/pairwise_distances.hpp"

namespace byzccl {
namespace {

// The rows of a panel. A block of two panels and its sums fit in the L2 cache.
constexpr int kPanelRows = 32;

/// Sums over all columns of the segments, in the order of the grid.
class LocalSums {
 public:
  LocalSums(const Segments& segments, int ranks)
      : segments_(segments), grid_(rules::grid(segments.columns(), ranks)) {
    ends_.reserve(static_cast<std::size_t>(ranks));
    for (int k = 1; k <= ranks; ++k) ends_.push_back(grid_.first_tile(k));
  }

  void norms(const Plan& plan, std::span<const int> rows, double* total) const {
    sum(rows, 1, plan.n, total, [&](const Rows& block, double* out) {
      const cpu::Formed formed = cpu::form_rows(plan, nullptr, block);
      cpu::add_norms(strip_of(formed, block), block.dtype, out);
    });
  }

  void distances(const Plan& plan, const double* scales, std::span<const int> rows,
                 double* total) const {
    sum(rows, plan.lines, rules::pair_count(plan.lines), total,
        [&](const Rows& block, double* out) {
          const cpu::Formed formed = cpu::form_lines(plan, scales, block);
          cpu::add_distances(strip_of(formed, block), block.dtype, out);
        });
  }

  /// Like distances(), for so many rows that the partial sums of all pairs would take gigabytes. A
  /// thread measures one pair of panels of rows at a time. These plans have no pre-aggregation, and
  /// D has at most one extra row, which holds the norms.
  void distances_by_panels(const Plan& plan, std::span<const int> voters, double* total) const {
    const int lines = plan.lines;
    const std::int64_t panels = (lines + kPanelRows - 1) / kPanelRows;
    cpu::parallel(panels * panels, panels * lines * grid_.d, [&](std::int64_t item) {
      const auto left = static_cast<int>(item / panels * kPanelRows);
      const auto right = static_cast<int>(item % panels * kPanelRows);
      if (left > right) return;
      const int split = left < right ? kPanelRows : 0;
      const int n = split + std::min(kPanelRows, lines - right);
      const auto line = [&](int i) { return i < split ? left + i : right + i - split; };
      std::vector<int> rows(n);
      for (int i = 0; i < n; ++i)
        rows[i] = line(i) < plan.n ? voters[line(i)] : SegmentReader::kNone;
      std::vector<double> sums(rules::pair_count(n));
      sum(rows, n, rules::pair_count(n), sums.data(), [&](const Rows& block, double* out) {
        cpu::add_distances({nullptr, block.x.data(), n, 0, block.columns, grid_.tile, split},
                           block.dtype, out);
      });
      for (int i = 0; i < (split > 0 ? split : n); ++i) {
        for (int j = std::max(i + 1, split); j < n; ++j) {
          total[rules::pair_index(line(i), line(j), lines)] = sums[rules::pair_index(i, j, n)];
        }
      }
    });
  }

 private:
  cpu::Strip strip_of(const cpu::Formed& formed, const Rows& block) const {
    return {formed.mixes.empty() ? nullptr : formed.mixes.data(),
            formed.x.data(),
            static_cast<int>(formed.x.size()),
            0,
            block.columns,
            grid_.tile};
  }

  /// The columns of the block that begins at `column`: as many whole tiles or runs as can be read
  /// in place, or else one run, which is copied.
  std::int64_t block_columns(std::int64_t column, std::int64_t end) const {
    const std::int64_t tile = grid_.tile;
    const auto rest = segments_.from(column);
    const std::int64_t plain = rest.is_plain ? rest.columns : 0;
    if (column % tile == 0 && plain >= tile) return std::min(plain / tile * tile, end - column);
    const std::int64_t most = std::min(tile - column % tile, end - column);
    if (plain >= most) return most;
    return std::min(most, std::max<std::int64_t>(plain / cpu::kRunColumns, 1) * cpu::kRunColumns);
  }

  /// Writes total [sums]. add(block, out) must add the sums of a block to out [tiles, sums].
  template <class Add>
  void sum(std::span<const int> rows, int together, int sums, double* total, const Add& add) const {
    const cpu::Pass pass{grid_.d, grid_.tile, ends_, std::ssize(rows), together, sums};
    cpu::add_tiles(pass, total, [&](std::int64_t first, std::int64_t columns, double* out) {
      SegmentReader reader(segments_, rows);
      for (std::int64_t done = 0; done < columns;) {
        const std::int64_t count = block_columns(first + done, first + columns);
        add(reader.read(first + done, count), out + done / grid_.tile * sums);
        done += count;
      }
    });
  }

  const Segments& segments_;
  const rules::Grid grid_;
  std::vector<std::int64_t> ends_;  ///< of all shards, which a single pass covers
};

}  // namespace

Selection decide_locally(const Plan& plan, const Votes& votes, const Segments& segments,
                         std::span<const int> rows, Device& device, Phases& phases,
                         BudgetUse* budget) {
  const auto measure = [&](Squares squares, const rules::Decision& decision) -> Sums {
    const Timed timed(phases.distances);
    const LocalSums sums(segments, votes.ranks);
    std::shared_ptr<void> memory = device.allocate(sums_count(plan, squares) * sizeof(double));
    double* const total = static_cast<double*>(memory.get());
    if (squares == Squares::kNorms) {
      sums.norms(plan, rows, total);
    } else if (plan.n > kMaxVectors) {
      sums.distances_by_panels(plan, rows, total);
    } else {
      sums.distances(plan, plan.needs_norms ? decision.scales : nullptr, rows, total);
    }
    return {std::move(memory)};
  };
  return decide(plan, votes, segments.dtype(), device, measure, phases, budget);
}

}  // namespace byzccl
