// SPDX-License-Identifier: MIT
#include "csrc/collective/differences.hpp"

#include <algorithm>
#include <bit>
#include <byzccl/error.hpp>
#include <cstddef>
#include <utility>

namespace byzccl::collective {
namespace {

/// Headers, each with the rank under which its values are listed.
using Said = std::vector<std::pair<int, const Header*>>;

/// The distinct values of a field, in order of first occurrence, each with the ranks that have it.
struct Answers {
  struct Value {
    std::string text;
    std::vector<int> ranks;
  };
  std::vector<Value> values;

  void count(const std::string& text, int rank) {
    for (Value& value : values) {
      if (value.text == text) return value.ranks.push_back(rank);
    }
    values.push_back({text, {rank}});
  }
};

std::string describe_call(const Header& header) {
  return header.message == MessageKind::kAdd ? concat("add ", header.index)
                                             : concat("finish after ", header.index, " adds");
}

std::string describe_previous(const Header& header) {
  if (header.previous == 0) return "none";
  std::string digits;
  for (int shift = 60; shift >= 0; shift -= 4) {
    digits += "0123456789abcdef"[header.previous >> shift & 15];
  }
  return concat("one with digest ", digits);
}

std::string describe_ignored(const Header& header) {
  const std::vector<int> ranks = ignored_by(header);
  return ranks.empty() ? "none" : list_ranks(ranks);
}

std::string describe_vote(const Header& header) {
  const std::string weight =
      header.weighs == 0 ? "" : concat("weight ", std::bit_cast<double>(header.weight));
  if (header.abstains == 0) return weight.empty() ? "one" : weight;
  return concat("none", weight.empty() ? "" : ", ", weight);
}

std::string describe_refusal(const Header& header) {
  return header.refused == 0 ? "none" : concat("\"", header.reason, "\"");
}

struct Field {
  const char* name;
  std::string (*read)(const Header&);

  /// Returns e.g. "krum(f=1) from ranks 0, 1; mean from rank 2", or "" if all values are equal.
  std::string compare(const Said& said, const char* link) const {
    Answers answers;
    for (const auto& [rank, header] : said) answers.count(read(*header), rank);
    if (answers.values.size() < 2) return "";
    std::string list;
    for (const Answers::Value& value : answers.values) {
      list += concat(list.empty() ? "" : "; ", value.text.empty() ? "(empty)" : value.text, link,
                     list_ranks(value.ranks));
    }
    return list;
  }
};

const Field kVersionField{"protocol version",
                          [](const Header& h) { return std::to_string(h.version); }};
const Field kKindField{"device kind", [](const Header& h) { return std::string(h.kind); }};
const Field kPreviousField{"previous output", describe_previous};
const Field kPathField{"the fastest path",
                       [](const Header& h) { return std::string(to_text(h.path)); }};
/// Fields in which the ballots must agree.
const Field kBallotFields[] = {
    {"weight_cap", [](const Header& h) { return concat(weight_cap_of(h)); }},
    {"lowers_f", [](const Header& h) { return std::string(h.lowers_f != 0 ? "true" : "false"); }},
    {"ignored ranks", describe_ignored}};
/// Fields in which the ranks must always agree.
const Field kCallFields[] = {
    {"rule", [](const Header& h) { return std::string(h.rule); }},
    {"collective", [](const Header& h) { return to_text(h.operation, h.root); }},
    {"algorithm", [](const Header& h) { return std::string(to_text(h.algorithm)); }},
    {"enforce", [](const Header& h) { return std::string(h.observes != 0 ? "false" : "true"); }},
    {"step", [](const Header& h) { return std::to_string(h.step); }},
    {"call", describe_call}};
const Field kAddFields[] = {
    {"dtype", [](const Header& h) { return std::string(to_text(h.dtype)); }},
    {"count", [](const Header& h) { return std::to_string(h.count); }}};
const Field kGroupFields[] = {
    {"world size", [](const Header& h) { return std::to_string(h.size); }},
    {"chunk_bytes", [](const Header& h) { return std::to_string(h.chunk_bytes); }},
    {"fused", [](const Header& h) { return std::string(to_text(h.fused)); }},
    {"planned", [](const Header& h) { return std::string(h.planned != 0 ? "true" : "false"); }},
    {"integrity", [](const Header& h) { return std::string(to_text(h.integrity)); }},
    {"audit_rate", [](const Header& h) { return concat(std::bit_cast<double>(h.audit_rate)); }},
    {"parts", [](const Header& h) { return std::to_string(h.more_parts + 1); }},
    {"ranks_per_voter", [](const Header& h) { return std::to_string(h.more_ranks + 1); }}};
/// Fields in which ranks may differ, although each rank must send the same value to all peers.
const Field kOwnFields[] = {
    {"vote", describe_vote},
    {"refusal", describe_refusal},
    {"vector", [](const Header& h) { return std::string(h.zero != 0 ? "zero" : "not zero"); }},
    {"summary",
     [](const Header& h) { return std::string(h.has_summary != 0 ? "with it" : "apart"); }},
    {"nonce", [](const Header& h) { return std::to_string(h.nonce); }},
    {"finish", [](const Header& h) { return std::string(h.last != 0 ? "with it" : "apart"); }}};
/// Fields that the call does not use, but in which a rank may still send peers different values.
const Field kIdleFields[] = {{"root", [](const Header& h) { return std::to_string(h.root); }},
                             {"reason", [](const Header& h) { return std::string(h.reason); }}};

/// Calls visit(field) for every field except kIdleFields.
template <class Visit>
void for_all_fields(Visit&& visit) {
  visit(kVersionField);
  for (const Field& field : kCallFields) visit(field);
  for (const Field& field : kAddFields) visit(field);
  for (const Field& field : kGroupFields) visit(field);
  visit(kKindField);
  visit(kPreviousField);
  visit(kPathField);
  for (const Field& field : kBallotFields) visit(field);
  for (const Field& field : kOwnFields) visit(field);
}

}  // namespace

std::string list_ranks(const std::vector<int>& ranks) {
  std::string text = ranks.size() == 1 ? "rank " : "ranks ";
  for (std::size_t i = 0; i < ranks.size(); ++i) {
    text += concat(i == 0 ? "" : ", ", ranks[i]);
  }
  return text;
}

std::string find_differences(const std::vector<Header>& headers, int first_rank, int stride) {
  Said said;
  for (std::size_t r = 0; r < headers.size(); ++r) {
    said.emplace_back(first_rank + stride * static_cast<int>(r), &headers[r]);
  }
  std::string lines;
  const auto compare = [&](const Field& field) {
    const std::string list = field.compare(said, " from ");
    if (!list.empty()) lines += concat("ranks disagree on ", field.name, ": ", list, "\n");
  };
  compare(kVersionField);
  if (!lines.empty()) return lines;
  for (const Field& field : kCallFields) compare(field);
  const bool adds = std::all_of(headers.begin(), headers.end(),
                                [](const Header& h) { return h.message == MessageKind::kAdd; });
  if (adds) {
    for (const Field& field : kAddFields) compare(field);
  }
  for (const Field& field : kGroupFields) compare(field);
  if (needs_one_kind(headers.front())) compare(kKindField);
  // A rank that refuses, or makes a different call, need not have filled in these fields.
  const bool refused =
      std::any_of(headers.begin(), headers.end(), [](const Header& h) { return h.refused != 0; });
  if (lines.empty() && !refused) {
    compare(kPreviousField);
    compare(kPathField);
    for (const Field& field : kBallotFields) compare(field);
  }
  return lines;
}

std::string describe_claims(const std::map<int, Header>& claims) {
  Said said;
  for (const auto& [rank, header] : claims) said.emplace_back(rank, &header);
  std::string text;
  const auto describe = [&](const Field& field) {
    const std::string list = field.compare(said, " to ");
    if (!list.empty()) text += concat(text.empty() ? "" : ", ", field.name, " ", list);
  };
  // In a header of another version the other fields are unvalidated and must not be read, even if
  // all claims have that version.
  describe(kVersionField);
  if (text.empty() && said.front().second->version == kVersion) {
    for_all_fields(describe);
    for (const Field& field : kIdleFields) {
      if (text.empty()) describe(field);
    }
  }
  return text.empty() ? "headers that differ where nothing is read" : text;
}

}  // namespace byzccl::collective
