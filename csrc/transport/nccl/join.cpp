// SPDX-License-Identifier: MIT
// The rendezvous in which ranks create a common NCCL communicator, and the work that it does ahead
// of the first reduction. That reduction usually runs in a backward pass, when device memory is
// scarcest and other NCCL communicators are busy.

#include <algorithm>
#include <array>
#include <byzccl/cuda_device.hpp>
#include <byzccl/meeting_failure.hpp>
#include <byzccl/nccl.hpp>
#include <byzccl/subgroups.hpp>
#include <cstring>
#include <functional>
#include <vector>

#include <cstdlib>
#include <memory>
#include <span>
#include <string_view>
#include "csrc/faults/failure_poller.hpp"
#include "csrc/faults/peer_errors.hpp"
#include "csrc/faults/report_reader.hpp"
#include "csrc/path/resolve.hpp"
#include "csrc/transport/nccl/all_to_all.hpp"
#include "csrc/transport/nccl/nccl_transport.hpp"
#include "csrc/transport/nccl/staged_control.hpp"

namespace byzccl {
namespace {

using nccl::Comm;
using nccl::Link;
using std::chrono::milliseconds;

static_assert(sizeof(UniqueId) == sizeof(ncclUniqueId));

ncclUniqueId to_nccl(const UniqueId& id) {
  ncclUniqueId result;
  std::memcpy(&result, id.data(), id.size());
  return result;
}

struct Greeting {
  UniqueId id;
  nccl::ChannelLimits channels;
};

/// Sends `own` to every peer that can be reached. Returns the id of the lowest rank among them and
/// this one, and the lowest limits. @throws PeerError that names a rank that is missing
Greeting exchange_greetings(Transport& control, const Greeting& own, Deadline deadline) {
  const std::vector<Greeting> all = nccl::all_gather(control, std::span(&own, 1), deadline);
  int lowest = 0;
  while (lowest != control.rank() && !control.reaches(lowest)) ++lowest;
  Greeting common{all[lowest].id, own.channels};
  for (const Greeting& greeting : all) common.channels.lower_to(greeting.channels);
  return common;
}

/// Every rank announces itself to its peers and learns the id of rank 0. This identifies a missing
/// rank, which NCCL would not do. With `ranks_per_voter`, no rank reaches all others, so the
/// greeting takes two hops.
Greeting greet(Transport& control, const Greeting& own, Deadline deadline) {
  const Greeting common = exchange_greetings(control, own, deadline);
  for (int peer = 0; peer < control.size(); ++peer) {
    if (peer != control.rank() && !control.reaches(peer))
      return exchange_greetings(control, common, deadline);
  }
  return common;
}

/// The longest time that an aborting rank waits for the device to release its buffers.
constexpr milliseconds kMaxPatience{10'000};

std::shared_ptr<Link> make_link(milliseconds timeout) {
  auto link = std::make_shared<Link>();
  link->streams = std::make_shared<cuda::StreamPair>();
  link->ending = std::make_shared<nccl::Ending>(link->streams, std::min(timeout, kMaxPatience));
  link->timeout = timeout;
  link->graph_staging = std::make_unique<nccl::GraphStaging>(link->streams);
  return link;
}

// The bits of the byte that a rank sends to each peer.
constexpr std::byte kWantsConnection{1};
constexpr std::byte kWantsSelfTest{2};

/// Invalid options get any path, because the communicator's constructor refuses them.
Path path_of(const CommunicatorOptions& options, int ranks) {
  try {
    return resolve(options, {.ranks = ranks, .on_device = true});
  } catch (const InvalidArgument&) {
    return {};
  }
}

nccl::ChannelLimits channels_for(const CommunicatorOptions& options, int ranks) {
  return nccl::channel_limits(path_of(options, ranks), options);
}

bool wants_self_test(const Transport& control, const Path& path) {
  for (int peer = 0; peer < control.size(); ++peer) {
    if (peer != control.rank() && !control.reaches(peer)) return false;
  }
  return path.may_fuse;
}

/// The FusedReducer keeps the outcome, which is the same on all ranks.
void run_self_test(Transport& control, Link& link, const Path& path) {
  std::vector<std::byte> gathered;
  const auto gather = [&](std::span<const std::byte> own) {
    gathered =
        nccl::all_gather(control, own, Clock::now() + link.timeout + cuda::self_test_limit());
    return std::span<const std::byte>(gathered);
  };
  cuda::self_test(*link.fused, path.timeout, {gather, path.job_ranks});
}

void await_streams(Link& link) {
  link.streams->comm_after_compute();
  cuda::Event done;
  done.record(link.streams->comm());
  for (const Deadline deadline = Clock::now() + link.timeout; !done.reached();) {
    link.poll();
    if (Clock::now() > deadline) {
      throw PeerError(PeerError::kAny, true, "some rank did not connect in time");
    }
    pause_for(std::chrono::microseconds(100));
  }
}

/// Calls `enqueue` with zeroed device memory, and waits for both streams.
void run_with_memory(Link& link, std::size_t bytes,
                     const std::function<void(std::byte*)>& enqueue) {
  const cudaStream_t stream = link.streams->comm();
  const std::shared_ptr<void> memory = cuda::allocate(bytes, stream);
  try {
    cuda::check(cudaMemsetAsync(memory.get(), 0, bytes, stream), "cudaMemsetAsync");
    await_streams(link);
    enqueue(static_cast<std::byte*>(memory.get()));
    await_streams(link);
  } catch (...) {
    link.ending->keep(memory);
    throw;
  }
}

/// Exchanges one byte with each peer, for which NCCL allocates all buffers of the connection.
void connect(Link& link, const std::vector<int>& peers) {
  run_with_memory(link, 1 + peers.size(), [&](std::byte* bytes) {
    std::vector<nccl::Transfer> messages;
    for (std::size_t i = 0; i < peers.size(); ++i) {
      messages.push_back({false, peers[i], bytes + 1 + i, 1});
      messages.push_back({true, peers[i], bytes, 1});
    }
    link.comm->launch(link.of_all, messages, link.streams->comm(), Clock::now() + link.timeout);
  });
}

/// The collectives of NCCL that a communicator will use.
struct CollectiveUse {
  int ranks_per_vector = 1;
  bool across_vectors = false;  ///< The ranks that hold the same part use collectives.
  bool large_sums = false;
  int subgroups = 1;

  int key() const {
    return 8 * ranks_per_vector * subgroups + (subgroups > 1 ? 4 : 0) + (across_vectors ? 2 : 0) +
           (large_sums ? 1 : 0);
  }
};

/// All ranks get the same answer, also if their hosts are not all connected: the keys are equal
/// exactly if their variance is 0. The sum also connects NCCL for the one that ends each exchange.
bool is_same_on_all_ranks(Link& link, int ranks, double key) {
  std::array<double, 2> moments{key, key * key};
  run_with_memory(link, sizeof moments, [&](std::byte* sums) {
    const cudaStream_t stream = link.streams->comm();
    const auto copy = [&](void* to, const void* from, cudaMemcpyKind kind) {
      cuda::check(cudaMemcpyAsync(to, from, sizeof moments, kind, stream), "cudaMemcpyAsync");
      cuda::synchronize(stream);
    };
    copy(sums, moments.data(), cudaMemcpyHostToDevice);
    link.comm->sum(link.of_all, {sums, sums, 2, DType::kFloat64}, stream,
                   Clock::now() + link.timeout);
    await_streams(link);  // The copy would wait without a timeout.
    copy(moments.data(), sums, cudaMemcpyDeviceToHost);
  });
  return moments[0] == ranks * key && moments[1] == ranks * key * key;
}

/// NCCL allocates the buffers of an algorithm when it first chooses it: usually a ring for an
/// all-gather or a reduce-scatter, a tree for a small sum, and the switches for a large one.
/// With one GPU per node the all-gather may take PAT, whose connections the ring then shares.
void connect_collectives(Transport& transport, Link& link, const CollectiveUse& use) {
  // A row has about one summary, or only a plan check if the ranks are too many for a rule.
  const auto row_bytes = [](int ranks) -> std::size_t { return ranks <= kMaxVectors ? 8192 : 32; };
  const int rank = transport.rank();
  const int size = transport.size();
  const auto sum = [&](Collectives& group, std::size_t bytes) {
    const auto count = static_cast<std::int64_t>(bytes / sizeof(float));
    run_with_memory(link, bytes,
                    [&](std::byte* x) { group.sum({.x = x, .out = x, .count = count}); });
  };
  // The arguments are those of the subgroups in csrc/communicator/group.hpp.
  const auto connect_subgroup = [&](int first, int stride, int ranks, bool has_large_sums) {
    if (ranks == 1) return;
    const auto part = ranks < size ? transport.split(first, stride, ranks) : nullptr;
    Collectives& group = part ? *part : transport;
    run_with_memory(link, ranks * row_bytes(ranks),
                    [&](std::byte* table) { group.all_gather(table, row_bytes(ranks)); });
    if (has_large_sums) sum(group, nccl::warm_up_bytes());
  };
  const int members = use.ranks_per_vector;
  connect_subgroup(rank - rank % members, 1, members, false);
  if (!use.across_vectors) return;
  connect_subgroup(rank % members, members, size / members, use.large_sums);
  if (members == 1) sum(transport, size * row_bytes(size));
  if (use.subgroups == 1) return;
  const SubgroupLayout layout{size / members, use.subgroups};
  const int stride = link.subgroup_stride = members * use.subgroups;
  connect_subgroup(rank % stride, stride, layout.size_of(layout.subgroup_of(rank / members)),
                   false);
}

void warn_if_blocking(const Path& path) {
  const char* const blocking = std::getenv("NCCL_COMM_BLOCKING");
  if (blocking == nullptr || std::string_view(blocking) != "1") return;
  path.warn(
      "[blocking-nccl] NCCL_COMM_BLOCKING=1 makes NCCL's calls block, so byzccl's timeout does "
      "not apply to them, and a lost rank can hang the others: unset it");
}

void announce_cannot_join(Transport& control, const std::exception& error) {
  announce_failure(control, concat("it cannot join the NCCL group: ", error.what()));
}

/// Runs the self-test of the fused kernels if the options of all ranks allow fusing, and connects
/// the ranks for their messages and collectives. All ranks call it; the options may differ.
/// @param transport  the transport over `link`; it is aborted if this throws
/// @throws PeerError, NcclError, CudaError
void warm_up(Transport& transport, Link& link, const CommunicatorOptions& options) {
  const cuda::BesideCaptures beside;
  Transport& control = transport.control();
  const int rank = control.rank();
  const int size = control.size();
  const Path path = path_of(options, size);
  if (rank == 0) warn_if_blocking(path);
  try {
    std::vector<std::byte> own(static_cast<std::size_t>(size),
                               wants_self_test(control, path) ? kWantsSelfTest : std::byte{});
    for (int peer = 0; peer < size; ++peer) {
      if (peer != rank && control.reaches(peer) && nccl::exchanges_payload(rank, peer, path)) {
        own[peer] |= kWantsConnection;
      }
    }
    const std::vector<std::byte> theirs =
        nccl::all_to_all(control, own, Clock::now() + link.timeout);
    bool all_want_test = true;
    std::vector<int> peers;
    for (int peer = 0; peer < size; ++peer) {
      const std::byte both = own[peer] & theirs[peer];
      all_want_test = all_want_test && (both & kWantsSelfTest) != std::byte{};
      if ((both & kWantsConnection) != std::byte{}) peers.push_back(peer);
    }
    if (all_want_test) run_self_test(control, link, path);
    if (!peers.empty()) connect(link, peers);
    const bool sums = nccl::has_large_sums(path, options);
    const CollectiveUse use{path.ranks_per_vector(),
                            path.splits_transport || path.relays_agreed_buckets, sums,
                            path.subgroups};
    if (size > 1 && is_same_on_all_ranks(link, size, use.key())) {
      connect_collectives(transport, link, use);
    }
  } catch (const PeerError&) {
    transport.abort();
    throw;
  } catch (const std::exception& error) {
    announce_cannot_join(control, error);  // The abort may take longer than the others wait.
    transport.abort();
    throw;
  }
}

/// Makes all waits on the link call `interrupt`, which may be null.
void interrupt_by(Link& link, const std::function<void()>& interrupt) {
  link.interrupt = interrupt;
  link.comm->interrupt_by(interrupt);
}

/// Creates the transport over a link whose communicators have just been made, and warms it up.
std::shared_ptr<Transport> open_transport(const std::shared_ptr<Link>& link,
                                          std::shared_ptr<Transport> control,
                                          const CommunicatorOptions& options) {
  auto transport = nccl::make_transport(link, std::move(control));
  cuda::load_kernels();
  warm_up(*transport, *link, options);
  interrupt_by(*link, nullptr);
  return transport;
}

/// Creates the communicator on the current device, from an id that rank 0 sends over `control`.
std::shared_ptr<Transport> join_by_id(const std::shared_ptr<Transport>& control,
                                      milliseconds timeout, const CommunicatorOptions& options,
                                      const Comm::Patience& patience) {
  const std::shared_ptr<Link> link = make_link(timeout);
  const Greeting own{control->rank() == 0 ? unique_id() : UniqueId{},
                     channels_for(options, control->size())};
  const Greeting common = greet(*control, own, patience.deadline);
  link->channels = common.channels;
  link->comm = std::make_unique<Comm>(to_nccl(common.id), control->rank(), control->size(),
                                      common.channels.of_all, link->ending, patience);
  interrupt_by(*link, patience.interrupt);
  return open_transport(link, control, options);
}

/// The text of a transport has the number of the peer in the group.
std::string describe(const PeerError& error, const JobRanks& job_ranks) {
  const int peer = job_ranks.of(error.peer());
  if (peer == error.peer()) return error.what();
  return concat("rank ", peer,
                error.timed_out() ? " did not come in time" : " could not be reached");
}

using Join = std::function<std::shared_ptr<Transport>(const Comm::Patience&)>;

/// Returns the transport that `join` creates. If that fails, the other ranks learn of it at once
/// instead of timing out, and all blame the same ranks. They must agree through the store, because
/// a rank that closes its connections here may itself be a victim.
std::shared_ptr<Transport> join_over(Transport& control, milliseconds timeout,
                                     const CommunicatorOptions& options, const Join& join) {
  try {
    collective::FailurePoller poller(timeout);
    return join({Clock::now() + timeout, [&] { poller.poll(control); }});
  } catch (const PeerError& error) {
    control.abort();
    using Kind = collective::FaultReport::Kind;
    collective::FaultReport seen{error.timed_out() ? Kind::kTimedOut : Kind::kGone, {}, {}, true};
    collective::note_cause(error, seen);
    const JobRanks job_ranks(options.job_ranks);
    const TransportError verdict = collective::judge(
        control, {.seen = seen, .job_ranks = job_ranks}, timeout,
        concat("no NCCL group of ", control.size(), " ranks: ", describe(error, job_ranks)));
    control.stay_for_others(verdict.suspects());
    throw TransportError(verdict);
  } catch (const std::exception& error) {
    announce_cannot_join(control, error);
    control.abort();
    control.stay_for_others({control.rank()});
    throw;
  }
}

/// The store over TCP ends with rank 0, which hosts it. No verdict can then be written, but each
/// rank's copy of the store still has the reason why that rank gave up.
void throw_if_host_gave_up(Transport& control, const JobRanks& job_ranks) {
  if (!collective::somebody_failed(control)) return;
  const auto report = collective::parse_fault_report(
      control.store().get(collective::fault_report_key(0)).value_or(""), control.size());
  if (report && report->kind == collective::FaultReport::Kind::kGaveUp) {
    throw TransportError(concat("rank ", job_ranks.of(0), " gave up: ", report->detail), {0});
  }
}

/// The device of a communicator whose ranks are those of `control`.
int device_of(ncclComm_t comm, const Transport& control) {
  int rank = 0;
  int size = 0;
  int device = 0;
  nccl::check(ncclCommUserRank(comm, &rank), "ncclCommUserRank", comm);
  nccl::check(ncclCommCount(comm, &size), "ncclCommCount", comm);
  nccl::check(ncclCommCuDevice(comm, &device), "ncclCommCuDevice", comm);
  BYZCCL_CHECK(rank == control.rank() && size == control.size(), "rank ", control.rank(), " of ",
               control.size(), " is rank ", rank, " of ", size, " in the communicator");
  return device;
}

}  // namespace

std::size_t& nccl::warm_up_bytes() {
  static std::size_t bytes = std::size_t{32} << 20;
  return bytes;
}

UniqueId unique_id() {
  ncclUniqueId made;
  nccl::check(ncclGetUniqueId(&made), "ncclGetUniqueId");
  UniqueId id;
  std::memcpy(id.data(), &made, id.size());
  return id;
}

std::shared_ptr<Transport> nccl_transport(std::shared_ptr<Transport> control, milliseconds timeout,
                                          const CommunicatorOptions& options) {
  BYZCCL_CHECK(control != nullptr, "an NCCL transport needs a transport for its headers");
  return join_over(*control, timeout, options, [&](const Comm::Patience& patience) {
    return join_by_id(control, timeout, options, patience);
  });
}

std::shared_ptr<Transport> nccl_transport(ncclComm* comm, std::shared_ptr<Transport> control,
                                          milliseconds timeout,
                                          const CommunicatorOptions& options) {
  BYZCCL_CHECK(control != nullptr, "an NCCL transport needs a transport for its headers");
  BYZCCL_CHECK(comm != nullptr, "there is no communicator to split");
  return join_over(*control, timeout, options, [&](const Comm::Patience& patience) {
    const cuda::DeviceScope scope(device_of(comm, *control));
    // A split could share the abort flag of `comm`, and so be aborted without byzccl's knowledge.
    return join_by_id(control, timeout, options, patience);
  });
}

std::shared_ptr<Transport> nccl_transport(const UniqueId& id, int rank, int size,
                                          milliseconds timeout,
                                          const CommunicatorOptions& options) {
  BYZCCL_CHECK(size >= 1 && rank >= 0 && rank < size, "no rank ", rank, " of ", size);
  const std::shared_ptr<Link> link = make_link(timeout);
  std::shared_ptr<Transport> control;
  try {
    // Headers connect all pairs of ranks, so they get a communicator with few channels.
    link->comm = std::make_unique<Comm>(to_nccl(id), rank, size, nccl::channels_of_small_parent(),
                                        link->ending, Comm::Patience{Clock::now() + timeout});
    control = nccl::staged_control(link, rank, size);
  } catch (const PeerError& error) {
    throw TransportError(concat("no NCCL group of ", size, " ranks: ", error.what()));
  }
  const Join join = [&](const Comm::Patience& patience) {
    interrupt_by(*link, patience.interrupt);
    link->channels = greet(*control, {id, channels_for(options, size)}, patience.deadline).channels;
    link->of_all = link->comm->split(0, rank, link->channels.of_all, patience.deadline);
    return open_transport(link, control, options);
  };
  try {
    return join_over(*control, timeout, options, join);
  } catch (const TransportError&) {
    throw_if_host_gave_up(*control, JobRanks(options.job_ranks));
    throw;
  }
}

}  // namespace byzccl
