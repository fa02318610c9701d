// SPDX-License-Identifier: MIT
// Python bindings for what ranks use outside of any communicator: their launcher's variables, and
// blocking messages once they have met.

#include "torch_ext/csrc/bindings/bindings.hpp"

#include <byzccl/launcher.hpp>
#include <byzccl/transport.hpp>
#include <chrono>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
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

void bind_launch(py::module_& m) {
  py::class_<Launch>(m, "Launch")
      .def_property_readonly("has_launcher",
                             [](const Launch& self) { return self.launcher != Launcher::kNone; })
      .def_readonly("rank", &Launch::rank)
      .def_readonly("size", &Launch::size)
      .def_readonly("local_rank", &Launch::local_rank)
      .def_readonly("local_size", &Launch::local_size)
      .def_readonly("master_address", &Launch::master_address)
      .def_readonly("master_port", &Launch::master_port)
      .def_readonly("launcher_has_store", &Launch::launcher_has_store)
      .def_property_readonly("stays_on_loopback", &Launch::stays_on_loopback);
  m.def(
      "read_launch",
      [](const std::optional<std::map<std::string, std::string>>& variables) {
        return variables ? read_launch(*variables) : read_launch();
      },
      py::arg("variables") = py::none());
  m.def("launched_ranks_per_node", &launched_ranks_per_node);
  m.def("may_share_gpus", &may_share_gpus);
  m.def("pose_as_host", &pose_as_host, py::arg("rank"), py::arg("has_one_host"));
  m.def(
      "assign_gpus",
      [](const std::vector<std::pair<std::vector<std::string>, int>>& ranks) {
        std::vector<VisibleGpus> visible;
        visible.reserve(ranks.size());
        for (const auto& [ids, local_rank] : ranks) visible.push_back({ids, local_rank});
        return assign_gpus(visible);
      },
      py::arg("ranks"));
}

}  // namespace

void bind_connections(py::module_& m) {
  bind_launch(m);
  py::class_<Connections, Holder<Connections>>(m, "Connections")
      .def(py::init<const MeetingTuple&, const c10::intrusive_ptr<c10d::Store>&, std::int64_t>(),
           py::arg("met"), py::arg("store"), py::arg("timeout_ms"))
      .def("exchange", &Connections::exchange, py::arg("sends"), py::arg("receives"), NoGil());
}

}  // namespace byzccl::torch
