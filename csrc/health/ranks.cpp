// SPDX-License-Identifier: MIT
#include "csrc/health/ranks.hpp"

#include <algorithm>
#include <byzccl/launcher.hpp>
#include <cstdlib>
#include <iterator>
#include <sstream>

#include "csrc/base/environment.hpp"
#include "csrc/health/messages.hpp"

namespace byzccl::health {
namespace {

bool is_variable_set(const char* name) { return std::getenv(name) != nullptr; }

}  // namespace

std::string Machine::text() const {
  constexpr std::size_t kShownOfUuid = std::string_view("GPU-ab12cd34").size();
  return gpu.empty() ? host : host + " " + gpu.substr(0, kShownOfUuid);
}

bool Ranks::speaks_for_subgroup() const {
  return own % per_row == 0 && own / per_row > 0 && own / per_row < subgroups;
}

std::string Ranks::name(const std::vector<int>& ranks) const {
  constexpr std::size_t kShown = 4;
  if (std::ssize(ranks) == size() && size() > 1) return "all ranks";
  std::vector<std::string> names;
  for (std::size_t i = 0; i < std::min(kShown, ranks.size()); ++i)
    names.push_back(concat("rank ", job_ranks.at(ranks[i]), " (", machine(ranks[i]).text(), ")"));
  const std::string shown = join(names, ", ");
  return ranks.size() > kShown ? concat(shown, " and ", ranks.size() - kShown, " more") : shown;
}

std::optional<int> Ranks::row_of(int job_rank) const {
  const auto found = std::ranges::find(job_ranks, job_rank);
  if (found == job_ranks.end()) return std::nullopt;
  return static_cast<int>(found - job_ranks.begin()) / per_row;
}

std::string given_node_name() {
  std::vector<std::string> names{environment_variable("BYZCCL_NODE_NAME"), slurm_node_name()};
  if (is_variable_set("KUBERNETES_SERVICE_HOST")) {  // Manifests often give spec.nodeName as these.
    for (const char* const variable : {"NODE_NAME", "K8S_NODE_NAME", "MY_NODE_NAME"})
      names.push_back(environment_variable(variable));
  }
  for (const std::string& name : names) {
    std::istringstream value(name);
    const std::vector<std::string> words(std::istream_iterator<std::string>(value), {});
    if (!words.empty()) return join(words, "-");
  }
  return "";
}

bool is_unknown_node() {
  return is_variable_set("KUBERNETES_SERVICE_HOST") && given_node_name().empty();
}

void to_json(Json& json, const Machine& machine) {
  json = Json::array({machine.host, machine.gpu});
}

void from_json(const Json& json, Machine& machine) {
  json.at(0).get_to(machine.host);
  json.at(1).get_to(machine.gpu);
}

Json fields_of(const Machine& machine) { return {{"host", machine.host}, {"gpu", machine.gpu}}; }

}  // namespace byzccl::health
