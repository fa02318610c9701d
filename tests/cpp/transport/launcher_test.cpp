// SPDX-License-Identifier: MIT
// Tests the reading of the launchers' environment variables.

#include <byzccl/error.hpp>
#include <byzccl/launcher.hpp>
#include <cstdlib>
#include <map>
#include <sstream>
#include <string>

#include "support/catch.hpp"

namespace byzccl::launcher_test {
namespace {

/// `text` is a list of NAME=VALUE. A later value replaces an earlier one.
Launch launch_of(const std::string& text) {
  std::map<std::string, std::string> variables;
  std::istringstream words(text);
  for (std::string word; words >> word;) {
    variables[word.substr(0, word.find('='))] = word.substr(word.find('=') + 1);
  }
  return read_launch(variables);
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
  CHECK(launch_of(kStep + "SLURM_PROCID=0 SLURM_PTY_PORT=41000").size == 1);
  CHECK(launch_of(kStep + "SLURM_PTY_PORT=41000").size == 11);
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

TEST_CASE("the innermost launcher counts") {
  CHECK(place_of(concat(kStep, kMpirun, kTorchrun)) == "3/4 1/2 head:1234");
  CHECK(launch_of(kMpirun + kTorchrun).launcher == Launcher::kTorchrun);
  CHECK_FALSE(launch_of(kMpirun + kTorchrun).supports_mpi);
  // The step is that of mpirun's daemons, which leaves out the host of mpirun itself.
  CHECK(place_of(kStep + kMpirun) == "5/8 1/4 :29500");
  CHECK(place_of(kStep + "PMI_RANK=2 PMI_SIZE=4 MPI_LOCALRANKID=0") == "2/4 0/-1 :29500");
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
  const std::map<std::string, std::string> variables{
      {"RANK", "2"}, {"WORLD_SIZE", "300"}, {"TORCHELASTIC_RUN_ID", "test"}};
  for (const auto& [name, value] : variables) setenv(name.c_str(), value.c_str(), 1);
  const Launch launch = read_launch();
  for (const auto& [name, value] : variables) unsetenv(name.c_str());
  CHECK(launch.rank == 2);
  CHECK(launch.size == 300);
}

}  // namespace
}  // namespace byzccl::launcher_test
