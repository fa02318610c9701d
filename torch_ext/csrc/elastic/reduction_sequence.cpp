// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/elastic/reduction_sequence.hpp"

#include <ATen/ATen.h>

#include <byzccl/error.hpp>
#include <cstdint>
#include <limits>

#include "csrc/path/resolve.hpp"
#include "torch_ext/csrc/tensor/blocking_reduction.hpp"

namespace byzccl::torch {
namespace {

constexpr std::int64_t kWordBits = 64;

/// [k, 64, 2] bool: for each bit of `words` [k] int64, whether it is 0, and whether it is 1.
at::Tensor marks_of(const at::Tensor& words) {
  const at::Tensor bits =
      words.cpu().unsqueeze(1).bitwise_right_shift(at::arange(kWordBits, at::kLong)).bitwise_and(1);
  return at::stack({bits == 0, bits == 1}, -1);
}

}  // namespace

std::vector<int> places_of(const at::Tensor& flags) {
  const at::Tensor places = flags.nonzero().to(at::kInt).contiguous();
  const int* const first = places.const_data_ptr<int>();
  return {first, first + places.numel()};
}

at::Tensor bits_of(const at::Tensor& tensor) {
  return tensor.view(tensor.element_size() == 1 ? at::kByte : at::kShort);
}

ReductionSequence::ReductionSequence(Communicator& communicator, bool votes)
    : communicator_(communicator), votes_(votes) {
  check(resolve(communicator.options(), {communicator.size()}), {.compares_replicas = true});
}

at::Tensor ReductionSequence::reduce(const at::Tensor& tensor, const std::string& rule,
                                     const Consumer& consume) {
  const Vote vote{.participates = votes_ || rule == "mean"};  // the flags of every rank count
  reduce_whole(communicator_, Rule::parse(rule), {tensor}, {.vote = vote, .exact = true});
  return consume(tensor);
}

at::Tensor ReductionSequence::anybody(const at::Tensor& flags) {
  const at::Device device = communicator_.device();
  const at::Tensor sent = at::zeros(flags.sizes(), at::dtype(at::kFloat).device(device));
  sent.masked_fill_(flags.to(device), std::numeric_limits<float>::quiet_NaN());
  return reduce(sent, "mean", [](const at::Tensor& mean) { return mean.isnan().cpu(); });
}

at::Tensor ReductionSequence::differ(const at::Tensor& own) {
  return anybody(marks_of(own)).all(2).any(1);
}

ReductionSequence::Table ReductionSequence::gather(const at::Tensor& own) {
  const at::Tensor marks = at::zeros({communicator_.size(), own.size(0), kWordBits, 2}, at::kBool);
  marks[communicator_.rank()].copy_(marks_of(own));
  const at::Tensor found = anybody(marks);
  const at::Tensor ones = found.select(3, 1);
  const at::Tensor is_whole = (found.select(3, 0) != ones).flatten(1).all(1);
  const at::Tensor words =
      ones.to(at::kLong).bitwise_left_shift(at::arange(kWordBits, at::kLong)).sum(2);
  return {words * is_whole.unsqueeze(1), places_of(is_whole)};
}

ReductionSequence::Majority ReductionSequence::majority(const at::Tensor& own) {
  const at::Tensor both = majority(own, [](const Majority& most) {
    return at::cat({most.rows.cpu(), most.held.to(at::kLong).unsqueeze(1)}, 1);
  });
  return {both.slice(1, 0, -1), both.select(1, -1) != 0};
}

at::Tensor ReductionSequence::majority(const at::Tensor& own,
                                       const std::function<at::Tensor(const Majority&)>& consume) {
  const at::Device device = communicator_.device();
  const at::Tensor bits = bits_of(own);
  const at::Tensor median =
      reduce(bits.to(device, at::kFloat), "median", [](const at::Tensor& all) { return all; });
  const at::Tensor votes = (median == bits.to(device)).all(1).to(at::kFloat);
  // A median of the votes would not do: with two ranks, one could win it with a large number.
  at::Tensor result = reduce(votes, "sign_majority", [&](const at::Tensor& signs) {
    return consume({median.to(bits.options()).view(own.scalar_type()), (signs == 1).cpu()});
  });
  forget_last_but_one();  // the medians of a whole model are too much to keep
  return result;
}

}  // namespace byzccl::torch
