// SPDX-License-Identifier: MIT
// The results of a run as JSON: facts about the machine, and one object for each figure.

#pragma once

#include <nlohmann/json.hpp>
#include <string>

namespace byzccl::bench {

/// JSON whose keys keep their insertion order.
using Json = nlohmann::ordered_json;

/// Returns the CPU model, cores, threads, instruction set, compiler, byzccl version and UTC time.
Json machine_facts();

class Record {
 public:
  /// @param path  the file that every save() rewrites; if it is empty, nothing is written
  explicit Record(std::string path) : path_(std::move(path)) {}

  void set(const std::string& name, Json value) { facts_[name] = std::move(value); }
  void add(Json figure) { figures_.push_back(std::move(figure)); }

  /// Replaces the file atomically, with one figure per line.
  void save() const;

 private:
  std::string path_;
  Json facts_ = Json::object();
  std::vector<Json> figures_;
};

}  // namespace byzccl::bench
