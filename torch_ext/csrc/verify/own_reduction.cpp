// SPDX-License-Identifier: MIT
// Shows byzccl's own reductions to the verifier.
//
// A model's reduction checks its own result in every step, and its report has the finding. It is
// only counted here. A direct call has no such check, so it gets fingerprints like a collective of
// torch: under `sketched` it is a weighted sum, whose weights are read after the step, and of other
// algorithms only the results of an all-reduce are compared.

#include <bit>
#include <byzccl/error.hpp>
#include <cmath>
#include <mutex>
#include <random>
#include <string>
#include <utility>

#include "torch_ext/csrc/tensor/observed_reduction.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/verify/observer.hpp"

namespace byzccl::torch::verify {
namespace {

/// A weight and its product are rounded, inside of a voter and again among the voters.
constexpr std::int8_t kRoundingsOfWeight = 2, kRoundingsWithVoters = 4;

/// A communicator has no name, but a store of its own, in which the first rank to ask leaves one.
std::uint64_t key_of(const std::weak_ptr<Transport>& connection) {
  thread_local std::weak_ptr<Transport> known;
  thread_local std::uint64_t key = 0;
  const std::shared_ptr<Transport> transport = connection.lock();
  BYZCCL_CHECK(transport, "its communicator was closed");
  if (transport == known.lock()) return key;
  std::random_device random;
  key = std::hash<std::string>()(transport->store().put_first("name", concat(random(), random())));
  known = connection;
  return key;
}

void read_decision(byzccl::Pending& pending, std::uint64_t key, std::vector<Transfer>& transfers) {
  const Report report = pending.report();
  const std::vector<double> weights = pending.own_weights();
  std::uint64_t decision = 0;
  for (const double each : report.weights)
    decision = hash_of(decision, std::bit_cast<std::uint64_t>(each));
  for (std::size_t i = 0; i < transfers.size(); ++i) {
    CollectiveRecord& record = transfers[i].record;
    record.category = hash_of(record.kind, key, record.collective, record.dtype,
                              std::bit_width(static_cast<std::uint64_t>(record.elements)));
    record.kind = hash_of(record.kind, key, record.collective, record.dtype, record.elements);
    record.call = hash_of(record.call, report.step);
    const bool has_subgroups = report.n * report.ranks_per_voter < static_cast<int>(record.size);
    record.decision =
        has_subgroups ? 0 : static_cast<std::uint32_t>(decision);  // Each has its own.
    if (report.check.finding == ResultFinding::kNotFinite) {
      // Its terms then count as not finite, although no fingerprint has read them.
      record.roundings = kRoundingsOfWeight;
      transfers[i].weight = std::nan("");
      continue;
    }
    if (weights.size() != transfers.size() || std::isnan(weights[i])) {
      BYZCCL_CHECK(record.collective == Collective::kAllReduce, "it is no sum");
      continue;
    }
    record.roundings = report.ranks_per_voter > 1 ? kRoundingsWithVoters : kRoundingsOfWeight;
    transfers[i].weight = weights[i];
  }
}

class OwnReduction final : public ObservedReduction {
 public:
  OwnReduction(const Description& reduction, Steps steps)
      : steps_(std::move(steps)),
        transport_(reduction.transport),
        checks_itself_(reduction.checks_result && reduction.core.size() > 1) {
    // The ranks that hold the same part of the vectors form a group.
    const int parts = reduction.options.parts;
    record_.kind = reduction.core.rank() % parts;
    record_.rank = reduction.core.rank() / parts;
    record_.size = reduction.core.size() / parts;
    record_.call = hash_of(reduction.core.calls());
    record_.is_own = 1;
    if (reduction.kind == ReductionKind::kReduceScatter)
      record_.collective = Collective::kReduceScatter;
    if (reduction.kind == ReductionKind::kReduce) record_.collective = Collective::kReduce;
    check_ = std::make_shared<CollectiveCheck>(collective_name(record_.collective, true),
                                               reduction.device);
    check_->expect({Completion::kOwn});
    for (const auto& step : steps_) step->collectives.add(check_);
  }

  void add(const at::Tensor& input, const at::Tensor& result) override {
    try {
      BYZCCL_CHECK(!is_capturing(input.device()), "a CUDA graph was captured");
      record_.call = hash_of(record_.call);
      record_.dtype = input.scalar_type();
      record_.elements = input.numel();
      Transfer transfer{record_};
      if (checks_itself_) return check_->add(std::move(transfer), steps_.front()->pinned);
      transfer.inputs = {transfer.operand(input, 0)};
      Tensors tensors{input};
      if (result.defined()) {
        const bool scatters = record_.collective == Collective::kReduceScatter;
        transfer.results = {transfer.operand(result, scatters ? record_.rank * result.numel() : 0)};
        check_->will_write({tensors.emplace_back(result)});
      }
      for (const auto& step : steps_) step->collectives.note_operands(check_, tensors);
      check_->add(std::move(transfer), steps_.front()->pinned);
    } catch (const std::exception& error) {
      check_->close(reason_of(error));
    }
  }

  void end(const byzccl::Pending& pending) override {
    std::call_once(ended_, [&] {
      check_->resolve_by(
          [call = pending, transport = transport_](auto& transfers, bool wait) mutable {
            if (!wait && !call.done()) return false;
            read_decision(call, key_of(transport), transfers);
            return true;
          });
      steps_.clear();
    });
    check_->read_results();
  }

 private:
  Steps steps_;
  const std::weak_ptr<Transport> transport_;
  const bool checks_itself_;
  CollectiveRecord record_;
  CollectiveChecks::Check check_;
  std::once_flag ended_;
};

}  // namespace
}  // namespace byzccl::torch::verify

std::unique_ptr<byzccl::torch::ObservedReduction> byzccl::torch::ObservedReduction::begin(
    const Description& reduction) {
  // With `integrity`, the communicator checks every call itself, and trusts no single rank.
  if (reduction.options.integrity != Integrity::kNone) return nullptr;
  verify::Steps steps = verify::current_steps();
  if (steps.empty()) return nullptr;
  return std::make_unique<verify::OwnReduction>(reduction, std::move(steps));
}
