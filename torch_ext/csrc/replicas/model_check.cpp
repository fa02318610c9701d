// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/model_check.hpp"

#include <ATen/ops/view_as_real.h>

#include <algorithm>
#include <bit>
#include <byzccl/error.hpp>
#include <cstddef>
#include <string_view>
#include <utility>

#include "torch_ext/csrc/common/as_real.hpp"
#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/tensor/digests.hpp"
#include "torch_ext/csrc/verify/fields.hpp"

namespace byzccl::torch::replicas {
namespace {

using verify::FieldReader;
using verify::FieldWriter;

constexpr std::string_view kNotFinite = "has NaN or infinity in ";
constexpr std::string_view kNoBackward =
    "was checked without its backward pass, so the check has not passed. Run all steps on the "
    "thread that has made the RobustDataParallel";

/// Returns the numbers that a tensor stores as a dense, real tensor.
at::Tensor stored_values(const at::Tensor& tensor) {
  at::Tensor values = tensor.detach();
  if (values.is_sparse()) values = values.coalesce();
  if (values.layout() != at::kStrided) values = values.values();
  return as_real(values);
}

/// Like count_non_finite(), also for FP8. Only one such tensor has a copy in float32 at a time.
std::vector<NonFinite> count_in_any_float(const std::vector<at::Tensor>& tensors) {
  std::vector<at::Tensor> usual = tensors;
  std::erase_if(usual, [](const at::Tensor& x) { return !is_usual_float(x); });
  std::vector<NonFinite> counts = count_non_finite(usual);
  for (std::int64_t i = 0; i < std::ssize(tensors); ++i) {
    if (is_usual_float(tensors[i])) continue;
    counts.insert(counts.begin() + i, count_non_finite({tensors[i].to(at::kFloat)}).front());
  }
  return counts;
}

void write_rows(const NamedTensors& parameters, FieldWriter& out) {
  Keys names;
  std::vector<at::Tensor> tensors;
  for (const auto& [name, parameter] : parameters) {
    if (parameter.numel() == 0) continue;
    names.push_back(name);
    tensors.push_back(parameter.detach());
  }
  const at::Tensor checksums = torch::digests(tensors);
  const std::vector<Sketch> all = sketches(tensors);
  for (std::size_t i = 0; i < names.size(); ++i) {
    FieldWriter sketch;
    for (const double each : all[i]) sketch << std::bit_cast<std::int64_t>(each);
    out << names[i] << checksums.const_data_ptr<std::int64_t>()[i] << sketch.bytes;
  }
}

Replica read_rows(std::string_view text) {
  Replica replica;
  for (FieldReader in(text); in.has_more();) {
    Row& row = replica.rows.emplace_back();
    row.name = in.text();
    row.key = concat(replica.rows.size(), " ", row.name);  // A program may repeat a name.
    row.checksum = in.number();
    for (FieldReader sketch(in.text()); sketch.has_more();)
      row.sketch.push_back(std::bit_cast<double>(sketch.number()));
  }
  return replica;
}

std::string describe(const std::string& kind, const std::vector<Ranks>& groups,
                     const std::string& place, const JobRanks& job_ranks) {
  if (kind == "rounding")
    return concat("[replica-rounding] the replicas differ within rounding in ", place);
  if (kind != "tie") {
    return concat("[replica-mismatch] the replica of rank ", job_ranks.of(groups.front().front()),
                  " differs from the others in ", place);
  }
  return concat("[replicas-split] the replicas differ in ", place, ", for example between ranks ",
                job_ranks.of(groups.front().front()), " and ", job_ranks.of(groups.back().front()),
                ", and no majority agrees; set may_differ if that is by design");
}

}  // namespace

/// An infinity that is there from the start may be a mask or a bound. NaN is never accepted.
std::string ModelCheck::find_non_finite(const NamedTensors& saved) {
  NamedTensors floats;
  std::vector<at::Tensor> tensors;
  for (const auto& each : saved) {
    if (!each.second.defined()) continue;
    at::Tensor values = stored_values(each.second);
    if (!values.is_floating_point() || values.numel() == 0) continue;
    floats.push_back(each);
    tensors.push_back(std::move(values));
  }
  const std::vector<NonFinite> counts = count_in_any_float(tensors);
  std::string found;
  for (std::size_t i = 0; i < floats.size(); ++i) {
    const auto& [name, tensor] = floats[i];
    const auto [nans, above, below] = counts[i];
    const auto [first_nans, first_above, first_below] =
        at_first_.try_emplace(name, counts[i]).first->second;
    const bool is_statistic = name.ends_with("running_mean") || name.ends_with("running_var");
    const bool is_intended = tensor.requires_grad()
                                 ? above == 0 && below <= first_below
                                 : first_above + first_below > 0 && !is_statistic;
    if (found.empty() && (nans > 0 || (above + below > 0 && !is_intended)))
      found = concat(kNotFinite, name);
  }
  return found;
}

std::pair<std::string, std::string> ModelCheck::report(const NamedTensors& compared,
                                                       const NamedTensors& saved,
                                                       bool has_seen_backward) {
  try {
    FieldWriter out, rows;
    write_rows(compared, rows);
    std::string problem = find_non_finite(saved);
    if (problem.empty() && !has_seen_backward) problem = kNoBackward;
    out << problem << verify::hash_of_text(rows.bytes);
    return {out.bytes, rows.bytes};
  } catch (const std::exception& error) {  // A lack of memory must not end a healthy job.
    return {(FieldWriter() << "could not be inspected: " + message_of(error)).bytes, ""};
  }
}

std::string ModelCheck::merge(const std::map<int, std::string>& by_rank,
                              const FetchDetails& fetch) const {
  // The ranks of each part are grouped by the hash of their rows, and by whether they are faulty.
  std::map<int, std::map<std::pair<std::int64_t, bool>, Ranks>> by_part;
  FieldWriter findings;  // Each has a text that stays the same while it lasts, and its message.
  bool has_failed = false;
  for (const auto& [rank, text] : by_rank) {
    FieldReader in(text);
    const std::string_view problem = text.empty() ? "was not inspected" : in.text();
    if (!problem.empty() && !std::exchange(has_failed, true)) {
      const char* code =
          problem.starts_with(kNotFinite) ? "[non-finite-model] " : "[check-missed] ";
      findings << code << concat(code, "the model of rank ", job_ranks_.of(rank), " ", problem);
    }
    by_part[rank % parts_][{in.number(), faulty_.contains(rank)}].push_back(rank);
  }
  Outcome out;
  for (const auto& [part, groups] : by_part) {
    if (groups.begin()->first.first == groups.rbegin()->first.first) continue;
    std::map<int, Replica> distinct;
    for (const auto& [key, ranks] : groups) {
      const std::string_view rows = fetch(ranks.front()).value_or("");
      has_failed |= verify::hash_of_text(rows) != key.first;
      Replica& replica = distinct[ranks.front()] = read_rows(rows);
      replica.copies.assign(ranks.begin() + 1, ranks.end());
    }
    vote_.judge(distinct, faulty_, out);
  }
  FieldWriter unequal;
  for (const auto& [key, is_far] : out.unequal) {
    unequal << key << std::int64_t{is_far} << std::int64_t{out.split.contains(key)};
    has_failed |= is_far;
  }
  for (const auto& [kind, groups, place] : out.findings) {
    if (kind == "rounding" && has_failed) continue;
    findings << concat(kind, kind == "differs" ? groups.front().front() : 0)
             << describe(kind, groups, place, job_ranks_);
  }
  return (FieldWriter() << std::int64_t{!has_failed} << unequal.bytes << findings.bytes).bytes;
}

std::vector<std::string> ModelCheck::judge(const VerifierResults& results) {
  for (const OperatorVerdict& verdict : results.verdicts) note_verdict(verdict);
  for (const WrongCollective& wrong : results.collectives) note_wrong_data(wrong.step);
  std::vector<std::string> warnings;
  if (!results.improbable_sums.empty() && !std::exchange(had_improbable_sum_, true)) {
    const WrongCollective& sum = results.improbable_sums.front();
    warnings.push_back(concat("[wrong-collective] step ", sum.step, ": ", sum.reason,
                              ". Training continues. Reduce in float32 to be sure"));
  }
  for (const auto& [step, merged] : results.attachments) {
    FieldReader in(merged);
    const bool has_passed = in.number() != 0;
    // A faulty device may pass by chance.
    if (has_passed && results.passed && faulty_.empty() && !has_wrong_data_) clean_ = step;
    Unequal unequal;
    std::set<std::string> split;
    for (FieldReader each(in.text()); each.has_more();) {
      const std::string key(each.text());
      unequal[key] = each.number() != 0;
      if (each.number() != 0) split.insert(key);
    }
    vote_.remember(std::move(unequal), split);
    const std::string advice =
        clean_ < 0 ? ". No step of this run is clean"
                   : concat(". Let all ranks load a checkpoint of step ", clean_, " or earlier");
    const std::set<std::string> known = std::exchange(standing_, {});
    for (FieldReader each(in.text()); each.has_more();) {
      const auto [finding, is_first] = standing_.emplace(each.text());
      const std::string_view text = each.text();
      const bool is_harmless = has_passed || text.starts_with("[check-missed]");
      if (is_first && !known.contains(*finding))
        warnings.push_back(concat(text, " (step ", step, ")", is_harmless ? "" : advice));
    }
  }
  return warnings;
}

/// The checks that a confirmed device has passed since its first error prove nothing.
void ModelCheck::note_verdict(const OperatorVerdict& verdict) {
  const std::int64_t before = clean_before_.try_emplace(verdict.rank, clean_).first->second;
  if (verdict.outcome == "device") {
    faulty_.insert(verdict.rank);
    clean_ = std::min(clean_, before);
  } else {
    faulty_.erase(verdict.rank);
  }
}

void ModelCheck::note_wrong_data(std::int64_t step) {
  has_wrong_data_ = true;
  clean_ = std::min(clean_, step);
}

}  // namespace byzccl::torch::replicas
