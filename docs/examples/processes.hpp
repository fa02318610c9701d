// SPDX-License-Identifier: MIT
// The ranks of an example: processes of this machine that meet in a file.

#pragma once

#include <sys/wait.h>
#include <unistd.h>

#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <exception>
#include <filesystem>
#include <functional>
#include <map>
#include <string>
#include <torch/csrc/distributed/c10d/FileStore.hpp>

namespace example {

using Store = c10::intrusive_ptr<c10d::Store>;
using Body = std::function<bool(int rank, const Store& store)>;

/// How to treat a process that SIGKILL ends.
enum class Killed { kIsAFailure, kStaysDead, kStartsAnew };

inline pid_t start_process(const Body& body, int rank, int n, const std::string& file) {
  if (const pid_t process = fork(); process != 0) return process;
  bool good = false;
  try {
    good = body(rank, c10::make_intrusive<c10d::FileStore>(file, n));
  } catch (const std::exception& error) {
    std::fprintf(stderr, "rank %d: %s\n", rank, error.what());
  }
  std::fflush(nullptr);
  _exit(good ? EXIT_SUCCESS : EXIT_FAILURE);
}

/// Calls body(rank, store) in n processes. The exit status of a program that does so: success if
/// each of them returned true.
inline int run_processes(int n, const Body& body, Killed killed = Killed::kIsAFailure) {
  std::string directory = (std::filesystem::temp_directory_path() / "ranks.XXXXXX").string();
  if (mkdtemp(directory.data()) == nullptr) return EXIT_FAILURE;
  std::map<pid_t, int> ranks;
  const auto start = [&](int rank) {
    ranks[start_process(body, rank, n, directory + "/store")] = rank;
  };
  for (int rank = 0; rank < n; ++rank) start(rank);
  bool good = !ranks.contains(-1);  // of a fork that failed
  int status = 0;
  for (pid_t process = 0; (process = wait(&status)) > 0;) {
    if (killed != Killed::kIsAFailure && WIFSIGNALED(status) && WTERMSIG(status) == SIGKILL) {
      if (killed == Killed::kStartsAnew) start(ranks.at(process));
      continue;
    }
    if (WIFSIGNALED(status)) {
      std::fprintf(stderr, "process %d: signal %d\n", process, WTERMSIG(status));
    }
    good = good && status == 0;
  }
  std::filesystem::remove_all(directory);
  return good ? EXIT_SUCCESS : EXIT_FAILURE;
}

}  // namespace example
