// SPDX-License-Identifier: MIT
// Ranks of a fused all-reduce as streams of one device: their kernels run side by side.

#pragma once

#include <byzccl/cuda.hpp>
#include <chrono>
#include <deque>
#include <memory>
#include <vector>

#include "kernels/fused/launch_fused.hpp"
#include "tests/cuda/support/device_rows.hpp"
#include "tests/cuda/support/rank_streams.hpp"

namespace byzccl::test {

struct FusedSetting {
  kernels::FusedShape shape = kernels::FusedShape::kSharded;
  int most_blocks = 3;
  bool in_place = false;
  std::chrono::nanoseconds limit = std::chrono::seconds(60);
};

class FusedRanks {
 public:
  explicit FusedRanks(int n) : streams_(rank_streams(n)) {
    for (const auto& stream : streams_) {
      controls_.push_back(upload(std::vector<std::byte>(kernels::control_bytes()), stream.get()));
      control_.push_back(controls_.back().get());
    }
  }

  int size() const { return static_cast<int>(streams_.size()); }
  cudaStream_t stream(int rank) const { return streams_[static_cast<std::size_t>(rank)].get(); }
  const std::vector<void*>& control() const { return control_; }

  kernels::Fault fault(int rank) const {
    const unsigned word =
        download<unsigned>(kernels::fault_word(control_[rank]), 1, stream(rank)).front();
    return word == 0 ? kernels::Fault{kernels::WaitPoint{}, -1} : kernels::Fault::of(word);
  }

 private:
  std::vector<std::shared_ptr<CUstream_st>> streams_;
  std::vector<std::shared_ptr<void>> controls_;
  std::vector<void*> control_;
};

/// One all-reduce, or several of the same in a row.
class FusedRun {
 public:
  FusedRun(const FusedRanks& ranks, const std::vector<Row>& rows, std::int64_t d, DType dtype,
           const Rule& rule, const FusedSetting& setting, const Row* previous = nullptr)
      : ranks_(ranks), d_(d), dtype_(dtype) {
    const cudaStream_t stream = ranks.stream(0);
    for (const Row& row : rows) {
      vectors_.emplace_back(row, stream);
      x_.push_back(vectors_.back().data());
      // Give the output the misalignment of another row.
      outputs_.emplace_back(rows[outputs_.size() * 2 % rows.size()], stream);
      out_.push_back(setting.in_place ? vectors_.back().data() : outputs_.back().data());
    }
    if (previous != nullptr) outputs_.emplace_back(*previous, stream);
    for (int rank = 0; rank < ranks.size(); ++rank) {
      kernels::FusedCall call{.plan = plan(rule, ranks.size()),
                              .shape = setting.shape,
                              .rank = rank,
                              .d = d,
                              .dtype = dtype,
                              .x = x_,
                              .out = out_,
                              .previous = previous == nullptr ? nullptr : outputs_.back().data(),
                              .control = ranks.control(),
                              .most_blocks = setting.most_blocks,
                              .limit = setting.limit};
      memory_.push_back(cuda::allocate(kernels::fused_bytes(call), ranks.stream(rank)));
      call.memory = memory_.back().get();
      outcomes_.push_back(upload(std::vector<rules::Outcome>(1), ranks.stream(rank)));
      call.outcome = static_cast<rules::Outcome*>(outcomes_.back().get());
      calls_.push_back(call);
    }
  }

  std::vector<kernels::FusedCall>& calls() { return calls_; }
  const std::vector<kernels::FusedCall>& calls() const { return calls_; }

  void enqueue(int rank) const { kernels::fused_all_reduce(calls_[rank], ranks_.stream(rank)); }
  void enqueue() const {
    for (int rank = 0; rank < ranks_.size(); ++rank) enqueue(rank);
  }

  Row output(int rank) const {
    Row row(d_, dtype_);
    read(row.data(), out_[rank], row.bytes(), ranks_.stream(rank));
    return row;
  }

  /// The number of NaN columns that `rank` has counted over all calls so far.
  std::int64_t nan_columns(int rank) const {
    return download<rules::Outcome>(calls_[rank].outcome, 1, ranks_.stream(rank))[0].nan_columns;
  }

 private:
  const FusedRanks& ranks_;
  std::int64_t d_;
  DType dtype_;
  std::deque<DeviceRow> vectors_, outputs_;
  std::vector<const void*> x_;
  std::vector<void*> out_;
  std::vector<std::shared_ptr<void>> memory_, outcomes_;
  std::vector<kernels::FusedCall> calls_;
};

}  // namespace byzccl::test
