// SPDX-License-Identifier: MIT
// The store of ranks that have only NCCL, on the loopback interface.

#include "csrc/transport/nccl/tcp_store.hpp"

#include <arpa/inet.h>
#include <fcntl.h>
#include <netdb.h>
#include <unistd.h>

#include <byzccl/control_address.hpp>
#include <chrono>
#include <string>
#include <utility>
#include <vector>

#include "csrc/transport/nccl/store_connection.hpp"
#include "support/catch.hpp"
#include "tests/cuda/support/machine.hpp"

namespace byzccl::nccl::tcp_store_test {
namespace {

constexpr std::chrono::seconds kPatience{30};

TEST_CASE("the first writer wins, and ranks can still read after the server has gone") {
  StoreAccess access{host_address(true)};
  REQUIRE(ntohl(access.address.v4.sin_addr.s_addr) == INADDR_LOOPBACK);
  auto server = serve_store(access, 2);
  const auto first = connect_store(access, kPatience);
  const std::string longest(StoreWrite::kMaxBytes - 1, 'x');
  CHECK(first->put_first("a", longest) == longest);
  CHECK_THROWS_AS(first->put("ab", longest), InvalidArgument);
  const auto second = connect_store(access, kPatience);
  CHECK(second->put_first("a", "other") == longest);
  first->put("b", "old");
  first->put("b", "new");
  CHECK(first->put_first("c", "").empty());

  server.reset();
  CHECK_THROWS_AS(second->put_first("d", ""), Error);
  CHECK_THROWS_AS(second->put("d", ""), Error);
  CHECK(second->get("b") == "new");
  CHECK(!second->get("d"));
}

TEST_CASE("a rank is lost only if its connection closes while it joins") {
  const int leaving = GENERATE(0, 1);
  const bool has_joined = GENERATE(false, true);
  StoreAccess access{host_address(true)};
  auto server = serve_store(access, 2);
  auto store = connect_store(access, kPatience, leaving == 0 ? std::move(server) : nullptr);
  const auto other = connect_store(access, kPatience);
  begin_joining(*store, leaving);
  if (has_joined) end_joining(*store, leaving);
  store->put_first("a", "");
  CHECK(!lost_while_joining(*other, 2));
  store.reset();
  try {  // It returns once the server has seen the other connection close, or has gone.
    other->put_first("b", "");
    other->put_first("c", "");
  } catch (const Error&) {
    CHECK(leaving == 0);
  }
  CHECK(lost_while_joining(*other, 2).value_or(-1) == (has_joined ? -1 : leaving));
}

TEST_CASE("neither a wrong token nor a silent connection takes the place of a rank") {
  StoreAccess access{host_address(true)};
  const auto server = serve_store(access, 1);
  const Socket silent = Socket::connect_to(access.address);
  CHECK(fcntl(silent.descriptor(), F_GETFD) == FD_CLOEXEC);
  CHECK_THROWS_AS(connect_store({access.address}, kPatience), Error);
  CHECK(connect_store(access, kPatience)->put_first("a", "b") == "b");
}

TEST_CASE("a rank gives up on a server that does not answer") {
  StoreAccess access{host_address(true)};
  const Socket silent = Socket::listen_at(access.address);
  CHECK_THROWS_WITH(connect_store(access, std::chrono::milliseconds(20)),
                    "cannot reach rank 0 over TCP: it did not answer in time");
}

TEST_CASE("the interface is chosen by the rules of NCCL_SOCKET_IFNAME") {
  using transport::choose_interface;
  const std::vector<std::string> names{"lo", "docker0", "eth10", "eth1", "ib0"};
  CHECK(choose_interface(names, "") == 4);
  CHECK(choose_interface({"lo", "docker0", "eth0"}, "") == 2);
  CHECK(choose_interface({"virbr0", "lo"}, "") == 1);
  CHECK(choose_interface(names, "ib,eth1") == 2);
  CHECK(choose_interface(names, "=eth1") == 3);
  CHECK(choose_interface(names, "^lo,docker") == 2);
  CHECK(choose_interface(names, "^=lo,docker") == 1);
  CHECK(choose_interface(names, "^docker") == 0);
  CHECK(choose_interface(names, "=ib0:1,,eth") == 4);
  CHECK_THROWS_AS(choose_interface(names, "=eth"), Error);
}

TEST_CASE("an unreachable host name is replaced without a filter only in a job with NCCL") {
  const test::Variable filter("NCCL_SOCKET_IFNAME", "");
  const test::Variable family("NCCL_SOCKET_FAMILY", "AF_INET");
  CHECK(control_address(false) == std::nullopt);
  char name[256] = {};
  gethostname(name, sizeof name - 1);
  const hostent* const host = gethostbyname(name);
  const bool is_local = host == nullptr || host->h_addr_list[0][0] == IN_LOOPBACKNET;
  const std::string of_nccl = inet_ntoa(host_address(false).v4.sin_addr);
  CHECK(control_address(true) == (is_local ? std::optional(of_nccl) : std::nullopt));
}

}  // namespace
}  // namespace byzccl::nccl::tcp_store_test
