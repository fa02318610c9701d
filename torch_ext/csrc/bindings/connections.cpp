// SPDX-License-Identifier: MIT
// Python bindings for blocking messages between ranks that have met, outside of any communicator.

#include "torch_ext/csrc/bindings/bindings.hpp"

#include <byzccl/transport.hpp>
#include <chrono>
#include <map>
#include <memory>
#include <vector>

#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/common/backoff.hpp"

namespace byzccl::torch {
namespace {

class Connections {
 public:
  using Messages = std::map<int, at::Tensor>;  ///< by peer

  Connections(const MeetingTuple& met, const c10::intrusive_ptr<c10d::Store>& store,
              std::int64_t timeout_ms)
      : transport_(c10d_transport(std::get<0>(met), store, std::get<1>(met))),
        timeout_(timeout_ms) {}

  /// A failure closes all connections, so that it reaches the ranks that wait for this one.
  /// @throws InvalidArgument, PeerError
  void exchange(const Messages& sends, const Messages& receives) {
    check(sends);
    check(receives);
    std::vector<std::unique_ptr<Work>> works;
    works.reserve(sends.size() + receives.size());
    try {
      for (const auto& [peer, tensor] : receives) {
        works.push_back(transport_->recv(peer, tensor.mutable_data_ptr(), tensor.nbytes()));
      }
      for (const auto& [peer, tensor] : sends) {
        works.push_back(transport_->send(peer, tensor.const_data_ptr(), tensor.nbytes()));
      }
      const Deadline deadline = deadline_after(timeout_);
      for (const auto& work : works) work->wait(deadline);
    } catch (...) {
      transport_->abort();
      throw;
    }
  }

 private:
  void check(const Messages& messages) const {
    for (const auto& [peer, tensor] : messages) {
      const bool is_peer = peer >= 0 && peer < transport_->size() && peer != transport_->rank();
      BYZCCL_CHECK(is_peer, "rank ", transport_->rank(), " has no peer ", peer);
      BYZCCL_CHECK(tensor.is_cpu(), "a message must be on the CPU");
      BYZCCL_CHECK(tensor.is_contiguous(), "a message must be contiguous");
    }
  }

  std::shared_ptr<Transport> transport_;
  std::chrono::milliseconds timeout_;
};

}  // namespace

void bind_connections(py::module_& m) {
  py::class_<Connections, Holder<Connections>>(m, "Connections")
      .def(py::init<const MeetingTuple&, const c10::intrusive_ptr<c10d::Store>&, std::int64_t>(),
           py::arg("met"), py::arg("store"), py::arg("timeout_ms"))
      .def("exchange", &Connections::exchange, py::arg("sends"), py::arg("receives"), NoGil());
}

}  // namespace byzccl::torch
