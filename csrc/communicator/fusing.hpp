// SPDX-License-Identifier: MIT
// Whether an exchange is one kernel on every rank, or messages. All ranks decide alike.

#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "csrc/collective/fused.hpp"
#include "csrc/communicator/path_table.hpp"
#include "csrc/communicator/request.hpp"
#include "csrc/device/fused.hpp"

namespace byzccl {

/// Must stay until the transport has been aborted, if a call throws: messages may still arrive.
class Fusing {
 public:
  /// @param headers  [ranks] the newest of each
  Fusing(collective::Messenger& messenger, const std::vector<collective::Header>& headers);

  /// Says in this rank's header what is the fastest path for an add by its table, whether the ranks
  /// can take it or not, and where the vector lies. They must agree on the path.
  void declare(const collective::Bucket& bucket, Device& device, collective::Header& header) const;

  /// An exchange that all ranks have agreed on.
  struct Asked {
    const collective::Call& call;
    const Plan& plan;
    const Votes& votes;
    const collective::Bucket& bucket;  ///< of its first add
    bool whole = false;                ///< there is no other add
  };

  /// Ready for its first add. Null: by messages, as the option or the table says for that add, or
  /// because kernels cannot reduce it.
  /// @throws InvalidArgument  it must go by kernels, and cannot: on all ranks alike
  /// @throws PeerError
  std::unique_ptr<collective::FusedReduction> make_reduction(const collective::Tools& tools,
                                                             const Asked& asked);

  /// Makes request.fused ready for a later add, whatever the table says. If kernels cannot reduce
  /// that one, the exchange goes on by messages. @throws as make_reduction()
  void prepare_add(Request& request, const collective::Bucket& bucket);

 private:
  Path fastest(const collective::Bucket& bucket) const;
  /// The fastest path for an add by `table`.
  Path look_up(const PathTable& table, const collective::Bucket& bucket) const;
  std::string find_obstacle(const collective::Tools& tools, const Asked& asked);
  std::string prepare(collective::FusedReduction& exchange, const collective::Bucket& bucket);
  void refuse_messages(const collective::Call& call, const std::string& obstacle) const;
  std::span<const std::byte> gather(std::span<const std::byte> own);

  collective::Messenger& messenger_;
  const std::vector<collective::Header>& headers_;
  const PathTable table_;
  std::shared_ptr<FusedReducer> reducer_;
  std::vector<std::byte> gathered_;
};

}  // namespace byzccl
