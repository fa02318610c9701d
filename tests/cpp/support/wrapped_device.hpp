// SPDX-License-Identifier: MIT
// The CPU device, as a base class for tests that replace one of its methods.

#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string_view>

#include "csrc/device/device.hpp"

namespace byzccl::test {

class WrappedDevice : public Device {
 public:
  std::string_view kind() const override { return inner_->kind(); }
  std::shared_ptr<void> allocate(std::size_t bytes) override { return inner_->allocate(bytes); }
  void copy(void* to, const void* from, std::size_t bytes) override {
    inner_->copy(to, from, bytes);
  }
  void fill(void* memory, std::uint8_t value, std::size_t bytes) override {
    inner_->fill(memory, value, bytes);
  }
  void read(void* to, const void* from, std::size_t bytes) override {
    inner_->read(to, from, bytes);
  }
  void widen(const Rows& rows, float* wide, std::int64_t stride) override {
    inner_->widen(rows, wide, stride);
  }
  Digest digest(const void* x, std::int64_t columns, DType dtype) override {
    return inner_->digest(x, columns, dtype);
  }
  void pairwise_distances(const Plan& plan, const rules::Decision& decision, const Rows& vectors,
                          std::int64_t tile, double* sums) override {
    inner_->pairwise_distances(plan, decision, vectors, tile, sums);
  }
  void norms(const Plan& plan, const Rows& vectors, std::int64_t tile, double* sums) override {
    inner_->norms(plan, vectors, tile, sums);
  }
  void add_shards(const double* shards, int count, std::size_t sums, double* total) override {
    inner_->add_shards(shards, count, sums, total);
  }
  void scale(const Plan& plan, double* norms, const rules::Decision& decision) override {
    inner_->scale(plan, norms, decision);
  }
  void assemble(const double* pairs, int shards, int lines, int n, double* distances) override {
    inner_->assemble(pairs, shards, lines, n, distances);
  }
  void select(const Plan& plan, const rules::Distances& distances,
              const rules::Decision& decision) override {
    inner_->select(plan, distances, decision);
  }
  void apply_budget(const Plan& plan, const rules::BudgetCall& call, const double* D,
                    const rules::Decision& decision) override {
    inner_->apply_budget(plan, call, D, decision);
  }
  void weigh(std::span<const double> weights, const rules::Decision& decision) override {
    inner_->weigh(weights, decision);
  }
  void combine(const Plan& plan, const rules::Decision& decision, const Rows& rows,
               void* out) override {
    inner_->combine(plan, decision, rows, out);
  }
  void accumulate_sketches(const Rows& vectors, std::uint64_t seed, std::int64_t first,
                           double* sums) override {
    inner_->accumulate_sketches(vectors, seed, first, sums);
  }
  void summarize(const rules::SketchedView& vector, void* summary) override {
    inner_->summarize(vector, summary);
  }
  void take_share(const Plan& plan, const rules::Decision& decision, const rules::ShareOf& whose,
                  rules::Share* share) override {
    inner_->take_share(plan, decision, whose, share);
  }

 private:
  const std::unique_ptr<Device> inner_ = make_cpu_device();
};

}  // namespace byzccl::test
