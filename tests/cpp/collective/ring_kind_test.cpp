// SPDX-License-Identifier: MIT
// Tests ranks with different kinds of devices. A ring rejects them, because each rank computes all
// of D itself. So do ranks that audit each other.

#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include "csrc/device/device.hpp"
#include "support/catch.hpp"
#include "support/scripted_transport.hpp"
#include "support/wrapped_device.hpp"

namespace byzccl::ring_kind_test {
namespace {

/// The CPU device under another name.
class RenamedDevice final : public test::WrappedDevice {
 public:
  std::string_view kind() const override { return "cpu of another build"; }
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
