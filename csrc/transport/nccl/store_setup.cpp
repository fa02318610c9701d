// SPDX-License-Identifier: MIT
#include "csrc/transport/nccl/store_setup.hpp"

#include <algorithm>
#include <array>
#include <cstring>
#include <exception>
#include <span>
#include <string_view>
#include <utility>

#include "csrc/faults/faults.hpp"
#include "csrc/faults/store_text.hpp"
#include "csrc/transport/nccl/all_to_all.hpp"
#include "csrc/transport/nccl/tcp_store.hpp"

namespace byzccl::nccl {
namespace {

using std::chrono::milliseconds;

class NoStore final : public Store {
 public:
  explicit NoStore(std::string reason) : reason_(std::move(reason)) {}
  void put(const std::string&, const std::string&) override { refuse(); }
  std::optional<std::string> get(const std::string&) override { refuse(); }
  std::string put_first(const std::string&, const std::string&) override { refuse(); }

 private:
  [[noreturn]] void refuse() const { throw collective::NoStoreError(reason_); }
  const std::string reason_;
};

template <class T>
std::vector<T> gather_values(Transport& control, const T& own, milliseconds timeout) {
  return all_gather(control, std::span(&own, 1), Clock::now() + timeout);
}

}  // namespace

std::unique_ptr<Store> set_up_store(Transport& control, milliseconds timeout) {
  if (control.size() == 1) return std::make_unique<NoStore>("there is only one rank");
  std::array<char, 128> failure = {};
  const auto attempt = [&](const auto& step) {
    try {
      step();
    } catch (const std::exception& error) {
      std::string_view(error.what()).copy(failure.data(), failure.size());
    }
  };

  const std::vector<std::uint64_t> ids = gather_values(control, loopback_id(), timeout);
  StoreAccess access;
  std::shared_ptr<void> server;
  if (control.rank() == 0) {
    attempt([&] {
      StoreAccess own{host_address(std::ranges::count(ids, ids.front()) == control.size())};
      server = serve_store(own, control.size());
      access = own;
    });
  }
  access = gather_values(control, access, timeout).front();

  const milliseconds patience = std::clamp(timeout / 3, milliseconds(2000), milliseconds(10'000));
  std::unique_ptr<Store> store;
  if (access.address.any.sa_family != AF_UNSPEC)
    attempt([&] { store = connect_store(access, patience, server); });
  const auto failures = gather_values(control, failure, timeout + patience);
  for (int rank = 0; rank < control.size(); ++rank) {
    const char* const text = failures[rank].data();
    if (*text == 0) continue;
    return std::make_unique<NoStore>(concat(
        "on rank ", rank, ", ", collective::printable({text, strnlen(text, failure.size())})));
  }
  if (!store) return std::make_unique<NoStore>("rank 0 has sent no address");
  return store;
}

}  // namespace byzccl::nccl
