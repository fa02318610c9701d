// SPDX-License-Identifier: MIT
#include <byzccl/launcher.hpp>

#include <byzccl/error.hpp>
#include <charconv>
#include <cstdlib>
#include <functional>
#include <limits>
#include <sstream>
#include <string_view>
#include <utility>

namespace byzccl {
namespace launcher {
namespace {

/// The variables of one launcher. "" stands for one that it does not have.
struct Names {
  const char* rank;
  const char* size;
  const char* local_rank;
  const char* local_size;
};

constexpr Names kTorch{"RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE"};
/// SLURM_NTASKS would not do, because the script of sbatch has it too, with SLURM_PROCID=0.
constexpr Names kSrun{"SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID", ""};
constexpr Names kHydra{"PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"};
constexpr Names kPals{"PMI_RANK", "PMI_SIZE", "PMI_LOCAL_RANK", "PMI_LOCAL_SIZE"};
constexpr Names kOpenMpi{"OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE",
                         "OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"};
constexpr Names kMvapich{"MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_SIZE", "MV2_COMM_WORLD_LOCAL_RANK",
                         "MV2_COMM_WORLD_LOCAL_SIZE"};

template <class T>
T parse_number(std::string_view text, const char* name, T least, T most) {
  T number = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), number);
  const bool is_number = error == std::errc() && end == text.data() + text.size();
  BYZCCL_CHECK(is_number && number >= least && number <= most, name, " must be an integer from ",
               least, " to ", most, ", got \"", text.substr(0, 40), "\"");
  return number;
}

/// Returns gpu07-ib for "gpu[07-09,12]-ib,login". A name may have several ranges.
std::string first_host(std::string_view nodes) {
  std::string host;
  for (std::size_t at = 0; at < nodes.size() && nodes[at] != ','; ++at) {
    if (nodes[at] != '[') {
      host += nodes[at];
      continue;
    }
    const std::size_t close = nodes.find(']', at);
    BYZCCL_CHECK(close != std::string_view::npos, "SLURM_STEP_NODELIST lacks a \"]\": \"",
                 nodes.substr(0, 40), "\"");
    host += nodes.substr(at + 1, nodes.find_first_of("-,]", at) - at - 1);
    at = close;
  }
  return host;
}

/// Returns the entry of `node` in a list such as "4(x2),3", which stands for 4, 4, 3.
int tasks_on_node(const std::string& list, int node) {
  constexpr const char* kName = "each count in SLURM_STEP_TASKS_PER_NODE";
  constexpr int kMost = std::numeric_limits<int>::max();
  std::istringstream entries(list);
  int left = node;
  for (std::string entry; std::getline(entries, entry, ',');) {
    const std::size_t open = entry.ends_with(')') ? entry.find("(x") : std::string::npos;
    const int tasks = parse_number(entry.substr(0, open), kName, 1, kMost);
    if (open == std::string::npos) {
      left -= 1;
    } else {
      left -= parse_number(entry.substr(open + 2, entry.size() - open - 3), kName, 1, kMost);
    }
    if (left < 0) return tasks;
  }
  throw InvalidArgument(concat("SLURM_STEP_TASKS_PER_NODE has no entry for SLURM_NODEID=", node));
}

bool has_same_place(const Launch& one, const Launch& other) {
  return one.rank == other.rank && one.size == other.size;
}

class Reader {
 public:
  /// `text` returns a variable's value, or "" if it is not set.
  explicit Reader(std::function<std::string(const char*)> text) : text_(std::move(text)) {}

  Launch read() const {
    Launch launch = innermost();
    if (launch.size == 1) launch.local_size = 1;
    if (launch.local_size == 1) launch.local_rank = launch.local_rank.value_or(0);
    launch.master_address = text_("MASTER_ADDR");
    if (launch.launcher == Launcher::kSlurm) {
      if (launch.master_address.empty())
        launch.master_address = first_host(text_("SLURM_STEP_NODELIST"));
      launch.master_port = port_of_step();
    }
    if (launch.master_address.empty() && launch.local_size == launch.size)
      launch.master_address = "127.0.0.1";
    if (launch.launcher != Launcher::kNone)
      launch.master_port = number("MASTER_PORT", 1, 65'535).value_or(launch.master_port);
    return launch;
  }

 private:
  bool has(const char* name) const { return !text_(name).empty(); }

  template <class T>
  std::optional<T> number(const char* name, T least, T most = std::numeric_limits<T>::max()) const {
    if (!has(name)) return std::nullopt;
    return parse_number(text_(name), name, least, most);
  }

  std::optional<Launch> place(Launcher launcher, const Names& names) const {
    if (!has(names.rank) || !has(names.size)) return std::nullopt;
    Launch launch{.launcher = launcher, .size = *number(names.size, 1)};
    launch.rank = *number(names.rank, 0, launch.size - 1);
    launch.local_size = number(names.local_size, 1, launch.size);
    launch.local_rank = number(names.local_rank, 0, launch.local_size.value_or(launch.size) - 1);
    return launch;
  }

  std::optional<Launch> of_srun() const {
    std::optional<Launch> launch = place(Launcher::kSlurm, kSrun);
    if (!launch) return launch;
    const std::string counts = text_("SLURM_STEP_TASKS_PER_NODE");
    if (const std::optional<int> node = number("SLURM_NODEID", 0); node && !counts.empty())
      launch->local_size = tasks_on_node(counts, *node);
    launch->supports_mpi = has("PMIX_RANK");
    return launch;
  }

  std::optional<Launch> of_mpirun() const {
    const Names& pmi = has(kPals.local_rank) ? kPals : kHydra;
    for (const Names* const names : {&kOpenMpi, &kMvapich, &pmi}) {
      std::optional<Launch> launch = place(Launcher::kMpirun, *names);
      if (!launch) continue;
      if (names == &pmi && !launch->local_rank) {  // `srun --mpi=pmi2` sets these two as well.
        const std::optional<Launch> step = of_srun();
        if (step && has_same_place(*step, *launch)) return std::nullopt;
      }
      launch->supports_mpi = true;
      return launch;
    }
    return std::nullopt;
  }

  Launch innermost() const {
    const bool is_torchrun = has("TORCHELASTIC_RUN_ID");
    std::optional<Launch> own =
        place(is_torchrun ? Launcher::kTorchrun : Launcher::kManual, kTorch);
    if (own) own->launcher_has_store = text_("TORCHELASTIC_USE_AGENT_STORE") == "True";
    if (own && is_torchrun) return *own;
    std::optional<Launch> outer = of_mpirun();
    if (!outer) outer = of_srun();
    // Task 0 of `srun --pty bash` is an interactive shell, whose programs no other task runs.
    if (outer && outer->launcher == Launcher::kSlurm && outer->rank == 0 && has("SLURM_PTY_PORT"))
      return own.value_or(Launch{});
    if (!own && !outer) refuse_incomplete_sets();
    if (!own) return outer.value_or(Launch{});
    if (!outer) return *own;
    if (has_same_place(*own, *outer)) {  // A script has copied the launcher's variables.
      if (own->local_rank) outer->local_rank = own->local_rank;
      if (own->local_size) outer->local_size = own->local_size;
      return *outer;
    }
    // They may be those of a container in which mpirun runs, or of a launcher that mpirun runs.
    BYZCCL_CHECK(outer->launcher != Launcher::kMpirun,
                 "RANK and WORLD_SIZE make this process rank ", own->rank, " of ", own->size,
                 ", but mpirun's variables make it rank ", outer->rank, " of ", outer->size,
                 "; unset those that do not apply");
    return *own;
  }

  /// Without this check, each process of such a job would run alone.
  void refuse_incomplete_sets() const {
    for (const Names& names : {kTorch, kOpenMpi, kMvapich, kHydra}) {
      BYZCCL_CHECK(!has(names.rank), names.rank, " is set, but ", names.size, " is not");
    }
    for (const Names& names : {kTorch, kOpenMpi, kMvapich, kHydra, kSrun}) {
      BYZCCL_CHECK(number(names.size, 1).value_or(1) == 1, names.size, " is set, but ", names.rank,
                   " is not");
    }
    for (const char* const name : {"PMIX_RANK", "SLURM_PROCID", "LOCAL_RANK"}) {
      BYZCCL_CHECK(
          !has(name) || text_(name) == "0" || text_(name) == "-1", name,
          " is set, but no variable gives the number of processes; set RANK and WORLD_SIZE");
    }
  }

  /// Steps that share a node get different ports, below those that Linux assigns by itself.
  int port_of_step() const {
    const std::uint64_t job = number<std::uint64_t>("SLURM_JOB_ID", 0).value_or(0);
    const auto step = static_cast<std::uint64_t>(
        number("SLURM_STEP_ID", std::numeric_limits<std::int64_t>::min()).value_or(0));
    return 15'000 + static_cast<int>((job + 101 * step) % 10'000);
  }

  std::function<std::string(const char*)> text_;
};

}  // namespace
}  // namespace launcher

Launch read_launch() {
  const auto text = [](const char* name) {
    const char* const value = std::getenv(name);
    return std::string(value != nullptr ? value : "");
  };
  return launcher::Reader(text).read();
}

Launch read_launch(const std::map<std::string, std::string>& variables) {
  const auto text = [&](const char* name) {
    const auto found = variables.find(name);
    return found != variables.end() ? found->second : std::string();
  };
  return launcher::Reader(text).read();
}

}  // namespace byzccl
