// SPDX-License-Identifier: MIT
#include "benchmarks/all_reduce_perf/rank.hpp"

#include <cuda_runtime_api.h>
#include <nccl.h>

#include <algorithm>
#include <byzccl/byzccl.hpp>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <functional>
#include <iterator>
#include <memory>
#include <optional>
#include <vector>

#include "benchmarks/all_reduce_perf/table.hpp"
#include "benchmarks/all_reduce_perf/tuning.hpp"
#include "benchmarks/all_reduce_perf/vectors.hpp"
#include "benchmarks/gpu/device.hpp"
#include "benchmarks/gpu/graph.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "kernels/fused/peer_control.hpp"

namespace byzccl::bench {
namespace {

using cuda::check;

void check_nccl(ncclResult_t result, const char* call) {
  if (result != ncclSuccess) throw Error(concat(call, " failed: ", ncclGetErrorString(result)));
}

/// Must be called before this process first uses NCCL.
void choose_device(const Options& options, int rank) {
  int devices = 0;
  check(cudaGetDeviceCount(&devices), "cudaGetDeviceCount");
  check(cudaSetDevice(rank % devices), "cudaSetDevice");
  if (options.ranks() <= devices || options.as_threads) return;
  setenv("NCCL_HOSTID", concat("byzccl-rank-", rank).c_str(), 0);
  setenv("NCCL_SOCKET_IFNAME", "lo", 0);
  setenv("NCCL_IB_DISABLE", "1", 0);
}

/// NCCL's own sums for the same ranks.
class PlainSum {
 public:
  PlainSum(const UniqueId& id, int rank, int size) {
    ncclUniqueId theirs;
    static_assert(sizeof(theirs) == sizeof(id));
    std::memcpy(&theirs, id.data(), sizeof(theirs));
    check_nccl(ncclCommInitRank(&comm_, size, theirs, rank), "ncclCommInitRank");
  }
  ~PlainSum() { ncclCommDestroy(comm_); }
  PlainSum(const PlainSum&) = delete;
  PlainSum& operator=(const PlainSum&) = delete;

  void all_reduce(void* x, std::int64_t d, DType dtype, cudaStream_t stream) const {
    check_nccl(
        ncclAllReduce(x, x, static_cast<std::size_t>(d), type_of(dtype), ncclSum, comm_, stream),
        "ncclAllReduce");
  }

  /// Sums x [ranks, part] into out [part].
  void reduce_scatter(const void* x, void* out, std::size_t part, DType dtype,
                      cudaStream_t stream) const {
    check_nccl(ncclReduceScatter(x, out, part, type_of(dtype), ncclSum, comm_, stream),
               "ncclReduceScatter");
  }

 private:
  static ncclDataType_t type_of(DType dtype) {
    switch (dtype) {
      case DType::kFloat16:
        return ncclFloat16;
      case DType::kBFloat16:
        return ncclBfloat16;
      case DType::kFloat64:
        return ncclFloat64;
      case DType::kFloat32:
        break;
    }
    return ncclFloat32;
  }

  ncclComm_t comm_ = nullptr;
};

CommunicatorOptions communicator_options(const Options& options) {
  CommunicatorOptions chosen = options.setting().options;
  chosen.algorithm = options.algorithm;
  chosen.fused = options.fused;
  chosen.fused_table = options.fused_table;
  chosen.integrity = options.integrity;
  chosen.timeout = std::chrono::seconds(options.timeout_seconds);
  chosen.planned = options.planned;
  chosen.expects_reduce_scatter = options.scatters;
  return chosen;
}

/// What a new training job would pass with its gradients.
Ballot new_ballot(const Setting& setting) {
  Ballot ballot = setting.make_ballot();
  if (setting.widens) ballot.budget = std::make_shared<StepBudget>();
  ballot.checks_result = setting.widens;  // Only the recipe against faults widens.
  return ballot;
}

/// One rank: its communicators, and the measurement of one size.
class Rank {
 public:
  Rank(const Options& options, Meeting& meeting, int rank)
      : options_(options),
        meeting_(meeting),
        rank_(rank),
        rule_(Rule::parse(options.rule)),
        communicator_(connect(), communicator_options(options)),
        sum_(id(1), rank, options.ranks()) {
    communicator_.use_stream(stream_.get());
    if (options.registered) {
      registered_ = communicator_.allocate(static_cast<std::size_t>(options.max_bytes));
    }
  }

  /// Measures one size and stores the result in this rank's Meeting::Note.
  void measure(std::int64_t bytes) {
    const std::int64_t d = options_.elements(bytes);
    const DType dtype = options_.dtype;
    const std::vector<Vector> x = make_vectors(options_, d);
    const Vector& own = x[static_cast<std::size_t>(rank_)];
    const std::shared_ptr<void> device =
        registered_ ? registered_ : cuda::allocate(own.size(), stream_.get());
    Meeting::Note& note = meeting_.note(rank_);
    const bool scatters = options_.scatters;
    const auto part = static_cast<std::size_t>(scatters ? d / options_.ranks() : d);
    const std::shared_ptr<void> out =
        scatters ? cuda::allocate(part * size_of(dtype), stream_.get()) : device;
    Ballot ballot = new_ballot(options_.setting());
    ballot.discards_input = scatters;  // as under FSDP2
    const auto robust = [&] {
      if (ballot.budget) ballot.budget->begin_step();
      Pending call =
          scatters ? communicator_.reduce_scatter(device.get(), out.get(), d, dtype, rule_, ballot)
                   : communicator_.all_reduce(device.get(), d, dtype, rule_, nullptr, ballot);
      call.wait();
      return call;
    };
    note.wrong = -1;
    if (options_.check) {
      upload(own, device.get());
      const Report report = robust().report();
      Vector got(part * size_of(dtype));
      download(out.get(), got);
      note.wrong = count_wrong(options_, x, report, got, scatters ? rank_ * part : 0);
    }
    upload(own, device.get());
    note.seconds = time(robust);
    upload(own, device.get());
    note.sum_seconds = time([&] {
      if (scatters) {
        sum_.reduce_scatter(device.get(), out.get(), part, dtype, stream_.get());
      } else {
        sum_.all_reduce(device.get(), d, dtype, stream_.get());
      }
    });
    meeting_.arrive();
  }

 private:
  UniqueId& id(int communicator) {
    if (rank_ == 0) meeting_.id(communicator) = unique_id();
    meeting_.arrive();
    return meeting_.id(communicator);
  }

  std::shared_ptr<Transport> connect() {
    return nccl_transport(id(0), rank_, options_.ranks(), kNcclTimeout,
                          communicator_options(options_));
  }

  void upload(const Vector& from, void* to) const {
    if (from.empty()) return;
    check(cudaMemcpyAsync(to, from.data(), from.size(), cudaMemcpyHostToDevice, stream_.get()),
          "cudaMemcpyAsync");
    check(cudaStreamSynchronize(stream_.get()), "cudaStreamSynchronize");
  }

  void download(const void* from, Vector& to) const {
    if (to.empty()) return;
    check(cudaMemcpyAsync(to.data(), from, to.size(), cudaMemcpyDeviceToHost, stream_.get()),
          "cudaMemcpyAsync");
    check(cudaStreamSynchronize(stream_.get()), "cudaStreamSynchronize");
  }

  /// Returns the seconds per call. All ranks start together and enqueue the calls back to back.
  double time(const std::function<void()>& call) const {
    for (int i = 0; i < options_.warmup; ++i) call();
    check(cudaStreamSynchronize(stream_.get()), "cudaStreamSynchronize");
    const auto calls = [&] {
      for (int i = 0; i < options_.iterations; ++i) call();
    };
    std::optional<Graph> graph;
    if (options_.graph_launches > 0) graph.emplace(stream_.get(), calls);
    meeting_.arrive();
    const auto begin = std::chrono::steady_clock::now();
    if (!graph) calls();
    for (int i = 0; i < options_.graph_launches; ++i) graph->launch(stream_.get());
    check(cudaStreamSynchronize(stream_.get()), "cudaStreamSynchronize");
    const std::chrono::duration<double> took = std::chrono::steady_clock::now() - begin;
    communicator_.poll();
    return took.count() / options_.iterations / std::max(1, options_.graph_launches);
  }

  const Options& options_;
  Meeting& meeting_;
  const int rank_;
  const Rule rule_;
  const cuda::Stream stream_;
  Communicator communicator_;
  const PlainSum sum_;
  std::shared_ptr<void> registered_;  // one buffer for all sizes; null: each size uses plain memory
};

/// Combines the results of all ranks, taking the times of the slowest.
Meeting::Note worst(Meeting& meeting, int ranks) {
  Meeting::Note all = meeting.note(0);
  for (int rank = 1; rank < ranks; ++rank) {
    const Meeting::Note& note = meeting.note(rank);
    all.seconds = std::max(all.seconds, note.seconds);
    all.sum_seconds = std::max(all.sum_seconds, note.sum_seconds);
    all.wrong += note.wrong;
  }
  return all;
}

std::vector<Meeting::Note> measure_sizes(const Options& options, Meeting& meeting, int rank) {
  Rank measured(options, meeting, rank);
  std::vector<Meeting::Note> notes;
  std::unique_ptr<Table> table;
  if (rank == 0) table = std::make_unique<Table>(options);
  long long wrong = 0;
  for (const std::int64_t bytes : options.sizes()) {
    measured.measure(bytes);
    const Meeting::Note note = worst(meeting, options.ranks());
    if (options.check) wrong += note.wrong;
    if (table) table->add(bytes, note);
    notes.push_back(note);
    meeting.arrive();
  }
  if (wrong > 0) throw Error(concat(wrong, " elements were wrong"));
  return notes;
}

/// Returns an empty table if the file does not exist.
FusedTable read_table(const std::string& name) {
  std::ifstream file(name);
  return FusedTable::parse(std::string(std::istreambuf_iterator<char>(file), {}), name);
}

void tune(const Options& options, Meeting& meeting, int rank) {
  FusedTable table = read_table(options.tune);
  std::vector<TimedPaths> sizes;
  for (const std::int64_t bytes : options.sizes()) sizes.push_back({bytes, {}});
  for (const FusedPath path : {FusedPath::kMessages, FusedPath::kOneShot, FusedPath::kKernel}) {
    const bool one_shot = path == FusedPath::kOneShot;
    if (one_shot && options.algorithm == Algorithm::kRing) continue;
    Options way = options;
    way.fused = path == FusedPath::kMessages ? Fused::kNever : Fused::kRequire;
    way.fused_table =
        concat(options.ranks(), " ", to_text(options.algorithm), " 0 ", to_text(path));
    const auto most = static_cast<std::int64_t>(kernels::kOneShotBytes);
    if (one_shot) way.max_bytes = std::min(options.max_bytes, most);
    if (rank == 0) std::printf("# path: %s\n", std::string(to_text(path)).c_str());
    try {
      const std::vector<Meeting::Note> notes = measure_sizes(way, meeting, rank);
      for (std::size_t k = 0; k < notes.size(); ++k) sizes[k].seconds[path] = notes[k].seconds;
    } catch (const InvalidArgument& error) {  // thrown on every rank
      if (rank == 0) std::printf("# %s\n", error.what());
    }
  }
  if (rank != 0) return;
  table.replace(fastest_paths(options.ranks(), options.algorithm, sizes));
  std::ofstream file(options.tune);
  file << "# by byzccl_all_reduce_perf --tune, with " << options.rule << "\n" << table.text();
  if (!file.flush()) throw Error(concat("cannot write ", options.tune));
  std::printf("# %s:\n%s", options.tune.c_str(), table.text().c_str());
}

}  // namespace

int measure_as_rank(const Options& options, Meeting& meeting, int rank) {
  if (!has_device()) {
    if (rank == 0) std::printf("No GPU: nothing was measured.\n");
    meeting.arrive();
    return kNothingRun;
  }
  choose_device(options, rank);
  if (options.tune.empty()) {
    measure_sizes(options, meeting, rank);
  } else {
    tune(options, meeting, rank);
  }
  return 0;
}

}  // namespace byzccl::bench
