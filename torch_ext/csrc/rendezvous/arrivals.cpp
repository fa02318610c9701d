// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/rendezvous/arrivals.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/nodes.hpp>
#include <byzccl/options.hpp>
#include <charconv>
#include <map>
#include <sstream>
#include <utility>

#include "csrc/path/path.hpp"
#include "csrc/recovery/members.hpp"

namespace byzccl::torch {
namespace {

constexpr std::size_t kLongestMachine = 200;
constexpr std::size_t kListedRanksOfDevice = 64;

bool is_device_name(const std::string& text) {
  return !text.empty() && text.size() < 32 &&
         std::ranges::all_of(text, [](char c) { return c >= 'a' && c <= 'z'; });
}

void replace_unprintable(std::string& text) {
  std::ranges::replace_if(text, [](char c) { return c < ' ' || c > '~'; }, '?');
}

/// Ends `text` before the first `separator`, and returns what has followed that.
std::string split_off(std::string& text, char separator) {
  const std::size_t at = text.find(separator);
  if (at == std::string::npos) return "";
  std::string rest = text.substr(at + 1);
  text.resize(at);
  return rest;
}

void check_same_device(const std::vector<Arrival>& arrivals, const JobRanks& job_ranks) {
  std::map<std::string, std::vector<int>> ranks_by_device;
  for (int rank = 0; const Arrival& each : arrivals) ranks_by_device[each.device].push_back(rank++);
  if (ranks_by_device.size() == 1) return;
  std::string said;
  for (auto& [device, ranks] : ranks_by_device) {
    const bool has_more = ranks.size() > kListedRanksOfDevice;
    if (has_more) ranks.resize(kListedRanksOfDevice);
    said += concat(said.empty() ? "" : "; ", device, " on [",
                   recovery::listed(job_ranks.of_each(ranks)), has_more ? ", ...]" : "]");
  }
  throw MismatchError("ranks reduce tensors of different devices: " + said);
}

int common_ranks_per_voter(const std::vector<Arrival>& arrivals, int option,
                           const std::vector<int>& job_ranks) {
  const auto option_in = [](const std::string& voter) {
    return voter.empty() ? "1" : voter.contains(':') ? "node" : voter;
  };
  const std::string first = option_in(arrivals.front().voter);
  std::vector<std::string> voters;
  for (const Arrival& arrival : arrivals) {
    if (option_in(arrival.voter) != first) {
      const JobRanks in_job(job_ranks);
      throw MismatchError(concat("ranks disagree on ranks_per_voter: ", first, " from rank ",
                                 in_job.of(0), "; ", option_in(arrival.voter), " from rank ",
                                 in_job.of(static_cast<int>(voters.size()))));
    }
    voters.push_back(arrival.voter);
  }
  const int size = option == kRanksOfNode ? ranks_of_each_node(voters, job_ranks) : option;
  check_ranks_per_voter(size, static_cast<int>(arrivals.size()));
  return size;
}

/// Ranks that disagree connect all pairs, so that their first call can report the other options.
int common_row_length(const std::vector<Arrival>& arrivals) {
  const int length = arrivals.front().row_length;
  const auto size = std::ssize(arrivals);
  const bool is_common = std::ranges::count(arrivals, length, &Arrival::row_length) == size;
  return is_common && length > 1 && length <= size ? length : 1;
}

}  // namespace

std::string printable_name(std::string name) {
  name.resize(std::min(name.size(), kLongestMachine));
  replace_unprintable(name);
  return name;
}

std::string Arrival::text() const {
  return concat(device, row_length > 1 ? concat(":", row_length) : "", voter.empty() ? "" : "/",
                voter, " ", machine);
}

std::optional<Arrival> Arrival::parse(const std::string& text) {
  Arrival arrival{text, ""};
  arrival.machine = printable_name(split_off(arrival.device, ' '));
  arrival.voter = printable_name(split_off(arrival.device, '/'));
  const std::string length = split_off(arrival.device, ':');
  std::from_chars(length.data(), length.data() + length.size(), arrival.row_length);
  if (!is_device_name(arrival.device)) return std::nullopt;
  return arrival;
}

ArrivalSummary ArrivalSummary::of(const std::vector<std::string>& arrivals, int ranks_per_voter,
                                  const std::vector<int>& job_ranks) {
  ArrivalSummary summary;
  std::vector<Arrival> parsed;
  for (const std::string& post : arrivals) {
    std::optional<Arrival> arrival = Arrival::parse(post);
    if (!arrival) return {.kind = Kind::kUnreadable, .culprit = static_cast<int>(parsed.size())};
    summary.machine_bytes = std::max(summary.machine_bytes, arrival->machine.size());
    parsed.push_back(*std::move(arrival));
  }
  try {
    check_same_device(parsed, JobRanks(job_ranks));
    summary.ranks_per_voter = common_ranks_per_voter(parsed, ranks_per_voter, job_ranks);
  } catch (const MismatchError& error) {
    return {Kind::kMismatch, error.what()};
  } catch (const InvalidArgument& error) {
    return {Kind::kInvalid, error.what()};
  }
  summary.row_length =
      summary.ranks_per_voter > 1 ? summary.ranks_per_voter : common_row_length(parsed);
  return summary;
}

std::string ArrivalSummary::text() const {
  return concat(static_cast<int>(kind), " ", culprit, " ", store_host, " ", ranks_per_voter, " ",
                row_length, " ", machine_bytes, " ", message);
}

std::optional<ArrivalSummary> ArrivalSummary::parse(const std::string& text, int size) {
  ArrivalSummary summary;
  int number = 0;
  std::istringstream fields(text);
  fields.imbue(std::locale::classic());
  fields >> number >> summary.culprit >> summary.store_host >> summary.ranks_per_voter >>
      summary.row_length >> summary.machine_bytes;
  const auto is_rank = [size](int rank) { return rank >= 0 && rank < size; };
  const auto divides = [size](int length) { return length > 0 && size % length == 0; };
  if (!fields || number < 0 || number > static_cast<int>(Kind::kInvalid) ||
      !is_rank(summary.culprit) || (summary.store_host != -1 && !is_rank(summary.store_host)) ||
      !divides(summary.ranks_per_voter) || summary.row_length < 1 || summary.row_length > size ||
      summary.machine_bytes > kLongestMachine) {
    return std::nullopt;
  }
  summary.kind = static_cast<Kind>(number);
  std::getline(fields >> std::ws, summary.message);
  replace_unprintable(summary.message);
  return summary;
}

}  // namespace byzccl::torch
