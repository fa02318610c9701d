// SPDX-License-Identifier: MIT
// Decides whether an exchange runs as a fused kernel or by messages. All ranks decide alike.

#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "csrc/collective/algorithms/fused.hpp"
#include "csrc/communicator/request.hpp"
#include "csrc/device/fused.hpp"
#include "csrc/path/fused_table.hpp"

namespace byzccl {

/// If a call throws, the object must live until the transport has been aborted, because messages
/// may still arrive.
class Fusing {
 public:
  /// @param headers  [ranks] the latest header of each rank
  Fusing(collective::Subgroup& everybody, const std::vector<collective::Header>& headers);

  /// Writes into this rank's header the bucket's fastest path according to the table, whether or
  /// not that path is available, and the location of the vector. The ranks must agree on the path.
  void declare(const collective::Bucket& bucket, Device& device, collective::Header& header) const;

  /// An exchange that all ranks have agreed on.
  struct Asked {
    const collective::Call& call;
    const Plan& plan;
    const Votes& votes;
    const collective::Bucket& bucket;  ///< the first bucket
    bool whole = false;                ///< there is no other bucket
  };

  /// Returns a fused reduction that is prepared for its first bucket. Returns null if messages are
  /// to be used, because the option or the table says so or kernels cannot reduce that bucket.
  /// @throws InvalidArgument  on all ranks, if fusing is required but impossible
  /// @throws PeerError
  std::unique_ptr<collective::FusedReduction> make_reduction(const collective::Tools& tools,
                                                             const Asked& asked);

  /// Prepares request.fused for a later bucket, regardless of the table. If kernels cannot reduce
  /// that bucket, the exchange continues by messages. @throws as make_reduction()
  void prepare_add(Request& request, const collective::Bucket& bucket);

  /// Returns why the devices run no fused kernels at all, or "" if they do. Without NVLink they do
  /// only if fusing is required.
  std::string self_test(const collective::Tools& tools);

 private:
  FusedPath fastest(const collective::Bucket& bucket) const;
  /// The fastest path for a bucket according to `table`.
  FusedPath look_up(const FusedTable& table, const collective::Bucket& bucket) const;
  std::string why_not_fusable(const collective::Tools& tools, const Asked& asked);
  std::string prepare(collective::FusedReduction& exchange, const collective::Bucket& bucket);
  void refuse_messages(const collective::Call& call, const std::string& reason) const;
  void log_fallback() const;
  std::span<const std::byte> gather(std::span<const std::byte> own);

  collective::Subgroup& everybody_;
  const Path& path_;
  const std::vector<collective::Header>& headers_;
  const FusedTable table_;
  std::shared_ptr<FusedReducer> reducer_;
  std::string failed_test_;  // the result of self_test()
  std::vector<std::byte> gathered_;
};

}  // namespace byzccl
