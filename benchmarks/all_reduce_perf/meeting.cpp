// SPDX-License-Identifier: MIT
#include "benchmarks/all_reduce_perf/meeting.hpp"

#include <pthread.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <byzccl/error.hpp>
#include <cstdio>
#include <cstring>
#include <exception>
#include <memory>
#include <string>
#include <thread>
#include <vector>

namespace byzccl::bench {

/// A barrier and a value for each rank of the job, in memory that forked processes share.
class Meeting::Page {
 public:
  explicit Page(const Options& options)
      : bytes_(sizeof(pthread_barrier_t) + kMaxBytes * options.job_ranks()),
        memory_(mmap(nullptr, bytes_, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0)) {
    if (memory_ == MAP_FAILED) throw Error("mmap failed");
    pthread_barrierattr_t shared;
    pthread_barrierattr_init(&shared);
    pthread_barrierattr_setpshared(&shared, PTHREAD_PROCESS_SHARED);
    pthread_barrier_init(barrier(), &shared, static_cast<unsigned>(options.ranks_per_process()));
    pthread_barrierattr_destroy(&shared);
  }
  /// The barrier is not destroyed: that would wait for ranks that were killed in it.
  ~Page() { munmap(memory_, bytes_); }
  Page(const Page&) = delete;
  Page& operator=(const Page&) = delete;

  void arrive() { pthread_barrier_wait(barrier()); }
  char* values() { return static_cast<char*>(memory_) + sizeof(pthread_barrier_t); }

 private:
  pthread_barrier_t* barrier() { return static_cast<pthread_barrier_t*>(memory_); }

  const std::size_t bytes_;
  void* const memory_;
};

Meeting::Meeting(const Options& options, Page& page, Processes* processes, int local_rank)
    : options_(options),
      page_(page),
      processes_(processes),
      local_rank_(local_rank),
      job_rank_(options.launch.rank * options.ranks_per_process() + local_rank),
      watchdog_(concat("rank ", job_rank_)) {}

void Meeting::gather_bytes(const void* own, std::size_t bytes, void* all) {
  char* const values = page_.values();
  std::memcpy(values + job_rank_ * bytes, own, bytes);
  page_.arrive();
  if (processes_ != nullptr && local_rank_ == 0) {
    const std::string ours(values + job_rank_ * bytes, options_.ranks_per_process() * bytes);
    const std::string theirs = processes_->all_gather(ours);
    theirs.copy(values, theirs.size());
  }
  page_.arrive();
  std::memcpy(all, values, options_.job_ranks() * bytes);
  page_.arrive();
}

void Meeting::fail(const std::string& message) const {
  print_error(concat("rank ", job_rank_), message);
  if (processes_ != nullptr) processes_->abort(1);
  _exit(1);
}

namespace {

std::unique_ptr<Processes> meet_processes(const Options& options) {
  const Launch& launch = options.launch;
  if (launch.size == 1) return nullptr;
  Watchdog watchdog(concat("process ", launch.rank));
  // The meeting over TCP gives up a little earlier, and with a reason.
  watchdog.expect(concat("the meeting of ", launch.size, " processes"),
                  options.timeout_seconds + 10.0);
  std::unique_ptr<Processes> processes;
  if (launch.supports_mpi && !options.avoids_mpi) processes = meet_over_mpi(launch);
  if (!processes && launch.master_address.empty()) {
    throw Error(concat("cannot meet the other processes of a job of ", launch.size,
                       ": set MASTER_ADDR to the host of the first one",
                       launch.supports_mpi ? ", or use a build with the launcher's MPI" : ""));
  }
  if (!processes)
    processes = meet_over_tcp(launch, options.port, std::chrono::seconds(options.timeout_seconds));

  const std::size_t signature = options.signature();
  const std::string own(reinterpret_cast<const char*>(&signature), sizeof signature);
  const std::string all = processes->all_gather(own);
  for (int process = 1; process < launch.size; ++process) {
    if (all.compare(process * own.size(), own.size(), all, 0, own.size()) == 0) continue;
    processes->finish();
    throw Error(concat("processes 0 and ", process, " were started with different options"));
  }
  return processes;
}

int run_rank(const Options& options, Meeting::Page& page, Processes* processes, int local_rank,
             const RankFunction& fn) {
  Meeting meeting(options, page, processes, local_rank);
  try {
    const int status = fn(meeting);
    // The first exit with an error ends the others, which must have printed everything by then.
    meeting.watchdog().expect("the wait for the other ranks", 2.0 * options.timeout_seconds);
    meeting.barrier();
    if (processes != nullptr && local_rank == 0) processes->finish();
    return status;
  } catch (const std::exception& error) {
    meeting.fail(error.what());
  }
}

/// The first rank runs in the main thread, which alone may call MPI.
int run_threads(const Options& options, Meeting::Page& page, const RankFunction& fn) {
  std::unique_ptr<Processes> processes;
  try {
    processes = meet_processes(options);
  } catch (const std::exception& error) {
    exit_with_error(concat("process ", options.launch.rank), error.what());
  }
  std::vector<std::jthread> threads;
  for (int local_rank = 1; local_rank < options.ranks_per_process(); ++local_rank) {
    threads.emplace_back(
        [&, local_rank] { run_rank(options, page, processes.get(), local_rank, fn); });
  }
  return run_rank(options, page, processes.get(), 0, fn);
}

/// If one child fails, the others are killed, because they would wait for it at the barrier.
int wait_for(std::vector<pid_t> children) {
  for (std::size_t left = children.size(); left > 0; --left) {
    int status = 0;
    const pid_t ended = wait(&status);
    std::erase(children, ended);
    if (WIFEXITED(status) && WEXITSTATUS(status) == 0) continue;
    for (const pid_t child : children) kill(child, SIGKILL);
    while (wait(nullptr) > 0) {
    }
    if (WIFSIGNALED(status)) std::fprintf(stderr, "a rank ended by signal %d\n", WTERMSIG(status));
    return WIFEXITED(status) ? WEXITSTATUS(status) : 1;
  }
  return 0;
}

int run_children(const Options& options, Meeting::Page& page, const RankFunction& fn) {
  std::fflush(nullptr);  // otherwise each child repeats the buffered output
  std::vector<pid_t> children;
  for (int local_rank = 0; local_rank < options.ranks_per_process(); ++local_rank) {
    const pid_t child = fork();
    if (child < 0) {
      for (const pid_t started : children) kill(started, SIGKILL);
      throw Error("fork failed");
    }
    if (child == 0) {
      prctl(PR_SET_PDEATHSIG, SIGKILL);  // No rank may keep its GPU after the program was killed.
      const int status = run_rank(options, page, nullptr, local_rank, fn);
      std::fflush(nullptr);
      _exit(status);
    }
    children.push_back(child);
  }
  return wait_for(std::move(children));
}

}  // namespace

int run_ranks(const Options& options, const RankFunction& fn) {
  Meeting::Page page(options);
  return options.as_threads ? run_threads(options, page, fn) : run_children(options, page, fn);
}

}  // namespace byzccl::bench
