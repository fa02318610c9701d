// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/c10d_call.hpp"

#include <torch/csrc/autograd/graph_task.h>

#include <algorithm>
#include <array>
#include <bit>
#include <byzccl/error.hpp>
#include <string_view>
#include <utility>

namespace byzccl::torch::verify {
namespace {

/// The first argument of each has the results. The second has the inputs, unless it works in place.
constexpr auto kCollectives = std::to_array<std::pair<std::string_view, Collective>>({
    {"c10d::allreduce_", Collective::kAllReduce},
    {"c10d::allreduce_coalesced_", Collective::kAllReduce},
    {"c10d::reduce_scatter_", Collective::kReduceScatter},
    {"c10d::_reduce_scatter_base_", Collective::kReduceScatter},
    {"c10d::reduce_scatter_tensor_coalesced_", Collective::kReduceScatter},
    {"c10d::reduce_", Collective::kReduce},
    {"c10d::allgather_", Collective::kAllGather},
    {"c10d::_allgather_base_", Collective::kAllGather},
    {"c10d::allgather_coalesced_", Collective::kAllGather},
    {"c10d::allgather_into_tensor_coalesced_", Collective::kAllGather},
    {"c10d::broadcast_", Collective::kBroadcast},
    {"c10d::alltoall_", Collective::kAllToAll},
    {"c10d::alltoall_base_", Collective::kAllToAll},
    {"c10d::gather_", Collective::kGather},
    {"c10d::scatter_", Collective::kScatter},
    {"c10d::send", Collective::kSend},
    {"c10d::recv_", Collective::kSend},
    {"c10d::recv_any_source_", Collective::kSend},
});

/// No message between two ranks has more elements.
constexpr std::int64_t kLongestMessage = std::int64_t{1} << 48;
constexpr const char* kUnknownForm = "its lists of tensors are not supported";

bool works_in_place(Collective collective) {
  return collective == Collective::kAllReduce || collective == Collective::kReduce ||
         collective == Collective::kBroadcast;
}

std::int64_t elements_of(c10::ArrayRef<at::Tensor> tensors) {
  std::int64_t count = 0;
  for (const at::Tensor& x : tensors) count += x.numel();
  return count;
}

void check_disjoint(const std::vector<Transfer>& transfers) {
  std::vector<AddressRange> ranges;
  for (const Transfer& transfer : transfers) {
    for (const Operand& result : transfer.results) ranges.push_back(result.addresses);
  }
  std::ranges::sort(ranges);
  BYZCCL_CHECK(std::ranges::adjacent_find(ranges, &AddressRange::overlaps) == ranges.end(),
               "its results overlap");
}

}  // namespace

bool is_in_backward() { return ::torch::autograd::get_current_graph_task_id() >= 0; }

C10dCall::C10dCall(Call call) : call_(std::move(call)) {
  for (const auto& [known, collective] : kCollectives) {
    if (known == call_.name()) collective_ = collective;
  }
}

std::string C10dCall::name() const {
  return collective_ ? collective_name(*collective_, false) : call_.name();
}

bool C10dCall::is_async() const {
  const c10::IValue flag = call_.operand("async_op");
  return !flag.isBool() || flag.toBool();
}

c10::intrusive_ptr<c10d::ProcessGroup> C10dCall::group() const {
  BYZCCL_CHECK(collective_, "it is no known collective");
  return call_.operand("process_group").toCustomClass<c10d::ProcessGroup>();
}

LinkEnd C10dCall::link_end(std::uint64_t group_key, bool has_tags) const {
  const c10::IValue peer = call_.operand(sends() ? "dst" : "src");
  BYZCCL_CHECK(peer.isInt(), "it is received from any rank");
  const std::int64_t own = group()->getRank(), tag = has_tags ? call_.operand("tag").toInt() : 0;
  return {hash_of(group_key, sends() ? own : peer.toInt(), sends() ? peer.toInt() : own, tag),
          sends()};
}

Transfer C10dCall::message(std::int64_t number) const {
  const Tensors tensors = tensors_in(call_.operands.front());
  BYZCCL_CHECK(tensors.size() == 1, kUnknownForm);
  const at::Tensor& x = tensors.front();
  BYZCCL_CHECK(has_memory(x) && !x.is_conj() && !x.is_neg() && x.is_non_overlapping_and_dense(),
               "its tensors are not dense");
  Transfer transfer{
      {.elements = x.numel(), .collective = Collective::kSend, .dtype = x.scalar_type()}};
  (sends() ? transfer.inputs : transfer.results).push_back(transfer.operand(x, 0));
  // The ends may count differently, so the number must not become the operand's seed.
  transfer.record.call = static_cast<std::uint64_t>(number);
  return transfer;
}

std::vector<C10dCall::Lists> C10dCall::split_coalesced() const {
  const Tensors results = written();
  const Tensors inputs = works_in_place(*collective_) ? results : tensors_in(call_.operands[1]);
  if (!call_.name().ends_with("coalesced_")) return {{inputs, results}};
  BYZCCL_CHECK(!inputs.empty() && results.size() % inputs.size() == 0, kUnknownForm);
  std::vector<Lists> all(inputs.size());
  for (std::size_t i = 0; i < inputs.size(); ++i) all[i].inputs = {inputs[i]};
  for (std::size_t i = 0; i < results.size(); ++i)
    all[i % all.size()].results.push_back(results[i]);
  return all;
}

std::vector<Transfer> C10dCall::transfers(std::uint64_t group_key, std::uint64_t number) const {
  const c10::intrusive_ptr<c10d::ProcessGroup> ranks = group();
  const at::Device device = tensors_in(call_.operands).front().device();
  std::vector<Transfer> all;
  for (const Lists& lists : split_coalesced()) {
    const at::Tensor& like = lists.inputs.empty() ? lists.results.at(0) : lists.inputs.front();
    std::uint64_t kind = group_key;
    for (const Tensors* tensors : {&lists.inputs, &lists.results}) {
      for (const at::Tensor& x : *tensors) {
        BYZCCL_CHECK(has_memory(x) && !x.is_conj() && !x.is_neg(), "its tensors are not dense");
        BYZCCL_CHECK(x.device() == device && x.dtype() == like.dtype(),
                     "its tensors differ in device or dtype");
        if (x.is_contiguous()) continue;
        // Only ranks with equal strides have their elements in the same order.
        BYZCCL_CHECK(works_in_place(*collective_) && x.is_non_overlapping_and_dense(),
                     "its tensors are not contiguous");
        for (const std::int64_t stride : x.strides()) kind = hash_of(kind, stride);
      }
    }
    Transfer transfer{{.call = hash_of(group_key, number, all.size()),
                       .rank = ranks->getRank(),
                       .size = ranks->getSize(),
                       .collective = *collective_,
                       .dtype = like.scalar_type()}};
    if (has_receivers(*collective_)) {
      place_by_receiver(lists, transfer);
    } else {
      place_in_vector(lists, transfer);
      kind = hash_of(kind, transfer.record.elements);
    }
    if (reduces(*collective_)) set_weight(transfer);
    transfer.record.kind = hash_of(kind, *collective_, like.scalar_type());
    const std::uint64_t common_size = has_receivers(*collective_) ? 0 : transfer.record.elements;
    transfer.record.category = hash_of(group_key, *collective_, like.scalar_type(),
                                       std::bit_width(common_size), is_in_backward());
    all.push_back(std::move(transfer));
  }
  check_disjoint(all);
  return all;
}

/// One side is the whole vector. The other is that too, or this rank's part of it.
void C10dCall::place_in_vector(const Lists& lists, Transfer& transfer) const {
  CollectiveRecord& record = transfer.record;
  const bool gathers = collective_ == Collective::kAllGather;
  const Tensors& whole = gathers ? lists.results : lists.inputs;
  const Tensors& part = gathers ? lists.inputs : lists.results;
  BYZCCL_CHECK(part.size() == 1 && (whole.size() == 1 || std::ssize(whole) == record.size),
               kUnknownForm);
  record.elements = elements_of(whole);
  std::int64_t first = 0;
  for (const at::Tensor& x : whole) {
    (gathers ? transfer.results : transfer.inputs).push_back(transfer.operand(x, first));
    first += x.numel();
  }
  first = whole.size() == 1 ? record.rank * part.front().numel()
                            : elements_of(c10::ArrayRef(whole).slice(0, record.rank));
  (gathers ? transfer.inputs : transfer.results)
      .push_back(transfer.operand(part.front(), works_in_place(*collective_) ? 0 : first));
  const c10::IValue root = call_.operand("root_rank");
  if (root.isNone() || root.toInt() == record.rank) return;
  (collective_ == Collective::kBroadcast ? transfer.inputs : transfer.results).clear();
}

/// No rank knows the sizes of all messages, so each has keys of its own.
void C10dCall::place_by_receiver(const Lists& lists, Transfer& transfer) const {
  CollectiveRecord& record = transfer.record;
  record.elements = std::max(elements_of(lists.inputs), elements_of(lists.results));
  for (const bool sends : {true, false}) {
    const Tensors& tensors = sends ? lists.inputs : lists.results;
    const auto add = [&](std::int64_t peer, const at::Tensor& x, std::int64_t offset,
                         std::int64_t count) {
      const std::int64_t sender = sends ? record.rank : peer, receiver = sends ? peer : record.rank;
      BYZCCL_CHECK(peer >= 0 && peer < record.size, kUnknownForm);
      const verification::Piece place{.count = count,
                                      .first = receiver % kCells * kLongestMessage,
                                      .cell_size = kLongestMessage,
                                      .seed = hash_of(record.call, sender, receiver)};
      (sends ? transfer.inputs : transfer.results).emplace_back(x, offset, place);
    };
    const c10::IValue splits = call_.operand(sends ? "input_split_sizes" : "output_split_sizes");
    if (!splits.isNone()) {
      const at::Tensor& x = tensors.at(0);
      const std::vector<std::int64_t> rows = splits.toIntVector();
      const std::int64_t row_size = x.numel() == 0 ? 0 : x.numel() / x.size(0);
      for (std::int64_t peer = 0, offset = 0; peer < record.size; ++peer) {
        const std::int64_t count =
            rows.empty() ? x.numel() / record.size : rows.at(peer) * row_size;
        add(peer, x, std::exchange(offset, offset + count), count);
      }
      continue;
    }
    const bool is_with_root = collective_ == (sends ? Collective::kGather : Collective::kScatter);
    std::int64_t peer = is_with_root ? call_.operand("root_rank").toInt() : 0;
    for (const at::Tensor& x : tensors) add(peer++, x, 0, x.numel());
  }
}

void C10dCall::set_weight(Transfer& transfer) const {
  CollectiveRecord& record = transfer.record;
  const auto operation = call_.operand("reduce_op").toCustomClass<c10d::ReduceOp>();
  const bool has_reals = transfer.inputs.front().piece.integer_bytes == 0;
  const bool has_integers =
      at::isIntegralType(record.dtype, false) && at::isSignedType(record.dtype);
  // NCCL rounds a factor to the dtype, and then each product.
  if (operation->op_ == c10d::ReduceOp::SUM && (has_reals || has_integers)) {
    record.roundings = 0;
  } else if (operation->op_ == c10d::ReduceOp::AVG && has_reals) {
    record.roundings = 2;
    transfer.weight = 1.0 / record.size;
  } else if (operation->op_ == c10d::ReduceOp::PREMUL_SUM && has_reals && operation->supplement_) {
    const auto& given = static_cast<const c10d::NCCLPreMulSumSupplement&>(*operation->supplement_);
    record.roundings = 2;
    transfer.weight = given.double_factor;
    transfer.factor = given.tensor_factor;
  } else {
    BYZCCL_CHECK(collective_ == Collective::kAllReduce, "it is no sum");
  }
}

}  // namespace byzccl::torch::verify
