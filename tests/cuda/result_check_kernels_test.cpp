// SPDX-License-Identifier: MIT
// The kernels that check an exchange's results. The test adds up the records in place of NCCL.

#include <algorithm>
#include <cmath>
#include <cstring>
#include <deque>
#include <functional>
#include <memory>
#include <vector>

#include "csrc/device/cuda/cuda_device.hpp"
#include "kernels/result_check.hpp"
#include "support/catch.hpp"
#include "support/reference_sketch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/device_rows.hpp"

namespace byzccl::result_check_kernels_test {
namespace {

using enum ResultFinding;
using rules::ResultCheck;
using test::Row;
using Record = std::vector<double>;

/// One of two ranks, which have both put half of the same vector into each sum.
class Rank {
 public:
  /// @param error  is added to the last element of the last result
  Rank(int rank, int buckets, std::int64_t d, DType dtype, double error = 0)
      : check_{.rank = rank, .ranks = 2, .results = buckets, .sums = buckets} {
    const auto value = [](int, std::int64_t column) { return double(column * column % 17 - 8); };
    std::vector<Row> x = test::make_stack(1, d, dtype, value);
    Row summary = test::summary_for(dtype);
    make_cpu_device()->summarize({x[0].data(), d, dtype, rules::bucket_seed(9, 4, 1)},
                                 summary.data());
    rules::OwnTerm term{keep(rules::Share{{}, {0.5, 1}}), nullptr,
                        rows_.emplace_back(summary, stream_.get()).data()};
    term.returned = static_cast<const float*>(term.summary);
    term.returned_values = dtype == DType::kFloat32 ? rules::kSummaryValues : 0;
    Row result(d, dtype, rank * size_of(dtype));  // The ranks differ in their alignment.
    std::memcpy(result.data(), x[0].data(), result.bytes());
    const std::int64_t first = rank == 0 ? 0 : d / 3;
    const std::int64_t* const step = keep(std::int64_t{4});
    for (int bucket = 0; bucket < buckets; ++bucket) {
      if (bucket == buckets - 1) result.set(d - 1, result.at(d - 1) + error);
      auto* const data = static_cast<std::byte*>(rows_.emplace_back(result, stream_.get()).data());
      const rules::SketchedView piece{
          data + first * size_of(dtype), rank == 0 ? d / 3 : d - first, dtype, 9, first, step, 1};
      blocks_.push_back({data, result.bytes(), piece, {d, dtype, 4}, term});
      results_.emplace_back(data, result.bytes());
    }
    check_.records = allocate<double>(sizeof(double) * 4 * check_.record_values());
    check_.verdict = allocate<rules::ResultVerdict>(check_.verdict_bytes());
  }

  Record write_record(double decision = 1) {
    blocks_.push_back({keep(decision), sizeof decision});
    auto* const digests = allocate<std::uint64_t>(blocks_.size() * sizeof(std::uint64_t));
    void* const scratch = allocate<void>(kernels::read_results_scratch_bytes(blocks_, check_.sums));
    kernels::read_results(check_, blocks_, digests, scratch, stream_.get());
    kernels::complete_record(check_, {digests, blocks_.size()}, nullptr, keep(0U), sum_,
                             stream_.get());
    const std::size_t values = std::size_t{ResultCheck::kCopies} * check_.record_values();
    return test::download<double>(check_.records, values, stream_.get());
  }

  ResultFinding judge(const Record& total) {
    test::write(check_.records, total.data(), total.size() * sizeof(double), stream_.get());
    kernels::judge_records(check_, sum_, stream_.get());
    const auto sum = read(sum_);
    const ResultFinding finding = read(check_.verdict).finding;
    CHECK((sum.value != sum.wanted) == (finding == kNotChecked));
    if (sum.value == sum.wanted) kernels::fill_nan_if({.sum = sum_}, results_, stream_.get());
    return finding;
  }

  double last_error() const { return read(check_.sum_verdicts() + check_.sums - 1).error; }
  bool has_zeros() const {
    const auto bytes = test::download<char>(results_[0].data(), results_[0].size(), stream_.get());
    return std::ranges::count(bytes, 0) == std::ssize(bytes);
  }

 private:
  template <class T>
  T* allocate(std::size_t bytes) {
    return static_cast<T*>(memory_.emplace_back(cuda::allocate(bytes, stream_.get())).get());
  }
  template <class T>
  T* keep(const T& value) {
    return static_cast<T*>(
        memory_.emplace_back(test::upload(std::vector{value}, stream_.get())).get());
  }
  template <class T>
  T read(const T* value) const {
    return test::download<T>(value, 1, stream_.get()).front();
  }

  const cuda::Stream stream_;
  std::vector<std::shared_ptr<void>> memory_;
  std::deque<test::DeviceRow> rows_;
  ResultCheck check_;
  std::vector<rules::CheckedBlock> blocks_;
  std::vector<std::span<std::byte>> results_;
  kernels::CompletionSum* const sum_ = keep(kernels::CompletionSum{});
};

Record add(Record a, const Record& b) {
  std::ranges::transform(a, b, a.begin(), std::plus());
  return a;
}

}  // namespace

TEST_CASE("the kernels measure the error of a sum exactly where all values are integers") {
  for (const DType dtype : test::kEveryDType) {
    const std::int64_t d = dtype == DType::kFloat32 ? 20'001 : 5001;
    for (const auto& [error, expected] :
         {std::pair{0.0, kCorrect}, {100, kWrong}, {6e4, kHarmful}, {std::nan(""), kHarmful}}) {
      CAPTURE(to_text(dtype), error);
      Rank a(0, 2, d, dtype, error);
      Rank b(1, 2, d, dtype, error);
      CHECK(b.judge(add(a.write_record(), b.write_record())) == expected);
      CHECK(b.has_zeros() == (expected == kHarmful));
      if (expected != kHarmful) CHECK(b.last_error() == error);
    }
  }
}

TEST_CASE("the kernels compare all results, over several launches, and the decision") {
  for (const auto& [error, decision, expected] :
       {std::tuple{0.0, 1, kCorrect}, {1e-6, 1, kResultsDiffer}, {0, 2, kDecisionsDiffer}}) {
    Rank a(0, 33, 7, DType::kFloat32, error);
    Rank b(1, 33, 7, DType::kFloat32);
    CHECK(b.judge(add(a.write_record(decision), b.write_record())) == expected);
    CHECK(b.has_zeros() == (expected != kCorrect));
  }
}

TEST_CASE("a damaged sum of the records gives the same verdict or none") {
  Rank a(0, 1, 500, DType::kFloat32, 3);
  Rank b(1, 1, 500, DType::kFloat32, 3);
  const Record total = add(a.write_record(), b.write_record());
  for (std::size_t at = 0; at < total.size(); at += test::kInstrumented ? 149 : 13) {
    for (const double value : {0.0, 1e300, std::nan("")}) {
      CAPTURE(at, value);
      Record damaged = total;
      std::fill_n(&damaged[at], std::min<std::size_t>(8, total.size() - at), value);
      CHECK(b.judge(damaged) == kWrong);
      std::fill_n(&damaged[at], std::min<std::size_t>(200, total.size() - at), value);
      const ResultFinding finding = b.judge(damaged);
      CHECK((finding == kWrong || finding == kNotChecked));
    }
  }
}

}  // namespace byzccl::result_check_kernels_test
