// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/losses/job_store.hpp"

#include <algorithm>

namespace byzccl::test {

template <class Question>
auto RankStore::ask(const Question& question) {
  job_.travel();
  auto answer = question(job_.words);
  job_.travel();
  return answer;
}

void RankStore::put(const std::string& key, const std::string& value) {
  job_.travel();
  pen_(prefix_ + key, value);
  job_.travel();
}

std::optional<std::string> RankStore::get(const std::string& key) {
  return ask([&](auto& words) {
    const auto word = words.find(prefix_ + key);
    return word == words.end() ? std::nullopt : std::optional(word->second);
  });
}

std::string RankStore::put_first(const std::string& key, const std::string& value) {
  return ask([&](auto& words) { return words.try_emplace(prefix_ + key, value).first->second; });
}

bool RankStore::has(const std::vector<std::string>& keys) {
  return ask([&](auto& words) {
    return std::all_of(keys.begin(), keys.end(),
                       [&](const std::string& key) { return words.contains(prefix_ + key); });
  });
}

void RankStore::remove(const std::vector<std::string>& keys) {
  ask([&](auto& words) {
    for (const std::string& key : keys) words.erase(prefix_ + key);
    return true;
  });
}

}  // namespace byzccl::test
