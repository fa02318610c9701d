// SPDX-License-Identifier: MIT
#include <byzccl/launcher.hpp>

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <charconv>
#include <cstdlib>
#include <functional>
#include <limits>
#include <numeric>
#include <set>
#include <sstream>
#include <string_view>
#include <utility>

#include "csrc/base/environment.hpp"
#include "csrc/base/host_list.hpp"
#include "csrc/base/host_name.hpp"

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

/// Returns the hosts of a list such as "gpu[07-09,12]-ib,login", or none if it is malformed.
std::vector<std::string> hosts_of(std::string_view list) {
  std::vector<std::string> hosts;
  for (const std::string_view entry : host_list_entries(list)) {
    const HostPattern pattern(entry);
    if (!pattern.is_valid() || hosts.size() + pattern.count() > kMostHosts) return {};
    for (std::string& host : pattern.hosts()) hosts.push_back(std::move(host));
  }
  return hosts;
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

bool has_controlling_terminal() {
  const int terminal = ::open("/dev/tty", O_RDONLY | O_NONBLOCK | O_CLOEXEC);
  if (terminal >= 0) ::close(terminal);
  return terminal >= 0;
}

bool has_same_place(const Launch& one, const Launch& other) {
  return one.rank == other.rank && one.size == other.size;
}

class Reader {
 public:
  /// Reads this process's environment.
  Reader() : Reader(environment_variable, std::nullopt) {}
  /// `text` returns a variable's value, or "" if it is not set.
  Reader(std::function<std::string(const char*)> text, std::optional<bool> has_terminal)
      : text_(std::move(text)), has_terminal_(has_terminal) {}

  Launch read() const {
    Launch launch = innermost();
    if (launch.size == 1) launch.local_size = 1;
    if (launch.local_size == 1) launch.local_rank = launch.local_rank.value_or(0);
    launch.master_address = has("MASTER_ADDR") ? text_("MASTER_ADDR") : default_address(launch);
    if (launch.launcher == Launcher::kSlurm) launch.master_port = port_of_step(step_id());
    // The ranks on mpirun's own node may be in no step, or in another one than the others.
    if (launch.launcher == Launcher::kMpirun && do_all_know_the_job(launch))
      launch.master_port = port_of_step(0);
    if (launch.launcher != Launcher::kNone)
      launch.master_port = number("MASTER_PORT", 1, 65'535).value_or(launch.master_port);
    return launch;
  }

  std::string node_name() const {
    // mpirun, or a launcher that is no step, may copy the variables of its own node to all others.
    const bool is_task = has("SLURM_STEP_ID") && !is_under_mpirun();
    if (is_task || !has("SLURM_JOB_NUM_NODES") || text_("SLURM_JOB_NUM_NODES") == "1")
      return text_("SLURMD_NODENAME");
    const std::string host = host_name();
    const std::string without_domain = host.substr(0, host.find('.'));
    const std::vector<std::string> nodes = hosts_of(text_("SLURM_JOB_NODELIST"));
    return std::ranges::contains(nodes, without_domain) ? without_domain : "";
  }

  /// All ranks must get the same number, because their default options depend on it.
  int ranks_per_node() const {
    if (const std::optional<int> given = number(kTorch.local_size, 1)) return *given;
    const Launch launch = innermost();
    const int own = launch.local_size.value_or(1);
    if (launch.launcher == Launcher::kSlurm)  // Slurm joins equal counts, as in "8(x4)".
      return text_("SLURM_STEP_TASKS_PER_NODE").contains(',') ? 1 : own;
    if (own == launch.size) return own;
    // Without their number, a rank cannot tell whether the other nodes are as large as its own.
    std::optional<int> nodes = number("OMPI_MCA_orte_num_nodes", 1);
    if (!nodes) nodes = number("SLURM_JOB_NUM_NODES", 1);
    return launch.size % own == 0 && nodes == launch.size / own ? own : 1;
  }

  std::optional<int> node_index(int global_rank) const {
    const std::optional<int> size = number(kTorch.local_size, 1);
    if (!size) return std::nullopt;
    // torchrun numbers its nodes, which is right even if they differ in size.
    return number("GROUP_RANK", 0).value_or(global_rank / *size);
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

  /// Whether mpirun has started this process, or one of its ancestors.
  bool is_under_mpirun() const {
    if (has(kOpenMpi.rank) || has(kMvapich.rank)) return true;
    if (!has(kHydra.rank)) return false;
    // `srun --mpi=pmi2` sets PMI's rank and size as well, but no local rank.
    return has(kHydra.local_rank) || has(kPals.local_rank) ||
           text_(kHydra.rank) != text_(kSrun.rank) || text_(kHydra.size) != text_(kSrun.size);
  }

  std::optional<Launch> of_mpirun() const {
    if (!is_under_mpirun()) return std::nullopt;
    for (const Names& names : {kOpenMpi, kMvapich, has(kPals.local_rank) ? kPals : kHydra}) {
      std::optional<Launch> launch = place(Launcher::kMpirun, names);
      if (!launch) continue;
      launch->supports_mpi = true;
      return launch;
    }
    return std::nullopt;
  }

  /// Whether the shell of `srun --pty` or of salloc has started this process, which no other task
  /// then runs. The tasks of a step that was started there inherit SLURM_PTY_PORT, but no terminal.
  bool is_in_interactive_shell() const {
    return has("SLURM_PTY_PORT") && text_("SLURM_TASK_PID") != std::to_string(::getpid()) &&
           (has_terminal_ ? *has_terminal_ : has_controlling_terminal());
  }

  Launch innermost() const {
    const bool is_torchrun = has("TORCHELASTIC_RUN_ID");
    std::optional<Launch> own =
        place(is_torchrun ? Launcher::kTorchrun : Launcher::kManual, kTorch);
    if (own) own->launcher_has_store = text_("TORCHELASTIC_USE_AGENT_STORE") == "True";
    if (own && is_torchrun) return *own;
    std::optional<Launch> outer = of_mpirun();
    if (!outer) outer = of_srun();
    if (outer && outer->launcher == Launcher::kSlurm && outer->rank == 0 &&
        is_in_interactive_shell())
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

  std::string first_host(const char* list) const {
    if (!has(list)) return "";
    const std::vector<std::string> hosts = hosts_of(text_(list));
    BYZCCL_CHECK(!hosts.empty(), list, " lacks the form of a host list: \"",
                 text_(list).substr(0, 40), "\"");
    return hosts.front();
  }

  std::string default_address(const Launch& launch) const {
    if (launch.launcher == Launcher::kSlurm && has("SLURM_STEP_NODELIST"))
      return first_host("SLURM_STEP_NODELIST");
    if (launch.local_size == launch.size) return "127.0.0.1";
    // The step is that of mpirun's daemons, and may lack the node of rank 0.
    return launch.launcher == Launcher::kMpirun ? first_host("SLURM_JOB_NODELIST") : "";
  }

  /// Open MPI passes none of Slurm's variables to the hosts that it reaches over ssh. Such a job
  /// needs MASTER_ADDR.
  bool do_all_know_the_job(const Launch& launch) const {
    return has("SLURM_JOB_ID") &&
           (!has(kOpenMpi.rank) || !has("MASTER_ADDR") || launch.local_size == launch.size);
  }

  std::int64_t step_id() const {
    return number("SLURM_STEP_ID", std::numeric_limits<std::int64_t>::min()).value_or(0);
  }

  /// Steps that share a node get different ports, below those that Linux assigns by itself.
  int port_of_step(std::int64_t step) const {
    const std::uint64_t job = number<std::uint64_t>("SLURM_JOB_ID", 0).value_or(0);
    return 15'000 + static_cast<int>((job + 101 * static_cast<std::uint64_t>(step)) % 10'000);
  }

  std::function<std::string(const char*)> text_;
  std::optional<bool> has_terminal_;  ///< without a value, the system is asked
};

}  // namespace
}  // namespace launcher

Launch read_launch() { return launcher::Reader().read(); }

Launch read_launch(const std::map<std::string, std::string>& variables, bool has_terminal) {
  const auto text = [&](const char* name) {
    const auto found = variables.find(name);
    return found != variables.end() ? found->second : std::string();
  };
  return launcher::Reader(text, has_terminal).read();
}

std::string slurm_node_name() { return launcher::Reader().node_name(); }

int launched_ranks_per_node() {
  try {
    return launcher::Reader().ranks_per_node();
  } catch (const InvalidArgument&) {
    return 1;
  }
}

std::optional<int> launched_node_index(int global_rank) {
  return launcher::Reader().node_index(global_rank);
}

std::vector<int> assign_gpus(const std::vector<VisibleGpus>& ranks) {
  std::vector<std::size_t> order(ranks.size());
  std::ranges::iota(order, 0);
  // A rank that sees more GPUs must not take the only one of another.
  std::ranges::stable_sort(order, {}, [&](std::size_t rank) { return ranks[rank].ids.size(); });
  std::vector<int> indices(ranks.size(), -1);
  std::set<std::string_view> taken;
  for (const std::size_t rank : order) {
    const auto& [ids, local_rank] = ranks[rank];
    for (std::size_t tried = 0; tried < ids.size() && indices[rank] < 0; ++tried) {
      const std::size_t index = (static_cast<std::size_t>(local_rank) + tried) % ids.size();
      if (taken.insert(ids[index]).second) indices[rank] = static_cast<int>(index);
    }
  }
  return indices;
}

bool may_share_gpus() {
  const std::string text = environment_variable("BYZCCL_SHARE_GPUS");
  BYZCCL_CHECK(text.empty() || text == "0" || text == "1",
               "BYZCCL_SHARE_GPUS must be 0 or 1, got '", text, "'");
  return text == "1";
}

void pose_as_host(int rank, bool has_one_host) {
  setenv("NCCL_HOSTID", concat("byzccl-rank-", rank).c_str(), 0);
  if (!has_one_host) return;
  setenv("NCCL_SOCKET_IFNAME", "lo", 0);
  setenv("NCCL_IB_DISABLE", "1", 0);
}

}  // namespace byzccl
