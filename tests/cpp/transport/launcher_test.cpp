// SPDX-License-Identifier: MIT
// Tests the reading of the launchers' environment variables.

#include <unistd.h>

#include <byzccl/error.hpp>
#include <byzccl/launcher.hpp>
#include <byzccl/nodes.hpp>
#include <cstdlib>
#include <map>
#include <sstream>
#include <string>
#include <vector>

#include "csrc/base/host_name.hpp"
#include "support/catch.hpp"

namespace byzccl::launcher_test {
namespace {

/// `text` is a list of NAME=VALUE. A later value replaces an earlier one.
std::map<std::string, std::string> variables_of(const std::string& text) {
  std::map<std::string, std::string> variables;
  std::istringstream words(text);
  for (std::string word; words >> word;) {
    variables[word.substr(0, word.find('='))] = word.substr(word.find('=') + 1);
  }
  return variables;
}

Launch launch_of(const std::string& text, bool has_terminal = false) {
  return read_launch(variables_of(text), has_terminal);
}

/// Calls `read` with these variables in the environment.
auto with_variables(const std::string& text, const auto& read) {
  const std::map<std::string, std::string> variables = variables_of(text);
  for (const auto& [name, value] : variables) setenv(name.c_str(), value.c_str(), 1);
  auto result = read();
  for (const auto& [name, value] : variables) unsetenv(name.c_str());
  return result;
}

std::string place_of(const std::string& text) {
  const Launch launch = launch_of(text);
  return concat(launch.rank, "/", launch.size, " ", launch.local_rank.value_or(-1), "/",
                launch.local_size.value_or(-1), " ", launch.master_address, ":",
                launch.master_port);
}

std::string error_of(const std::string& text) {
  try {
    launch_of(text);
  } catch (const InvalidArgument& error) {
    return error.what();
  }
  return "no error";
}

const std::string kBatch = " SLURM_JOB_ID=1230042 SLURM_NTASKS=11 SLURM_PROCID=0 SLURM_LOCALID=0 ";
const std::string kStep = kBatch +
                          "SLURM_PROCID=9 SLURM_LOCALID=1 SLURM_STEP_NUM_TASKS=11 SLURM_NODEID=2 "
                          "SLURM_STEP_TASKS_PER_NODE=4(x2),3 SLURM_STEP_NODELIST=gpu[07-09] ";
const std::string kMpirun =
    " OMPI_COMM_WORLD_RANK=5 OMPI_COMM_WORLD_SIZE=8 OMPI_COMM_WORLD_LOCAL_RANK=1 "
    "OMPI_COMM_WORLD_LOCAL_SIZE=4 PMIX_RANK=5 ";
const std::string kTorchrun =
    " RANK=3 WORLD_SIZE=4 LOCAL_RANK=1 LOCAL_WORLD_SIZE=2 MASTER_ADDR=head MASTER_PORT=1234 "
    "TORCHELASTIC_RUN_ID=none TORCHELASTIC_USE_AGENT_STORE=True ";

// What Slurm 22.05, Open MPI 4.1 and MPICH 4.0 have set in `sbatch -N 2 --ntasks-per-node 2`.
const std::string kScript =
    " SLURM_JOB_ID=7 SLURM_JOB_NODELIST=node[1-2] SLURM_JOB_NUM_NODES=2 SLURMD_NODENAME=node1 "
    "SLURM_NODEID=0 SLURM_PROCID=0 SLURM_LOCALID=0 ";
const std::string kSrunRank3 =
    kScript +
    "SLURMD_NODENAME=node2 SLURM_NODEID=1 SLURM_PROCID=3 SLURM_LOCALID=1 SLURM_STEP_ID=2 "
    "SLURM_STEP_NODELIST=node[1-2] SLURM_STEP_NUM_TASKS=4 SLURM_STEP_TASKS_PER_NODE=2(x2) ";
const std::string kOpenMpiRank0 =
    kScript +
    "OMPI_COMM_WORLD_RANK=0 OMPI_COMM_WORLD_SIZE=4 OMPI_COMM_WORLD_LOCAL_RANK=0 "
    "OMPI_COMM_WORLD_LOCAL_SIZE=2 OMPI_MCA_orte_num_nodes=2 ";
const std::string kOpenMpiRank3 =
    kOpenMpiRank0 +
    "OMPI_COMM_WORLD_RANK=3 OMPI_COMM_WORLD_LOCAL_RANK=1 SLURMD_NODENAME=node2 SLURM_STEP_ID=1 "
    "SLURM_STEP_NODELIST=node2 SLURM_STEP_NUM_TASKS=1 SLURM_STEP_TASKS_PER_NODE=1 ";
const std::string kMpichRank3 =
    kScript +
    "PMI_RANK=3 PMI_SIZE=4 MPI_LOCALRANKID=1 MPI_LOCALNRANKS=2 SLURM_NODEID=1 SLURM_PROCID=1 "
    "SLURM_STEP_ID=1 SLURM_STEP_NODELIST=node[1-2] SLURM_STEP_NUM_TASKS=2 "
    "SLURM_STEP_TASKS_PER_NODE=1(x2) ";

TEST_CASE("each launcher gives the process its place") {
  CHECK(place_of(kTorchrun) == "3/4 1/2 head:1234");
  CHECK(launch_of(kTorchrun).launcher_has_store);
  CHECK_FALSE(launch_of(kTorchrun + "TORCHELASTIC_USE_AGENT_STORE=False").launcher_has_store);
  CHECK(place_of("RANK=1 WORLD_SIZE=2 MASTER_ADDR=a") == "1/2 -1/-1 a:29500");
  CHECK(launch_of("RANK=1 WORLD_SIZE=2").launcher == Launcher::kManual);
  CHECK(place_of(kMpirun) == "5/8 1/4 :29500");
  CHECK(launch_of(kMpirun).supports_mpi);
  CHECK(place_of("PMI_RANK=2 PMI_SIZE=4 MPI_LOCALRANKID=0 MPI_LOCALNRANKS=2") == "2/4 0/2 :29500");
  CHECK(place_of("PMI_RANK=3 PMI_SIZE=4 PMI_LOCAL_RANK=1 PMI_LOCAL_SIZE=2") == "3/4 1/2 :29500");
  CHECK(place_of("MV2_COMM_WORLD_RANK=1 MV2_COMM_WORLD_SIZE=2") == "1/2 -1/-1 :29500");
  CHECK(place_of(kStep) == "9/11 1/3 gpu07:15042");
  CHECK(place_of(kStep + "SLURM_NODEID=1 SLURM_STEP_ID=1") == "9/11 1/4 gpu07:15143");
  CHECK_FALSE(launch_of(kStep).supports_mpi);
  CHECK(launch_of(kStep + "PMIX_RANK=9").supports_mpi);
}

TEST_CASE("a process is alone in a shell and in a batch script") {
  for (const std::string& text : {std::string(), kBatch, std::string("WORLD_SIZE=1 RANK="),
                                  std::string("MASTER_PORT=x LOCAL_RANK=-1")}) {
    CHECK(launch_of(text).launcher == Launcher::kNone);
    CHECK(place_of(text) == "0/1 0/1 127.0.0.1:29500");
  }
}

TEST_CASE("only the programs of an interactive shell are alone under srun --pty") {
  const std::string first = kStep + "SLURM_PROCID=0 SLURM_PTY_PORT=41000 ";
  CHECK(launch_of(first, true).launcher == Launcher::kNone);
  CHECK(launch_of(first, false).size == 11);  // a step that was started from that shell
  CHECK(launch_of(concat(first, "SLURM_TASK_PID=", getpid()), true).size == 11);  // no shell
  CHECK(launch_of(kStep + "SLURM_PTY_PORT=41000", true).size == 11);
  CHECK(launch_of(first + kMpirun, true).size == 8);
}

TEST_CASE("all ranks of mpirun in a Slurm job get one address") {
  CHECK(place_of(kOpenMpiRank0) == "0/4 0/2 node1:15007");
  CHECK(place_of(kOpenMpiRank3) == "3/4 1/2 node1:15007");
  CHECK(place_of(kMpichRank3) == "3/4 1/2 node1:15007");
  CHECK(place_of(kMpichRank3 + "MASTER_ADDR=a") == "3/4 1/2 a:15007");
  CHECK(place_of(kOpenMpiRank0 + "OMPI_COMM_WORLD_SIZE=2") == "0/2 0/2 127.0.0.1:15007");
  // Over ssh, the ranks of other hosts lack Slurm's variables.
  CHECK(place_of(kOpenMpiRank0 + "MASTER_ADDR=a") == "0/4 0/2 a:29500");
  CHECK(place_of(kMpirun + "MASTER_ADDR=a") == "5/8 1/4 a:29500");
}

TEST_CASE("a node never gets the name of another") {
  const auto name = [](const std::string& text) { return with_variables(text, slurm_node_name); };
  CHECK(name(kSrunRank3) == "node2");
  CHECK(name(kSrunRank3 + "PMI_RANK=3 PMI_SIZE=4") == "node2");
  CHECK(name(kSrunRank3 + kTorchrun) == "node2");
  CHECK(name(kSrunRank3 + "WORLD_SIZE=x") == "node2");
  CHECK(name(kMpichRank3 + "SLURM_JOB_NUM_NODES=1") == "node1");
  const std::string host = host_name().substr(0, host_name().find('.'));
  for (const std::string& copied : {kScript, kMpichRank3, kMpichRank3 + kTorchrun}) {
    CHECK(name(copied + "SLURM_JOB_NODELIST=other[1-2]").empty());
    CHECK(name(concat(copied, "SLURM_JOB_NODELIST=other[1-2],", host)) == host);
  }
  CHECK(with_variables(kSrunRank3, [] { return node_of(3); }) == "host:node2");
  CHECK(with_variables(kSrunRank3 + kTorchrun, [] { return node_of(3); }) == "node:1");
}

TEST_CASE("all ranks get the same size of a node") {
  const auto size = [](const std::string& text) {
    return with_variables(text, launched_ranks_per_node);
  };
  for (const std::string& text : {kSrunRank3, kOpenMpiRank0, kOpenMpiRank3, kMpichRank3, kTorchrun})
    CHECK(size(text) == 2);
  CHECK(size(kMpirun + "OMPI_MCA_orte_num_nodes=2") == 4);
  CHECK(size(kMpirun + "OMPI_COMM_WORLD_LOCAL_SIZE=8") == 8);
  CHECK(size("LOCAL_WORLD_SIZE=8") == 8);
  for (const char* const unknown : {"", "LOCAL_WORLD_SIZE=x", "WORLD_SIZE=8"})
    CHECK(size(unknown) == 1);
  // One node has 4 ranks, and the other has 2.
  for (const int own : {4, 2}) {
    CHECK(size(concat(kSrunRank3, "SLURM_STEP_NUM_TASKS=6 SLURM_STEP_TASKS_PER_NODE=4,2 ",
                      "SLURM_NODEID=", own == 4 ? 0 : 1)) == 1);
    CHECK(size(concat(kOpenMpiRank0, "OMPI_COMM_WORLD_SIZE=6 OMPI_COMM_WORLD_LOCAL_SIZE=", own)) ==
          1);
    CHECK(size(concat(kMpichRank3, "PMI_SIZE=6 MPI_LOCALNRANKS=", own)) == 1);
    CHECK(size(concat("PMI_RANK=0 PMI_SIZE=6 MPI_LOCALRANKID=0 MPI_LOCALNRANKS=", own)) == 1);
  }
}

TEST_CASE("each rank gets a GPU of its own, however they are bound") {
  using Indices = std::vector<int>;
  const std::vector<std::string> all{"a", "b", "c", "d"}, left{"a", "b"}, right{"c", "d"};
  CHECK(assign_gpus({{all, 2}, {all, 0}, {all, 1}}) == Indices{2, 0, 1});
  CHECK(assign_gpus({{all}, {all}, {all}}) == Indices{0, 1, 2});  // without local ranks
  CHECK(assign_gpus({{{"a"}, 0}, {{"b"}, 1}, {{"c"}, 2}}) == Indices{0, 0, 0});
  // The tasks alternate between two sockets, and see the GPUs of theirs.
  CHECK(assign_gpus({{left, 0}, {right, 1}, {left, 2}, {right, 3}}) == Indices{0, 1, 1, 0});
  CHECK(assign_gpus({{left, 0}, {{"a"}, 1}}) == Indices{1, 0});
  CHECK(assign_gpus({{left, 0}, {left, 1}, {left, 2}}) == Indices{0, 1, -1});
  CHECK(assign_gpus({{{}, 0}, {left, 1}}) == Indices{-1, 1});
}

TEST_CASE("the innermost launcher counts") {
  CHECK(place_of(concat(kStep, kMpirun, kTorchrun)) == "3/4 1/2 head:1234");
  CHECK(launch_of(kMpirun + kTorchrun).launcher == Launcher::kTorchrun);
  CHECK_FALSE(launch_of(kMpirun + kTorchrun).supports_mpi);
  // The step is that of mpirun's daemons, which leaves out the host of mpirun itself.
  CHECK(place_of(kStep + kMpirun) == "5/8 1/4 :15042");
  CHECK(place_of(kStep + "PMI_RANK=2 PMI_SIZE=4 MPI_LOCALRANKID=0") == "2/4 0/-1 :15042");
  CHECK(place_of(kStep + "RANK=20 WORLD_SIZE=32 MASTER_ADDR=a") == "20/32 -1/-1 a:29500");
}

TEST_CASE("variables that repeat the launcher's do not hide it") {
  CHECK(place_of(kStep + "PMI_RANK=9 PMI_SIZE=11") == "9/11 1/3 gpu07:15042");
  CHECK(place_of(kStep + "RANK=9 WORLD_SIZE=11 LOCAL_RANK=0") == "9/11 0/3 gpu07:15042");
  CHECK(place_of(kStep + "WORLD_SIZE=11 MASTER_ADDR=a MASTER_PORT=7") == "9/11 1/3 a:7");
  CHECK(launch_of(kMpirun + "RANK=5 WORLD_SIZE=8").launcher == Launcher::kMpirun);
}

TEST_CASE("the host of rank 0 is found without MASTER_ADDR") {
  const auto first_of = [](const std::string& nodes) {
    return launch_of(kStep + "SLURM_STEP_NODELIST=" + nodes).master_address;
  };
  CHECK(first_of("gpu[07-09,12]-ib,login") == "gpu07-ib");
  CHECK(first_of("a-1,b[1-2]") == "a-1");
  CHECK(first_of("rack[2,4]-node[01-16]") == "rack2-node01");
  CHECK(first_of("n[5]") == "n5");
  CHECK(launch_of(kMpirun + "OMPI_COMM_WORLD_LOCAL_SIZE=8").master_address == "127.0.0.1");
}

TEST_CASE("bad variables are refused by name") {
  CHECK(error_of("RANK=0") == "RANK is set, but WORLD_SIZE is not");
  CHECK(error_of(kBatch + "WORLD_SIZE=8") == "WORLD_SIZE is set, but RANK is not");
  CHECK(error_of("PMI_RANK=1") == "PMI_RANK is set, but PMI_SIZE is not");
  CHECK(error_of("PMIX_RANK=1").starts_with("PMIX_RANK is set, but no variable"));
  CHECK(error_of("RANK=2 WORLD_SIZE=2") == "RANK must be an integer from 0 to 1, got \"2\"");
  for (const char* const size : {"0", "-2", "two", "2x", "2.0", "99999999999"}) {
    CHECK(error_of(concat("RANK=0 WORLD_SIZE=", size)).starts_with("WORLD_SIZE must be"));
  }
  CHECK(error_of(kTorchrun + "LOCAL_RANK=2").starts_with("LOCAL_RANK must be"));
  CHECK(error_of(kTorchrun + "LOCAL_WORLD_SIZE=5").starts_with("LOCAL_WORLD_SIZE must be"));
  CHECK(error_of(kTorchrun + "MASTER_PORT=65536").starts_with("MASTER_PORT must be"));
  CHECK(error_of(kStep + "SLURM_NODEID=3").starts_with("SLURM_STEP_TASKS_PER_NODE has no entry"));
  CHECK(error_of(kStep + "SLURM_STEP_TASKS_PER_NODE=4(x").starts_with("each count in SLURM_STEP"));
  CHECK(error_of(kStep + "SLURM_STEP_NODELIST=gpu[07").starts_with("SLURM_STEP_NODELIST lacks"));
  CHECK(error_of(kMpirun + "RANK=0 WORLD_SIZE=2").starts_with("RANK and WORLD_SIZE make"));
}

TEST_CASE("the variables come from the environment by default") {
  const Launch launch = with_variables("RANK=2 WORLD_SIZE=300 TORCHELASTIC_RUN_ID=test",
                                       [] { return read_launch(); });
  CHECK(launch.rank == 2);
  CHECK(launch.size == 300);
}

}  // namespace
}  // namespace byzccl::launcher_test
