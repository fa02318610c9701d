// SPDX-License-Identifier: MIT
// Adds up consecutive steps of a run log, whose lists have a number for each rank. Python would
// take most of a report's time to make objects of those numbers.

#include "torch_ext/csrc/bindings/health_steps.hpp"

#include <pybind11/stl.h>

#include <algorithm>
#include <array>
#include <bitset>
#include <charconv>
#include <cmath>
#include <cstdint>
#include <functional>
#include <limits>
#include <optional>
#include <string_view>
#include <utility>
#include <vector>

namespace byzccl::torch {
namespace {

namespace py = pybind11;

constexpr double kNull = std::numeric_limits<double>::quiet_NaN();

/// Reads a strict subset of JSON. A method that returns false may have consumed some text.
class Cursor {
 public:
  explicit Cursor(std::string_view text) : rest_(text) {}

  bool is_done() const { return rest_.empty(); }

  /// Also skips a space before the token.
  bool take(std::string_view token) {
    skip(" ");
    return skip(token);
  }

  /// Reads a number that is not negative, or null as NaN.
  bool take_number(double& value) {
    if (take("null")) {
      value = kNull;
      return true;
    }
    // Up to 15 digits and the power of ten are exact, so their quotient is rounded correctly.
    constexpr std::array kPowers{1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8};
    constexpr std::size_t kExactDigits = 15;
    const std::string_view text = rest_;
    std::uint64_t digits = 0;
    const std::size_t whole = append_digits(digits);
    if (whole == 0 || (whole > 1 && text.front() == '0')) return false;
    const bool has_point = skip(".");
    const std::size_t decimals = has_point ? append_digits(digits) : 0;
    if (has_point && decimals == 0) return false;
    if (whole + decimals <= kExactDigits && decimals < kPowers.size() && !rest_.starts_with('e')) {
      value = static_cast<double>(digits) / kPowers[decimals];
      return true;
    }
    const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), value);
    rest_ = text.substr(static_cast<std::size_t>(end - text.data()));
    return error == std::errc();
  }

  bool take_number(std::int64_t& value) {
    constexpr std::size_t kMostDigits = 18;
    skip(" ");
    const bool has_zero = rest_.starts_with('0');
    std::uint64_t digits = 0;
    const std::size_t count = append_digits(digits);
    value = static_cast<std::int64_t>(digits);
    return count == 1 || (count > 1 && count <= kMostDigits && !has_zero);
  }

  template <class Number>
  bool take_list(std::vector<Number>& values) {
    values.clear();
    if (!take("[")) return false;
    if (skip("]")) return true;
    do {
      if (!take_number(values.emplace_back())) return false;
    } while (skip(","));
    return skip("]");
  }

 private:
  bool skip(std::string_view token) {
    if (!rest_.starts_with(token)) return false;
    rest_.remove_prefix(token.size());
    return true;
  }

  std::size_t append_digits(std::uint64_t& number) {
    std::size_t count = 0;
    for (; count < rest_.size() && rest_[count] >= '0' && rest_[count] <= '9'; ++count) {
      number = 10 * number + static_cast<std::uint64_t>(rest_[count] - '0');
    }
    rest_.remove_prefix(count);
    return count;
  }

  std::string_view rest_;
};

struct LoggedStep {
  std::int64_t step = 0;
  double time = 0;
  std::vector<double> times_farther;
  std::vector<double> waited;
  std::vector<std::int64_t> not_finite;
  std::vector<std::int64_t> excluded;
  std::vector<std::int64_t> flagged;
  std::vector<std::int64_t> zeros;
  std::vector<std::int64_t> lost;

  /// Accepts only a whole line of a step that has no other fields than these, and valid values.
  bool read(std::string_view line) {
    Cursor text(line);
    if (!text.take(R"({"event":)") || !text.take(R"("step")")) return false;
    std::bitset<kRequiredFields> found;
    flagged.clear();
    lost.clear();
    while (text.take(",")) {
      if (!read_field(text, found)) return false;
    }
    const auto is_null = [](double value) { return std::isnan(value); };
    return text.take("}\n") && text.is_done() && found.all() && !is_null(time) &&
           !times_farther.empty() && waited.size() == times_farther.size() &&
           std::ranges::none_of(waited, is_null) && are_ranks(not_finite) && are_ranks(excluded) &&
           are_ranks(flagged);
  }

 private:
  static constexpr std::size_t kRequiredFields = 6;

  bool read_field(Cursor& text, std::bitset<kRequiredFields>& found) {
    std::size_t field = 0;
    const auto has_required = [&](std::string_view key) {
      const bool has = text.take(key);
      if (has) found.set(field);
      ++field;
      return has;
    };
    if (has_required(R"("time":)")) return text.take_number(time);
    if (has_required(R"("step":)")) return text.take_number(step);
    if (has_required(R"("times_farther":)")) return text.take_list(times_farther);
    if (has_required(R"("waited":)")) return text.take_list(waited);
    if (has_required(R"("not_finite":)")) return text.take_list(not_finite);
    if (has_required(R"("excluded":)")) return text.take_list(excluded);
    if (text.take(R"("flagged":)")) return text.take_list(flagged);
    if (text.take(R"("zeros":)")) return text.take_list(zeros);
    return text.take(R"("lost":)") && text.take_list(lost);
  }

  bool are_ranks(const std::vector<std::int64_t>& ranks) const {
    return std::ranges::adjacent_find(ranks, std::greater_equal()) == ranks.end() &&
           (ranks.empty() || ranks.back() < std::ssize(times_farther));
  }
};

class StepFold {
 public:
  /// Returns false, and changes nothing, unless the line is a step of the usual form that fits.
  bool add(std::string_view line) {
    constexpr std::size_t kMostValues = 32'768;
    if (scores.size() >= kMostValues || !next_.read(line)) return false;
    const std::size_t n = next_.times_farther.size();
    if (steps.empty()) {
      farthest.resize(n);
      waited.resize(n);
      not_finite.resize(n);
      excluded.resize(n);
      flagged.resize(n);
    } else if (n != farthest.size() || next_.lost != last.lost) {
      return false;
    }
    std::swap(last, next_);
    steps.emplace_back(last.step, last.time);
    const std::size_t row = scores.size();
    scores.insert(scores.end(), last.times_farther.begin(), last.times_farther.end());
    for (std::size_t rank = 0; rank < n; ++rank) {
      farthest[rank] = std::max(farthest[rank], last.times_farther[rank]);  // It ignores NaN.
      waited[rank] += last.waited[rank];
    }
    for (const std::int64_t rank : last.not_finite) {
      ++not_finite[rank];
      scores[row + rank] = std::numeric_limits<double>::infinity();
    }
    for (const std::int64_t rank : last.excluded) ++excluded[rank];
    for (const std::int64_t rank : last.flagged) ++flagged[rank];
    return true;
  }

  std::vector<std::pair<std::int64_t, double>> steps;  ///< the number and the time of each
  /// [steps, ranks] infinity if a gradient was not finite, and NaN if it was not measured.
  std::vector<double> scores;
  // These are [ranks]: a maximum, a sum, and counts of steps.
  std::vector<double> farthest;
  std::vector<double> waited;
  std::vector<int> not_finite;
  std::vector<int> excluded;
  std::vector<int> flagged;
  LoggedStep last;

 private:
  LoggedStep next_;
};

py::dict last_entry(const StepFold& fold) {
  py::list times_farther;
  for (const double times : fold.last.times_farther) {
    times_farther.append(std::isnan(times) ? std::nullopt : std::optional(times));
  }
  py::dict entry;
  entry["times_farther"] = times_farther;
  entry["not_finite"] = fold.last.not_finite;
  entry["lost"] = fold.last.lost;
  return entry;
}

py::bytes scores_of(const StepFold& fold) {
  return {reinterpret_cast<const char*>(fold.scores.data()), fold.scores.size() * sizeof(double)};
}

}  // namespace

void bind_health_steps(py::module_& m) {
  py::class_<StepFold>(m, "StepFold")
      .def(py::init())
      .def("add", &StepFold::add, py::arg("line"))
      .def("__len__", [](const StepFold& fold) { return fold.steps.size(); })
      .def("last_entry", &last_entry)
      .def("scores", &scores_of)
      .def_readonly("steps", &StepFold::steps)
      .def_readonly("farthest", &StepFold::farthest)
      .def_readonly("waited", &StepFold::waited)
      .def_readonly("not_finite", &StepFold::not_finite)
      .def_readonly("excluded", &StepFold::excluded)
      .def_readonly("flagged", &StepFold::flagged);
}

}  // namespace byzccl::torch
