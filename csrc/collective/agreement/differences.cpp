// SPDX-License-Identifier: MIT
#include "csrc/collective/agreement/differences.hpp"

#include <algorithm>
#include <bit>
#include <byzccl/error.hpp>
#include <cstddef>
#include <cstdint>
#include <utility>

#include "csrc/base/rank_lists.hpp"
#include "csrc/base/terms.hpp"

namespace byzccl::collective {
namespace {

/// Headers, each with the rank under which its values are listed.
using Said = std::vector<std::pair<int, const Header*>>;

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

std::string describe_input_dtype(const Header& header) {
  return header.narrow == Narrow::kNone ? "that of the result"
                                        : std::string(to_text(dtype_of(header.narrow)));
}

std::string describe_refusal(const Header& header) {
  return header.refused == 0 ? "none" : concat("\"", header.reason, "\"");
}

/// When the ranks must agree on a field.
enum class Agree {
  kAlways,
  kInAdds,     ///< if all of them add a bucket
  kOnOneKind,  ///< if the call needs_one_kind()
  kIfFilled,   ///< A rank that refuses, or makes a different call, need not have filled it in.
  kNever,      ///< Ranks may differ, although each rank must send the same value to all peers.
  kIdle,       ///< The call does not use it, but a rank may still send peers different values.
};

struct Field {
  const char* name;
  std::string (*read)(const Header&);
  Agree agree = Agree::kAlways;

  /// Returns e.g. "krum(f=1) from ranks 0, 1; mean from rank 2", or "" if all values are equal.
  std::string compare(const Said& said, const char* link) const {
    std::vector<std::string> values;  // in order of first occurrence
    std::map<std::string, std::vector<int>> ranks_with;
    for (const auto& [rank, header] : said) {
      const std::string value = read(*header);
      if (!ranks_with.contains(value)) values.push_back(value);
      ranks_with[value].push_back(rank);
    }
    if (values.size() < 2) return "";
    std::string list;
    for (const std::string& value : values) {
      list += concat(list.empty() ? "" : "; ", value.empty() ? "(empty)" : value, link,
                     list_ranks(ranks_with[value]));
    }
    return list;
  }
};

std::string true_or_false(bool value) { return value ? "true" : "false"; }
std::string with_or_apart(std::uint8_t value) { return value != 0 ? "with it" : "apart"; }

std::string describe_planning(const Header& header) {
  if (header.planning >= Planning::kPreferred) return "the default";
  return true_or_false(header.planning == Planning::kAlways);
}

std::string describe_testing(const Header& header) {
  if (header.testing == Testing::kFails) return "the default";
  return true_or_false(header.testing == Testing::kDiscards);
}

std::string describe_ceiling(const Header& header) {
  return header.ceiling == 0 ? "the default" : value_text(std::bit_cast<double>(header.ceiling));
}

const Field kVersionField{"protocol version",
                          [](const Header& h) { return std::to_string(h.version); }};
/// The other fields, in the order in which messages list them.
const Field kFields[] = {
    {"rule", [](const Header& h) { return std::string(h.rule); }},
    {"collective", [](const Header& h) { return to_text(h.operation, h.root); }},
    {"algorithm", [](const Header& h) { return std::string(to_text(h.algorithm)); }},
    {"enforce", [](const Header& h) { return true_or_false(h.observes == 0); }},
    {"step", [](const Header& h) { return std::to_string(h.step); }},
    {"call", describe_call},
    {"dtype", [](const Header& h) { return std::string(to_text(h.dtype)); }, Agree::kInAdds},
    {"count", [](const Header& h) { return std::to_string(h.count); }, Agree::kInAdds},
    {"world size", [](const Header& h) { return std::to_string(h.size); }},
    {"chunk_bytes", [](const Header& h) { return std::to_string(h.chunk_bytes); }},
    {"fused", [](const Header& h) { return std::string(to_text(h.fused)); }},
    {"planned", describe_planning},
    {"integrity", [](const Header& h) { return std::string(to_text(h.integrity)); }},
    {"audit_rate", [](const Header& h) { return value_text(std::bit_cast<double>(h.audit_rate)); }},
    {"parts", [](const Header& h) { return std::to_string(h.more_parts + 1); }},
    {"ranks_per_voter", [](const Header& h) { return std::to_string(h.more_ranks + 1); }},
    {"device kind", [](const Header& h) { return std::string(h.kind); }, Agree::kOnOneKind},
    {"previous output", describe_previous, Agree::kIfFilled},
    {"the fastest path", [](const Header& h) { return std::string(to_text(h.path)); },
     Agree::kIfFilled},
    {"weight_cap", [](const Header& h) { return value_text(weight_cap_of(h)); }, Agree::kIfFilled},
    {"lowers_f", [](const Header& h) { return true_or_false(h.lowers_f != 0); }, Agree::kIfFilled},
    {"widens", [](const Header& h) { return true_or_false(h.widens != 0); }, Agree::kIfFilled},
    {"ceiling", describe_ceiling, Agree::kIfFilled},
    {"the check of results", describe_testing, Agree::kIfFilled},
    {"discard_non_finite",
     [](const Header& h) { return true_or_false(h.discards_non_finite != 0); }, Agree::kIfFilled},
    {"ignored ranks", describe_ignored, Agree::kIfFilled},
    {"history", [](const Header& h) { return true_or_false(h.has_history != 0); },
     Agree::kIfFilled},
    {"vote", describe_vote, Agree::kNever},
    {"input dtype", describe_input_dtype, Agree::kNever},
    {"refusal", describe_refusal, Agree::kNever},
    {"vector", [](const Header& h) { return std::string(h.zero != 0 ? "zero" : "not zero"); },
     Agree::kNever},
    {"summary", [](const Header& h) { return with_or_apart(h.has_summary); }, Agree::kNever},
    {"nonce", [](const Header& h) { return std::to_string(h.nonce); }, Agree::kNever},
    {"layout", [](const Header& h) { return std::to_string(h.layout); }, Agree::kNever},
    {"finish", [](const Header& h) { return with_or_apart(h.last); }, Agree::kNever},
    {"root", [](const Header& h) { return std::to_string(h.root); }, Agree::kIdle},
    {"reason", [](const Header& h) { return std::string(h.reason); }, Agree::kIdle}};

}  // namespace

std::string find_differences(const std::vector<Header>& headers, int first_rank, int stride,
                             const JobRanks& job_ranks) {
  Said said;
  for (std::size_t r = 0; r < headers.size(); ++r) {
    said.emplace_back(job_ranks.of(first_rank + stride * static_cast<int>(r)), &headers[r]);
  }
  std::string lines;
  const auto compare = [&](const Field& field) {
    const std::string list = field.compare(said, " from ");
    if (!list.empty()) lines += concat("ranks disagree on ", field.name, ": ", list, "\n");
  };
  compare(kVersionField);
  if (!lines.empty()) return lines;
  const bool adds =
      std::ranges::all_of(headers, [](const Header& h) { return h.message == MessageKind::kAdd; });
  const bool refused = std::ranges::any_of(headers, &Header::refused);
  for (const Field& field : kFields) {
    if (field.agree == Agree::kAlways || (field.agree == Agree::kInAdds && adds) ||
        (field.agree == Agree::kOnOneKind && needs_one_kind(headers.front()))) {
      compare(field);
    }
  }
  if (!lines.empty() || refused) return lines;
  for (const Field& field : kFields) {
    if (field.agree == Agree::kIfFilled) compare(field);
  }
  return lines;
}

std::string describe_claims(const std::map<int, Header>& claims, const JobRanks& job_ranks) {
  Said said;
  for (const auto& [rank, header] : claims) said.emplace_back(job_ranks.of(rank), &header);
  std::string text;
  const auto describe = [&](const Field& field) {
    const std::string list = field.compare(said, " to ");
    if (!list.empty()) text += concat(text.empty() ? "" : ", ", field.name, " ", list);
  };
  // In a header of another version the other fields are unvalidated and must not be read, even if
  // all claims have that version.
  describe(kVersionField);
  if (text.empty() && said.front().second->version == kVersion) {
    for (const Field& field : kFields) {
      if (field.agree != Agree::kIdle || text.empty()) describe(field);
    }
  }
  return text.empty() ? "headers that differ where nothing is read" : text;
}

}  // namespace byzccl::collective
