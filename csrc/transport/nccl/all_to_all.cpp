// SPDX-License-Identifier: MIT
#include "csrc/transport/nccl/all_to_all.hpp"

#include <memory>

namespace byzccl::nccl {

std::vector<std::byte> all_to_all(Transport& control, const std::vector<std::byte>& out,
                                  Deadline deadline) {
  const std::size_t bytes = out.size() / static_cast<std::size_t>(control.size());
  std::vector<std::byte> in = out;
  std::vector<std::unique_ptr<Work>> works;
  try {
    control.start_batch();
    for (int peer = 0; peer < control.size(); ++peer) {
      if (peer == control.rank() || !control.reaches(peer)) continue;
      const std::size_t row = bytes * static_cast<std::size_t>(peer);
      works.push_back(control.recv(peer, &in[row], bytes));
      works.push_back(control.send(peer, &out[row], bytes));
    }
    control.end_batch();
    for (const auto& work : works) work->wait(deadline);
  } catch (...) {
    control.abort();  // before the buffers are freed
    throw;
  }
  return in;
}

}  // namespace byzccl::nccl
