// SPDX-License-Identifier: MIT
// Fuzzes headers. The input is a sequence of 512-byte headers. It is also used to corrupt the frame
// around a message over Gloo.

#include "csrc/collective/agreement/header.hpp"

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <map>
#include <vector>

#include "csrc/collective/agreement/differences.hpp"
#include "tests/tools/fuzz/expect.hpp"
#include "torch_ext/csrc/transport/wire.hpp"

using byzccl::collective::Header;

namespace {

/// XORs the input into the frame of an 8-byte message, and checks that corruption is detected.
void check_frame(const std::uint8_t* data, std::size_t size) {
  namespace wire = byzccl::torch::wire;
  std::vector<std::byte> message(8);
  const wire::Frame frame{.bytes = message.size()};
  const wire::Layout layout(message.size());
  std::vector<std::byte> closing(layout.closing_bytes());
  wire::close(frame, message.data(), closing.data());
  bool is_altered = false;
  for (std::size_t i = 0; i < std::min(size, closing.size()); ++i) {
    closing[i] ^= std::byte{data[i]};
    is_altered |= data[i] != 0 && (i < sizeof frame || i >= layout.seal_at());
  }
  const std::string fault = wire::open(frame, message.data(), closing.data());
  expect(prints(fault) && fault.empty() != is_altered, "a wrong answer on a frame: " + fault);
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  check_frame(data, size);
  std::vector<Header> headers(std::min<std::size_t>(size / sizeof(Header), 8));
  if (headers.empty()) return 0;
  std::memcpy(static_cast<void*>(headers.data()), data, headers.size() * sizeof(Header));
  std::map<int, Header> claims;
  for (Header& header : headers) {
    const int rank = static_cast<int>(claims.size());
    // Set these fields, or nearly all inputs would be rejected immediately.
    header.magic = byzccl::collective::kMagic;
    header.rank = rank;
    // The first header is that of the comparing rank. The only other version in the corpus is 99.
    if (rank == 0 || header.version != 99) header.version = byzccl::collective::kVersion;
    const std::string fault = find_fault(header, rank);
    expect(prints(fault), fault);
    if (!fault.empty()) return 0;
    claims.emplace(rank, header);
  }
  std::string differences = find_differences(headers);
  std::replace(differences.begin(), differences.end(), '\n', ' ');  // it may have several lines
  expect(prints(differences), differences);
  // Headers that others report may be of another version.
  for (; !claims.empty(); claims.erase(claims.begin())) {
    const std::string words = describe_claims(claims);
    expect(prints(words), words);
  }
  return 0;
}
