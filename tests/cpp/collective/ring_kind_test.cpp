// SPDX-License-Identifier: MIT
// Tests ranks with different kinds of devices. A ring rejects them, because each rank computes all
// of D itself. So do ranks that audit each other.

#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "csrc/device/device.hpp"
#include "support/catch.hpp"
#include "support/scripted_transport.hpp"

namespace byzccl::ring_kind_test {
namespace {

/// The CPU device under another name.
class RenamedDevice final : public Device {
 public:
  std::string_view kind() const override { return "cpu of another build"; }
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

/// Returns each rank's error message from a reduction among three ranks, one of which has a
/// different kind of device.
std::vector<std::string> reduce_over_kinds(const CommunicatorOptions& options) {
  auto ends = local_transports(3);
  ends[1] =
      test::scripted(ends[1], {.make_device = [] { return std::make_shared<RenamedDevice>(); }});
  std::vector<std::string> messages(3);
  test::run(ends, options, [&](Communicator& communicator) {
    const int rank = communicator.rank();
    std::vector<float> x(10, static_cast<float>(rank));
    messages[static_cast<std::size_t>(rank)] = test::message_of<MismatchError>([&] {
      communicator.all_reduce(x.data(), 10, DType::kFloat32, Rule::parse("krum(f=0)")).wait();
    });
  });
  return messages;
}

TEST_CASE("ranks that measure the same columns demand the same kind of device") {
  const std::string kind(make_cpu_device()->kind());
  for (const CommunicatorOptions& options :
       {CommunicatorOptions{.algorithm = Algorithm::kRing},
        CommunicatorOptions{.integrity = Integrity::kAudited}}) {
    for (const std::string& message : reduce_over_kinds(options)) {
      CHECK(message == concat("ranks disagree on device kind: ", kind,
                              " from ranks 0, 2; cpu of another build from rank 1"));
    }
  }
  for (const std::string& message : reduce_over_kinds({.integrity = Integrity::kChecked})) {
    CHECK(message.empty());
  }
}

}  // namespace
}  // namespace byzccl::ring_kind_test
