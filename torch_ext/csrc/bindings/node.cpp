// SPDX-License-Identifier: MIT
// Python bindings for Node.

#include "torch_ext/csrc/bindings/bindings.hpp"

#include <ATen/ops/from_blob.h>

#include <byzccl/node.hpp>
#include <chrono>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/tensor/rows.hpp"

namespace byzccl::torch {
namespace {

using std::chrono::milliseconds;

at::ScalarType type_of(DType dtype) {
  switch (dtype) {
    case DType::kFloat16:
      return at::kHalf;
    case DType::kBFloat16:
      return at::kBFloat16;
    case DType::kFloat64:
      return at::kDouble;
    case DType::kFloat32:
      break;
  }
  return at::kFloat;
}

Holder<Node> node_over(const MeetingTuple& met, const c10::intrusive_ptr<c10d::Store>& store,
                       std::int64_t count, at::ScalarType type, int kinds, int kept, int unsent,
                       const std::vector<int>& job_ranks) {
  const DType dtype = dtype_of(type);
  const py::gil_scoped_release release;
  return Holder<Node>(
      new Node(c10d_transport(std::get<0>(met), store, std::get<1>(met)), count, dtype,
               {.kinds = kinds, .kept = kept, .unsent = unsent, .job_ranks = job_ranks}));
}

/// Returns the data of `tensor`.
/// @throws InvalidArgument unless it is a flat CPU tensor with the node's dtype and size
const void* vector_of(const Node& node, const at::Tensor& tensor, std::string_view name) {
  check_flat(tensor, name, at::kCPU);
  BYZCCL_CHECK(dtype_of(tensor.scalar_type()) == node.dtype(), name, " must be ",
               to_text(node.dtype()), ", as the node's vectors, got ",
               c10::toString(tensor.scalar_type()));
  BYZCCL_CHECK(tensor.numel() == node.count(), name, " must have the node's ", node.count(),
               " elements, got ", tensor.numel());
  return tensor.const_data_ptr();
}

/// The deadline `ms` from now. torch's longest wait is less than a month.
Deadline after(std::int64_t ms) { return Clock::now() + milliseconds(ms); }

/// Wraps a received vector in a tensor that keeps its memory alive.
at::Tensor tensor_of(const Node& node, std::shared_ptr<const void> owner) {
  void* const data = const_cast<void*>(owner.get());
  return at::from_blob(
      data, {node.count()}, [owner = std::move(owner)](void*) {},
      at::TensorOptions(type_of(node.dtype())));
}

std::pair<std::vector<int>, std::vector<at::Tensor>> collect(Node& node, int kind,
                                                             std::int64_t step, int q,
                                                             std::vector<int> sources,
                                                             std::int64_t timeout_ms,
                                                             const std::optional<at::Tensor>& own) {
  Quorum quorum{kind, step, q, std::move(sources), {}};
  if (own) quorum.own = vector_of(node, *own, "own");
  const Deadline deadline = after(timeout_ms);
  wait_in_slices(deadline, [&](Deadline end) { return node.wait(quorum, end); });
  const py::gil_scoped_release release;
  Collected collected = node.collect(quorum, deadline);
  std::vector<at::Tensor> rows;
  auto owner = collected.owners.begin();
  for (const int rank : collected.ranks) {
    const bool mine = own && rank == node.rank();
    rows.push_back(mine ? *own : tensor_of(node, std::move(*owner++)));
  }
  return {std::move(collected.ranks), std::move(rows)};
}

bool flush(Node& node, std::int64_t timeout_ms) {
  bool flushed = false;
  wait_in_slices(after(timeout_ms), [&](Deadline end) { return flushed = node.flush(end); });
  return flushed;
}

/// Without a copy the node keeps the tensor, and with it the memory.
void publish(Node& node, int kind, std::int64_t step, const at::Tensor& tensor,
             const std::vector<int>& to, bool copy) {
  const void* const x = vector_of(node, tensor, "tensor");
  if (copy) {
    node.publish(kind, step, x, to);
  } else {
    node.publish(kind, step, {std::make_shared<at::Tensor>(tensor), x}, to);
  }
}

/// Returns (gone, why, late, replayed) for each rank.
py::list accounts(const Node& node) {
  std::vector<PeerAccount> accounts;
  {
    // The node's threads may wait for the GIL while they free a tensor.
    const py::gil_scoped_release release;
    accounts = node.accounts();
  }
  py::list list;
  for (const PeerAccount& account : accounts) {
    list.append(py::make_tuple(account.gone, decoded(account.why), account.late, account.replayed));
  }
  return list;
}

}  // namespace

void bind_node(py::module_& m) {
  py::class_<Node, Holder<Node>>(m, "Node")
      .def(py::init(&node_over), py::arg("met"), py::arg("store"), py::arg("count"),
           py::arg("dtype"), py::arg("kinds"), py::arg("kept"), py::arg("unsent"),
           py::arg("job_ranks"))
      .def("publish", &publish, py::arg("kind"), py::arg("step"), py::arg("tensor"), py::arg("to"),
           py::arg("copy"), NoGil())
      .def("collect", &collect, py::arg("kind"), py::arg("step"), py::arg("q"), py::arg("sources"),
           py::arg("timeout_ms"), py::arg("own"))
      .def("flush", &flush, py::arg("timeout_ms"))
      .def("accounts", &accounts)
      .def_property_readonly("bytes_sent", &Node::bytes_sent)
      .def_property_readonly("bytes_received", &Node::bytes_received)
      .def("close", &Node::close, NoGil());
}

}  // namespace byzccl::torch
