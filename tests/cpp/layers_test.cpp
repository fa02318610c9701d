// SPDX-License-Identifier: MIT
// Checks which module may include which. In the core, indirect includes count too.

#include <algorithm>
#include <filesystem>
#include <fstream>
#include <map>
#include <regex>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "support/checkout.hpp"

namespace layers_test {
namespace {

namespace fs = std::filesystem;
using Names = std::set<std::string>;

const fs::path kRoot = byzccl::test::checkout();

/// The modules of the core that each one may include. Every module must be listed.
const std::map<std::string, Names> kMayInclude{
    {"base", {}},
    {"scheduler", {"base"}},
    {"rule", {"base"}},
    {"kernels", {"base", "rule", "kernels/device"}},
    {"kernels/device", {"base", "rule"}},
    {"kernels/distances", {"base", "rule", "kernels", "kernels/device"}},
    {"kernels/combine", {"base", "rule", "kernels", "kernels/device"}},
    {"kernels/fused",
     {"base", "rule", "kernels", "kernels/device", "kernels/distances", "kernels/combine"}},
    {"kernels/integrity", {"base", "rule", "kernels/device"}},
    {"device", {"base", "rule"}},
    {"device/cpu", {"base", "rule", "device"}},
    {"device/cuda",
     {"base", "rule", "device", "kernels", "kernels/distances", "kernels/fused",
      "kernels/integrity"}},
    {"path", {"base", "rule", "device"}},
    {"pipeline", {"base", "rule", "device", "device/cpu"}},
    {"pipeline/cuda",
     {"base", "rule", "device", "device/cuda", "kernels", "kernels/distances", "kernels/fused",
      "pipeline"}},
    {"integrity", {"base", "rule", "device/cpu"}},
    {"transport", {"base", "scheduler"}},
    {"transport/nccl", {"base", "scheduler", "path", "transport", "faults", "device/cuda"}},
    {"faults", {"base", "scheduler", "path", "transport"}},
    {"collective",
     {"base", "scheduler", "rule", "device", "path", "pipeline", "transport", "faults",
      "integrity"}},
    {"communicator",
     {"base", "scheduler", "rule", "device", "path", "pipeline", "transport", "faults", "integrity",
      "collective"}},
    {"c_api",
     {"base", "scheduler", "rule", "device", "device/cuda", "path", "transport", "transport/nccl",
      "communicator"}},
    {"watch", {"base"}},
    {"attack", {"base", "rule", "device/cpu", "pipeline", "transport"}},
    {"node", {"base", "scheduler", "transport", "device/cpu"}},
    {"recovery", {"base", "scheduler", "rule", "path", "transport", "communicator"}},
};

/// The folders of torch_ext/csrc that each of them may include directly.
const std::map<std::string, Names> kExtensionMayInclude{
    {"common", {}},
    {"store", {"common"}},
    {"tensor", {"common"}},
    {"ddp", {"common", "tensor", "rendezvous"}},
    {"transport", {"common", "store"}},
    {"rendezvous", {"common", "store", "transport"}},
    {"elastic", {"common", "store", "tensor", "rendezvous"}},
    {"backend", {"common", "tensor", "transport", "rendezvous"}},
    {"bindings",
     {"common", "store", "tensor", "transport", "rendezvous", "elastic", "ddp", "backend"}},
};

/// The modules of public headers. All others belong to "base".
const std::map<std::string, std::string> kPublicModules{
    {"aggregate.hpp", "pipeline"},
    {"attack.hpp", "attack"},
    {"attack_transport.hpp", "attack"},
    {"byzccl.h", "c_api"},
    {"byzccl.hpp", ""},  // everything
    {"communicator.hpp", "communicator"},
    {"compatibility.hpp", ""},
    {"cuda.hpp", "pipeline/cuda"},
    {"cuda_device.hpp", "device/cuda"},
    {"limits.hpp", "rule"},
    {"local_transport.hpp", "transport"},
    {"meeting_failure.hpp", "faults"},
    {"nccl.hpp", "transport/nccl"},
    {"node.hpp", "node"},
    {"order_test.hpp", "watch"},
    {"rule.hpp", "rule"},
    {"segments.hpp", "pipeline"},
    {"threat.hpp", "rule"},
    {"transport.hpp", "transport"},
};

/// The module of a file, by its path in the repository.
std::string module_of(const std::string& file) {
  const std::string folder = fs::path(file).parent_path().string();
  const std::string name = fs::path(file).filename().string();
  if (folder == "include/byzccl") {
    const auto found = kPublicModules.find(name);
    return found == kPublicModules.end() ? "base" : found->second;
  }
  // team.hpp defines loops for host and device, which the dtypes need too.
  if (folder == "include/byzccl/rules") return name == "team.hpp" ? "base" : "rule";
  if (folder == "csrc") return "base";
  return folder.starts_with("csrc/") ? folder.substr(5) : folder;
}

/// The includes of every source file below some folders. A header of this repository is given by
/// its path in the repository, and any other header as it is written.
class Includes {
 public:
  explicit Includes(const std::vector<std::string>& folders) {
    for (const std::string& folder : folders) {
      for (const auto& entry : fs::recursive_directory_iterator(kRoot / folder)) {
        if (entry.is_regular_file() && is_source(entry.path())) read(entry.path());
      }
    }
  }

  const std::map<std::string, Names>& by_file() const { return by_file_; }

  /// All headers that `file` includes, directly or indirectly.
  Names reached_from(const std::string& file) const {
    Names reached;
    std::vector<std::string> next{file};
    while (!next.empty()) {
      const auto found = by_file_.find(next.back());
      next.pop_back();
      if (found == by_file_.end()) continue;
      for (const std::string& include : found->second) {
        if (reached.insert(include).second) next.push_back(include);
      }
    }
    return reached;
  }

 private:
  static bool is_source(const fs::path& path) {
    static const Names kEndings{".h", ".hpp", ".cuh", ".cu", ".cpp"};
    return kEndings.contains(path.extension().string());
  }

  void read(const fs::path& path) {
    static const std::regex kLine(R"(^\s*#\s*include\s*[<"]([^>"]+)[>"])");
    Names& includes = by_file_[fs::relative(path, kRoot).string()];
    std::ifstream file(path);
    for (std::string line; std::getline(file, line);) {
      std::smatch match;
      if (!std::regex_search(line, match, kLine)) continue;
      const std::string name = match[1];
      includes.insert(name.starts_with("byzccl/") ? "include/" + name : name);
    }
  }

  std::map<std::string, Names> by_file_;
};

bool starts_with_any(const std::string& name, const std::vector<std::string>& prefixes) {
  return std::any_of(prefixes.begin(), prefixes.end(),
                     [&](const std::string& prefix) { return name.starts_with(prefix); });
}

bool is_ours(const std::string& name) {
  return starts_with_any(name, {"include/byzccl/", "csrc/", "kernels/"});
}

const std::vector<std::string> kTorch{"torch/", "ATen/",      "c10/",
                                      "c10d/",  "torch_ext/", "pybind11/"};
const std::vector<std::string> kCuda{"cuda", "nccl", "cub/", "cooperative_groups"};

}  // namespace

TEST_CASE("Each module of the core includes only the modules below it") {
  const Includes includes({"include", "csrc", "kernels"});
  REQUIRE(includes.by_file().size() > 150);
  Names folders;
  for (const auto& [file, direct] : includes.by_file()) {
    const std::string folder = module_of(file);
    if (folder.empty()) continue;
    CAPTURE(file, folder);
    REQUIRE(kMayInclude.contains(folder));
    folders.insert(folder);
    for (const std::string& header : includes.reached_from(file)) {
      if (!is_ours(header)) continue;
      CAPTURE(header);
      CHECK((module_of(header) == folder || kMayInclude.at(folder).contains(module_of(header))));
    }
  }
  CHECK(folders.size() == kMayInclude.size());
}

TEST_CASE("CUDA and NCCL are known where they are used, and torch nowhere") {
  const Includes includes({"include", "csrc", "kernels"});
  int with_cuda = 0;
  for (const auto& [file, direct] : includes.by_file()) {
    const std::string folder = module_of(file);
    const bool may_know = folder.starts_with("kernels") || folder.ends_with("/cuda") ||
                          folder.ends_with("/nccl") || folder == "c_api";
    for (const std::string& header : includes.reached_from(file)) {
      CAPTURE(file, header);
      CHECK(!starts_with_any(header, kTorch));
      const bool is_cuda = starts_with_any(header, kCuda);
      CHECK((may_know || !is_cuda));
      with_cuda += is_cuda;
    }
  }
  CHECK(with_cuda > 0);
}

TEST_CASE("The public headers include only themselves and the standard library") {
  const Includes includes({"include"});
  REQUIRE(includes.by_file().size() > 40);
  for (const auto& [file, direct] : includes.by_file()) {
    if (file == "include/byzccl/byzccl.h") {  // The C API has NCCL's types.
      CHECK(direct == Names{"nccl.h", "stddef.h", "stdint.h"});
      continue;
    }
    for (const std::string& header : direct) {
      CAPTURE(file, header);
      const bool is_standard = header.find_first_of("/.") == std::string::npos;  // <vector>
      CHECK((is_standard || header.starts_with("include/byzccl/")));
    }
  }
}

TEST_CASE("The host code includes the kernels only through their launch headers") {
  const Includes includes({"csrc"});
  for (const auto& [file, direct] : includes.by_file()) {
    for (const std::string& header : direct) {
      CAPTURE(file, header);
      const bool is_entry =
          (fs::path(header).parent_path() == "kernels" && header.ends_with(".hpp")) ||
          header == "kernels/fused/launch_fused.hpp" ||
          header == "kernels/integrity/launch_integrity.hpp";
      CHECK((is_entry || !header.starts_with("kernels/")));
    }
  }
}

TEST_CASE("Inline PTX is in one file") {
  static const std::regex kAssembly(R"(\basm\b)");
  const Includes kernels({"kernels"});
  int found = 0;
  for (const auto& [name, direct] : kernels.by_file()) {
    std::ifstream file(kRoot / name);
    for (std::string line; std::getline(file, line);) {
      if (!std::regex_search(line, kAssembly)) continue;
      CAPTURE(name, line);
      CHECK(name == "kernels/device/ptx.cuh");
      ++found;
    }
  }
  CHECK(found > 0);
}

TEST_CASE("Code that talks to other ranks has time, waits and threads from the scheduler alone") {
  static const std::regex kOthers(
      R"(std::(condition_variable|j?thread\b|async|future|promise|latch|barrier|random|mt19937|this_thread::sleep)"
      R"(|chrono::(steady|system|high_resolution)_clock)|<random>)");
  const std::string sample = "std::this_thread::sleep_for(pause);";
  REQUIRE(std::regex_search(sample, kOthers));
  const Includes includes({"csrc/transport", "csrc/faults", "csrc/collective", "csrc/communicator",
                           "csrc/node", "csrc/recovery"});
  REQUIRE(includes.by_file().size() > 50);
  for (const auto& [name, direct] : includes.by_file()) {
    std::ifstream file(kRoot / name);
    for (std::string line; std::getline(file, line);) {
      CAPTURE(name, line);
      CHECK_FALSE(std::regex_search(line, kOthers));
    }
  }
}

TEST_CASE(
    "The extension includes only the core's public headers, its paths and its recovery protocol") {
  const Includes includes({"torch_ext"});
  REQUIRE(includes.by_file().size() > 10);
  for (const auto& [file, direct] : includes.by_file()) {
    for (const std::string& header : direct) {
      CAPTURE(file, header);
      CHECK((!starts_with_any(header, {"csrc/", "kernels/"}) || module_of(header) == "path" ||
             module_of(header) == "recovery"));
    }
  }
}

TEST_CASE("The code below a Path reads no option") {
  static const std::regex kOptions(R"(^[^/]*\bCommunicatorOptions\b)");
  const Includes includes({"csrc/collective", "csrc/communicator", "csrc/faults", "csrc/recovery"});
  Names readers;
  for (const auto& [name, direct] : includes.by_file()) {
    std::ifstream file(kRoot / name);
    for (std::string line; std::getline(file, line);) {
      if (std::regex_search(line, kOptions)) readers.insert(name);
    }
  }
  CHECK(readers == Names{"csrc/communicator/communicator.cpp"});  // It calls resolve().
}

TEST_CASE("Each folder of the extension includes only the folders below it") {
  static const std::regex kFolder(R"(^torch_ext/csrc/(\w+)/)");
  const auto folder_of = [](const std::string& file) {
    std::smatch match;
    return std::regex_search(file, match, kFolder) ? match[1].str() : "";
  };
  const Includes includes({"torch_ext/csrc"});
  Names folders;
  for (const auto& [file, direct] : includes.by_file()) {
    const std::string folder = folder_of(file);
    CAPTURE(file);
    REQUIRE((folder.empty() || kExtensionMayInclude.contains(folder)));
    if (!folder.empty()) folders.insert(folder);
    for (const std::string& header : direct) {
      CAPTURE(header);
      const std::string other = folder_of(header);
      // The installed headers, which are in no folder, include no private header.
      CHECK((other.empty() || other == folder ||
             (!folder.empty() && kExtensionMayInclude.at(folder).contains(other))));
    }
  }
  CHECK(folders.size() == kExtensionMayInclude.size());
}

TEST_CASE("Nothing includes tests or benchmarks") {
  const Includes includes({"include", "csrc", "kernels", "torch_ext"});
  for (const auto& [file, direct] : includes.by_file()) {
    for (const std::string& header : direct) {
      CAPTURE(file, header);
      CHECK(!starts_with_any(header, {"tests/", "benchmarks/", "support/", "catch2/"}));
    }
  }
}

}  // namespace layers_test
