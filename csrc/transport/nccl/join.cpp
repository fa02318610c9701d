// SPDX-License-Identifier: MIT
// The rendezvous in which ranks create a common NCCL communicator, and the work that it does ahead
// of the first reduction. That reduction usually runs in a backward pass, when device memory is
// scarcest and other NCCL communicators are busy.
//
// 1. The transport loads all kernels, because a first launch can wait for the whole device.
// 2. It tests the fused kernels before it chooses the channels. If they pass, it connects no pairs.
// 3. Otherwise it connects the ranks that its options need, and runs its collectives once, because
//    NCCL allocates on first use and cannot reclaim torch's cache.
//
// NCCL's own threads do not use CUDA's relaxed capture mode, so creating or closing a communicator
// can invalidate a graph capture on any thread.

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
#include "csrc/faults/faults.hpp"
#include "csrc/faults/peer_errors.hpp"
#include "csrc/faults/report_reader.hpp"
#include "csrc/path/resolve.hpp"
#include "csrc/transport/nccl/all_to_all.hpp"
#include "csrc/transport/nccl/join_watch.hpp"
#include "csrc/transport/nccl/nccl_transport.hpp"
#include "csrc/transport/nccl/staged_control.hpp"

namespace byzccl {
namespace {

using nccl::Comm;
using nccl::JoinWatch;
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
constexpr std::byte kFusesOverPcie{4};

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

/// The bits that tell the peers when this rank would fuse.
std::byte wish_to_fuse(const Transport& control, const Path& path) {
  for (int peer = 0; peer < control.size(); ++peer) {
    if (peer != control.rank() && !control.reaches(peer)) return {};
  }
  if (!path.may_fuse) return {};
  return path.fused == Fused::kRequire ? kWantsSelfTest | kFusesOverPcie : kWantsSelfTest;
}

/// The FusedReducer keeps the outcome, which is the same on all ranks.
bool passes_self_test(Transport& control, Link& link, const Path& path, bool needs_nvlink) {
  std::vector<std::byte> gathered;
  const auto gather = [&](std::span<const std::byte> own) {
    gathered =
        nccl::all_gather(control, own, Clock::now() + link.timeout + cuda::self_test_limit());
    return std::span<const std::byte>(gathered);
  };
  return cuda::passes_self_test(*link.fused, path.timeout, needs_nvlink, gather, path.job_ranks);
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
  constexpr int kMostVoters = 256;  // as in a rule
  const auto row_bytes = [](int ranks) -> std::size_t { return ranks <= kMostVoters ? 8192 : 32; };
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
  path.warn({"blocking-nccl",
             "NCCL_COMM_BLOCKING=1 makes NCCL's calls block, so byzccl's timeout does "
             "not apply to them, and a lost rank can hang the others: unset it"});
}

/// What the ranks have found out before they create the communicator for their vectors.
struct Needs {
  std::vector<int> peers;  ///< those with which this rank exchanges messages
  bool fuses = false;      ///< whether the fused kernels have passed their test
};

/// Loads the kernels, tests the fused ones if the options of all ranks allow fusing, and lowers the
/// link's channels if they pass. All ranks call it; the options may differ.
/// @throws PeerError, CudaError
Needs find_needs(Transport& control, Link& link, const CommunicatorOptions& options) {
  const int rank = control.rank();
  const int size = control.size();
  link.fused = cuda::make_fused(rank, size, link.timeout, link.streams);
  link.streams->set_fused(link.fused);
  cuda::load_kernels();
  const cuda::BesideCaptures beside;
  const Path path = path_of(options, size);
  if (rank == 0) warn_if_blocking(path);
  std::vector<std::byte> own(static_cast<std::size_t>(size), wish_to_fuse(control, path));
  for (int peer = 0; peer < size; ++peer) {
    if (peer != rank && control.reaches(peer) && nccl::exchanges_payload(rank, peer, path)) {
      own[peer] |= kWantsConnection;
    }
  }
  const std::vector<std::byte> theirs = nccl::all_to_all(control, own, Clock::now() + link.timeout);
  std::byte of_all = kWantsSelfTest | kFusesOverPcie;
  Needs needs;
  for (int peer = 0; peer < size; ++peer) {
    const std::byte both = own[peer] & theirs[peer];
    of_all &= both;
    if ((both & kWantsConnection) != std::byte{}) needs.peers.push_back(peer);
  }
  const auto all_say = [&](std::byte bit) { return (of_all & bit) != std::byte{}; };
  needs.fuses =
      all_say(kWantsSelfTest) && passes_self_test(control, link, path, !all_say(kFusesOverPcie));
  if (needs.fuses) link.channels.of_all = link.channels.if_fused;
  return needs;
}

/// Connects the ranks for their messages and collectives. All ranks call it.
/// @param transport  the transport over `link`
/// @throws PeerError, NcclError, CudaError
void warm_up(Transport& transport, Link& link, const CommunicatorOptions& options,
             const Needs& needs) {
  const cuda::BesideCaptures beside;
  const int size = transport.size();
  if (needs.fuses) {
    // NCCL connects for a call that cannot be fused when that first runs, which is never in a CUDA
    // graph. Fused calls need only the small sum that checks a model's results. The C API checks
    // none, and has already spent memory on its headers.
    const bool has_headers = link.of_all != 0;
    if (size > 1 && !has_headers) is_same_on_all_ranks(link, size, 0);
    return;
  }
  if (!needs.peers.empty()) connect(link, needs.peers);
  const Path path = path_of(options, size);
  const bool sums = nccl::has_large_sums(path, options);
  const CollectiveUse use{path.ranks_per_vector(),
                          path.splits_transport || path.relays_agreed_buckets, sums,
                          path.subgroups};
  if (size > 1 && is_same_on_all_ranks(link, size, use.key())) {
    connect_collectives(transport, link, use);
  }
}

/// Makes all waits on the link call `interrupt`, which may be null.
void interrupt_by(Link& link, const std::function<void()>& interrupt) {
  link.streams->interrupt_by(interrupt);
  if (link.comm) link.comm->interrupt_by(interrupt);
}

/// Creates the transport over a link whose communicators have just been made, and warms it up.
std::shared_ptr<Transport> open_transport(const std::shared_ptr<Link>& link,
                                          std::shared_ptr<Transport> control,
                                          const CommunicatorOptions& options, const Needs& needs) {
  auto transport = nccl::make_transport(link, std::move(control));
  warm_up(*transport, *link, options, needs);
  interrupt_by(*link, nullptr);
  return transport;
}

/// One rank's attempt to join the others.
struct Attempt {
  std::shared_ptr<Link> link;  ///< null until it is made
  JoinWatch watch;

  std::function<void()> interrupt() {
    return [this] { watch.poll(); };
  }
};

/// Creates the communicator on the current device, from an id that rank 0 sends over `control`.
std::shared_ptr<Transport> join_by_id(const std::shared_ptr<Transport>& control,
                                      milliseconds timeout, const CommunicatorOptions& options,
                                      Attempt& attempt) {
  const Deadline deadline = Clock::now() + timeout;
  const std::shared_ptr<Link>& link = attempt.link = make_link(timeout);
  const Greeting own{control->rank() == 0 ? unique_id() : UniqueId{},
                     channels_for(options, control->size())};
  const Greeting common = greet(*control, own, deadline);
  attempt.watch.watch_peers();
  link->channels = common.channels;
  interrupt_by(*link, attempt.interrupt());
  const Needs needs = find_needs(*control, *link, options);
  link->comm = std::make_unique<Comm>(to_nccl(common.id), control->rank(), control->size(),
                                      link->channels.of_all, link->ending,
                                      Comm::Patience{Clock::now() + timeout, attempt.interrupt()});
  interrupt_by(*link, attempt.interrupt());
  return open_transport(link, control, options, needs);
}

/// The text of a transport has the number of the peer in the group.
std::string describe(const PeerError& error, const JobRanks& job_ranks) {
  const int peer = job_ranks.of(error.peer());
  if (peer == error.peer()) return error.what();
  return concat("rank ", peer,
                error.timed_out() ? " did not come in time" : " could not be reached");
}

/// All ranks were required, so the report also accuses every rank that stays silent.
collective::FaultReport report_of(const PeerError& error, const JoinWatch& watch) {
  using Kind = collective::FaultReport::Kind;
  collective::FaultReport seen{error.timed_out() ? Kind::kTimedOut : Kind::kGone, {}, {}, true};
  collective::note_cause(error, seen);
  // After the watch's own abort, every connection looks closed.
  if (!error.timed_out() && error.peer() != PeerError::kAny && !watch.has_found_failure()) {
    seen.peers = {error.peer()};
  }
  return seen;
}

/// Aborts what exists of the transport, and lets the other ranks read the store.
void leave(Transport& control, const Attempt& attempt, const std::vector<int>& suspects) {
  Link* const link = attempt.link.get();
  if (link != nullptr) link->streams->peer_kernels()->abort();  // They may hold the streams.
  control.abort();
  if (link != nullptr && link->comm) link->comm->abort();
  control.stay_for_others(suspects);
}

using Join = std::function<std::shared_ptr<Transport>(Attempt&)>;

/// Returns the transport that `join` creates. If that fails, the other ranks learn of it at once
/// instead of timing out, and all blame the same ranks. They must agree through the store, because
/// a rank that closes its connections here may itself be a victim. A rank writes there before it
/// aborts NCCL, which may take longer than the others wait.
std::shared_ptr<Transport> join_over(Transport& control, nccl::Carrier carrier,
                                     milliseconds timeout, const CommunicatorOptions& options,
                                     const Join& join) {
  Attempt attempt{nullptr, {control, carrier, timeout}};
  JoinWatch& watch = attempt.watch;
  const auto agree_on = [&](const PeerError& error) {
    watch.stop();
    const JobRanks job_ranks(options.job_ranks);
    TransportError verdict = collective::judge(
        control, {.seen = report_of(error, watch), .job_ranks = job_ranks}, timeout,
        concat("no NCCL group of ", control.size(), " ranks: ", describe(error, job_ranks)));
    leave(control, attempt, verdict.suspects());
    return verdict;
  };
  try {
    std::shared_ptr<Transport> transport = join(attempt);
    watch.finish();
    return transport;
  } catch (const PeerError& error) {
    throw agree_on(error);
  } catch (const std::exception& error) {
    // NCCL also fails with an error of CUDA, if it maps the memory of a rank that has just died.
    const bool is_of_nccl = dynamic_cast<const NcclError*>(&error) != nullptr;
    if (is_of_nccl && (watch.has_found_failure() || watch.has_dead_peer())) {
      throw agree_on(collective::NetworkError(error.what()));
    }
    watch.stop();
    announce_failure(control, concat("it cannot join the NCCL group: ", error.what()));
    leave(control, attempt, {control.rank()});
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
  return join_over(*control, nccl::Carrier::kHost, timeout, options, [&](Attempt& attempt) {
    return join_by_id(control, timeout, options, attempt);
  });
}

std::shared_ptr<Transport> nccl_transport(ncclComm* comm, std::shared_ptr<Transport> control,
                                          milliseconds timeout,
                                          const CommunicatorOptions& options) {
  BYZCCL_CHECK(control != nullptr, "an NCCL transport needs a transport for its headers");
  BYZCCL_CHECK(comm != nullptr, "there is no communicator to split");
  return join_over(*control, nccl::Carrier::kHost, timeout, options, [&](Attempt& attempt) {
    const cuda::DeviceScope scope(device_of(comm, *control));
    // A split could share the abort flag of `comm`, and so be aborted without byzccl's knowledge.
    return join_by_id(control, timeout, options, attempt);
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
                                        link->ending, Comm::Patience{Clock::now() + timeout},
                                        Comm::Groups::kMayBeOpen);
    control = nccl::staged_control(link, rank, size);
  } catch (const PeerError& error) {
    throw TransportError(concat("no NCCL group of ", size, " ranks: ", error.what()));
  }
  const Join join = [&](Attempt& attempt) {
    attempt.link = link;
    interrupt_by(*link, attempt.interrupt());
    link->channels =
        greet(*control, {id, channels_for(options, size)}, Clock::now() + timeout).channels;
    const Needs needs = find_needs(*control, *link, options);
    link->of_all = link->comm->split(0, rank, link->channels.of_all, Clock::now() + timeout);
    return open_transport(link, control, options, needs);
  };
  try {
    return join_over(*control, nccl::Carrier::kNccl, timeout, options, join);
  } catch (const TransportError&) {
    throw_if_host_gave_up(*control, JobRanks(options.job_ranks));
    throw;
  }
}

}  // namespace byzccl
