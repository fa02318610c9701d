// SPDX-License-Identifier: MIT
#include <algorithm>
#include <array>
#include <byzccl/cpu.hpp>
#include <byzccl/rules/grid.hpp>
#include <byzccl/rules/scaling.hpp>
#include <byzccl/rules/select.hpp>
#include <byzccl/rules/weigh.hpp>
#include <cstring>
#include <string>
#include <vector>

#include "csrc/device/cpu/combine_columns.hpp"
#include "csrc/device/cpu/convert.hpp"
#include "csrc/device/cpu/digest.hpp"
#include "csrc/device/cpu/fill.hpp"
#include "csrc/device/cpu/float_mode.hpp"
#include "csrc/device/cpu/formed_rows.hpp"
#include "csrc/device/cpu/memory_pool.hpp"
#include "csrc/device/cpu/pairwise_distances.hpp"
#include "csrc/device/cpu/sketch.hpp"
#include "csrc/device/cpu/weighted_sum.hpp"
#include "csrc/device/device.hpp"

namespace byzccl {
namespace {

/// Adds `count` values in order, one from each shard, with a stride of `apart`.
double add_in_order(const double* shards, int count, std::size_t apart) {
  double sum = 0;
  for (std::size_t k = 0; k < static_cast<std::size_t>(count); ++k) sum += shards[k * apart];
  return sum;
}

class CpuDevice final : public Device {
 public:
  CpuDevice() { threads(); }  // rejects an invalid BYZCCL_NUM_THREADS before any work begins

  std::string_view kind() const override { return kind_; }

  std::shared_ptr<void> allocate(std::size_t bytes) override { return memory_->allocate(bytes); }

  void copy(void* to, const void* from, std::size_t bytes) override {
    if (bytes > 0) std::memmove(to, from, bytes);
  }

  void fill(void* memory, std::uint8_t value, std::size_t bytes) override {
    std::memset(memory, value, bytes);
  }

  void read(void* to, const void* from, std::size_t bytes) override { copy(to, from, bytes); }

  void widen(const Rows& rows, float* wide, std::int64_t stride) override {
    const cpu::FloatMode mode;
    cpu::to_wide({.dtype = rows.dtype, .columns = rows.columns}, rows.x, wide,
                 static_cast<std::size_t>(stride) * sizeof(float));
  }

  Digest digest(const void* x, std::int64_t columns, DType dtype) override {
    return cpu::digest(x, columns, dtype);
  }

  void pairwise_distances(const Plan& plan, const rules::Decision& decision, const Rows& vectors,
                          std::int64_t tile, double* sums) override {
    const std::int64_t tiles = (vectors.columns + tile - 1) / tile;
    const double* scales = plan.needs_norms ? decision.scales : nullptr;
    const cpu::Formed formed = cpu::form_lines(plan, scales, vectors);
    cpu::pairwise_distances({formed.x, vectors.columns, vectors.dtype}, tile, std::span(&tiles, 1),
                            sums, formed.mixes);
  }

  void norms(const Plan& plan, const Rows& vectors, std::int64_t tile, double* sums) override {
    const std::int64_t tiles = (vectors.columns + tile - 1) / tile;
    const cpu::Formed formed = cpu::form_rows(plan, nullptr, vectors);
    cpu::squared_norms({formed.x, vectors.columns, vectors.dtype}, tile, std::span(&tiles, 1), sums,
                       formed.mixes);
  }

  void add_shards(const double* shards, int count, std::size_t sums, double* total) override {
    const cpu::FloatMode mode;
    for (std::size_t i = 0; i < sums; ++i) total[i] += add_in_order(shards + i, count, sums);
  }

  void scale(const Plan& plan, double* norms, const rules::Decision& decision) override {
    const cpu::FloatMode mode;
    for (int i = 0; i < plan.n; ++i) norms[i] = rules::finite_sum_or_infinity(norms[i]);
    rules::scale_rows(rules::Solo{}, plan, norms, decision);
  }

  void assemble(const double* pairs, int shards, int lines, int n, double* distances) override {
    const cpu::FloatMode mode;
    const std::size_t count = static_cast<std::size_t>(rules::pair_count(lines));
    for (int i = 0; i < n; ++i) {
      distances[i * n + i] = 0;
      for (int j = i + 1; j < lines; ++j) {
        const double distance = rules::finite_sum_or_infinity(
            add_in_order(pairs + rules::pair_index(i, j, lines), shards, count));
        if (j < n) distances[i * n + j] = distance;
        distances[j * n + i] = distance;
      }
    }
  }

  void select(const Plan& plan, const rules::Distances& distances,
              const rules::Decision& decision) override {
    const cpu::FloatMode mode;
    std::vector<double> scratch(rules::select_scratch_bytes(plan) / sizeof(double) + 1);
    if (plan.n > kMaxVectors && plan.needs_distances) {
      return rules::select_by_distance<rules::Solo, std::uint16_t>({}, plan, distances, decision,
                                                                   scratch.data());
    }
    rules::select(rules::Solo{}, plan, distances, decision, scratch.data());
  }

  void apply_budget(const Plan& plan, const rules::BudgetCall& call, const double* D,
                    const rules::Decision& decision) override {
    const cpu::FloatMode mode;
    rules::apply_budget(rules::Solo{}, plan, call, D, decision, nullptr, call.weight);
  }

  void weigh(std::span<const double> weights, const rules::Decision& decision) override {
    const cpu::FloatMode mode;
    rules::weigh(rules::Solo{}, static_cast<int>(weights.size()), weights.data(), decision);
  }

  void combine(const Plan& plan, const rules::Decision& decision, const Rows& rows,
               void* out) override {
    rules::Outcome& outcome = *decision.outcome;
    std::vector<cpu::Mix> mixes;
    if (plan.rows > 0) {
      if (outcome.failure != rules::Failure::kNone) {
        return cpu::fill_nan(rows.columns, rows.dtype, out);
      }
      const std::size_t ranks = static_cast<std::size_t>(plan.ranks);
      for (std::size_t row = 0; row < static_cast<std::size_t>(outcome.rows); ++row) {
        cpu::Mix& mix = mixes.emplace_back(cpu::make_mix(
            rows.x.first(ranks), decision.weights + row * ranks, outcome.divisor > 0));
        if (outcome.previous_weight == 0 || !rows.has_previous(plan)) continue;
        mix.x.push_back(rows.x.back());
        mix.weights.push_back(outcome.previous_weight);
      }
      mixes.resize(static_cast<std::size_t>(plan.rows), cpu::Mix{.absent = true});
    }
    if (plan.combiner == Combiner::kColumns) {
      outcome.nan_columns += cpu::combine_columns(rows, mixes, plan.window, out);
    } else if (mixes[0].absent) {
      cpu::fill_nan(rows.columns, rows.dtype, out);
    } else {
      cpu::weighted_sum(mixes[0], rows.columns, rows.dtype, out);
    }
  }

  void summarize(const rules::SketchedView& vector, void* summary) override {
    cpu::summarize(vector, summary);
  }

  void accumulate_sketches(const Rows& vectors, std::uint64_t seed, std::int64_t first,
                           double* sums) override {
    const cpu::FloatMode mode;
    const auto accumulate = [&]<class C>(Type<C>) {
      alignas(64) std::array<C, rules::kSummaryValues> summary{};
      for (const void* const x : vectors.x) {
        cpu::summarize({x, vectors.columns, vectors.dtype, seed, first}, summary.data());
        for (int k = 0; k < rules::kSketchValues; ++k) *sums++ += summary[k];
      }
    };
    if (vectors.dtype == DType::kFloat64) return accumulate(Type<double>());
    accumulate(Type<float>());
  }

  void take_share(const Plan& plan, const rules::Decision& decision, const rules::ShareOf& whose,
                  rules::Share* share) override {
    const cpu::FloatMode mode;
    *share = rules::take_share(plan.ranks, decision, whose);
  }

 private:
  const std::shared_ptr<cpu::MemoryPool> memory_ = cpu::MemoryPool::make();
  const std::string kind_ = "cpu " + std::string(cpu::target_name());
};

}  // namespace

std::unique_ptr<Device> make_cpu_device() { return std::make_unique<CpuDevice>(); }

std::string kind() { return std::string(make_cpu_device()->kind()); }

}  // namespace byzccl
