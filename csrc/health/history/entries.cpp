// SPDX-License-Identifier: MIT
#include "csrc/health/history/entries.hpp"

#include <algorithm>
#include <cmath>
#include <limits>

#include "csrc/base/printable.hpp"

namespace byzccl::health {
namespace {

using namespace std::string_view_literals;

/// It cannot occur inside a JSON string, where quotes are escaped.
constexpr std::string_view kEntryStart = R"({"event")";
constexpr std::string_view kSpace = " \t\r";

/// Takes the parser's events for one entry. Unlike Json::parse(), it can stop before a step's
/// lists, which a job that reads its log at the start does not need. It gives up on an entry that
/// is no step, or too complex.
class StepParser final : public Json::json_sax_t {
 public:
  explicit StepParser(bool has_ranks) : has_ranks_(has_ranks) {}

  /// Call it once. `text` must be an object.
  std::optional<LoggedStep> parse(std::string_view text) {
    const bool is_whole = Json::sax_parse(text, this);
    is_moderate_ = is_whole || is_other_;
    if (!(is_whole || is_cut_short_) || !has_head() || (has_ranks_ && !has_valid_lists()))
      return std::nullopt;
    return std::move(step_);
  }
  /// Whether a Json of the text would take little time and stack. If not, it is no entry.
  bool is_moderate() const { return is_moderate_; }
  /// Lets it give up at once on another event, because the text is too short to do harm.
  void trust_size() { is_short_ = true; }

  bool null() override { return number(std::numeric_limits<double>::quiet_NaN()); }
  bool boolean(bool /*value*/) override { return null(); }
  bool binary(binary_t& /*value*/) override { return null(); }
  bool number_integer(std::int64_t value) override { return number(static_cast<double>(value)); }
  bool number_unsigned(std::uint64_t value) override { return number(static_cast<double>(value)); }
  bool number_float(double value, const std::string& /*text*/) override { return number(value); }

  bool string(std::string& value) override {
    if (keys_.size() == 1 && key_ == "run") step_.run = value;
    if (keys_.size() != 1 || key_ != "event") return null();
    is_step_ = value == "step";
    is_other_ = !is_step_ && is_short_;
    return !is_other_;
  }

  bool key(std::string& name) override {
    constexpr int kMostKeys = 1024;  // An object's keys are searched one by one.
    (keys_.size() == 1 ? key_ : inner_key_) = name;
    return ++keys_.back() <= kMostKeys;
  }

  bool start_object(std::size_t /*size*/) override {
    constexpr std::size_t kMostDepth = 64;
    keys_.push_back(0);
    return keys_.size() <= kMostDepth;
  }

  bool start_array(std::size_t size) override {
    is_cut_short_ = !has_ranks_ && has_head();
    if (keys_.size() == 1) choose_list();
    return !is_cut_short_ && start_object(size);
  }

  bool end_object() override { return end_array(); }

  bool end_array() override {
    keys_.pop_back();
    numbers_ = nullptr;
    ranks_ = nullptr;
    return true;
  }

  bool parse_error(std::size_t /*place*/, const std::string& /*token*/,
                   const Json::exception& /*error*/) override {
    return false;
  }

 private:
  bool has_head() const { return is_step_ && has_time_ && has_number_; }

  bool has_valid_lists() const {
    const auto count = std::ssize(step_.times_farther);
    const auto are_ranks = [&](const std::vector<int>& ranks) {
      return std::ranges::all_of(ranks, [&](int rank) { return rank >= 0 && rank < count; });
    };
    return count > 0 &&
           std::ranges::none_of(step_.waited, [](double x) { return std::isnan(x); }) &&
           are_ranks(step_.not_finite) && are_ranks(step_.excluded) && are_ranks(step_.flagged);
  }

  void choose_list() {
    if (key_ == "times_farther") numbers_ = &step_.times_farther;
    if (key_ == "waited") numbers_ = &step_.waited;
    if (key_ == "not_finite") ranks_ = &step_.not_finite;
    if (key_ == "excluded") ranks_ = &step_.excluded;
    if (key_ == "flagged") ranks_ = &step_.flagged;
    if (key_ == "lost") ranks_ = &step_.lost;
  }

  /// NaN stands for any value that is no number.
  bool number(double value) {
    const bool is_count = value >= 0 && value < 0x1p61;
    if (numbers_ != nullptr) {
      numbers_->push_back(value);
    } else if (ranks_ != nullptr) {
      ranks_->push_back(is_count && value < 0x1p31 ? static_cast<int>(value) : -1);
    } else if (keys_.size() > 1) {
      if (key_ == "metrics" && !std::isnan(value)) step_.metrics.emplace_back(inner_key_, value);
    } else if (key_ == "time") {
      has_time_ = !std::isnan(value);
      step_.time = value;
    } else if (key_ == "step" && is_count) {
      has_number_ = true;
      step_.step = static_cast<std::int64_t>(value);
    } else if (key_ == "serial" && is_count) {
      step_.serial = static_cast<std::int64_t>(value);
    }
    return true;
  }

  bool has_ranks_;
  LoggedStep step_;
  std::vector<int> keys_;  // how many each open object or array has
  std::string key_;
  std::string inner_key_;
  std::vector<double>* numbers_ = nullptr;
  std::vector<int>* ranks_ = nullptr;
  bool is_short_ = false;
  bool is_step_ = false;
  bool is_other_ = false;
  bool has_time_ = false;
  bool has_number_ = false;
  bool is_cut_short_ = false;
  bool is_moderate_ = false;
};

/// Returns nothing unless `text` is a JSON object.
std::optional<LinePart> parse_object(std::string_view text, bool has_ranks) {
  constexpr std::size_t kShortBytes = 2048;
  StepParser parser(has_ranks);
  if (text.size() <= kShortBytes) parser.trust_size();
  if (std::optional<LoggedStep> step = parser.parse(text)) return std::move(*step);
  if (!parser.is_moderate()) return std::nullopt;
  Json entry = Json::parse(text, nullptr, /*allow_exceptions=*/false);
  if (!entry.is_object()) return std::nullopt;
  if (!entry.contains("event")) return Unreadable{Unreadable::Kind::kOtherText, text};
  return std::optional<LinePart>(std::in_place, std::in_place_type<Json>, std::move(entry));
}

/// Earlier releases wrote a name that is not UTF-8 with lone surrogates, which the parser
/// refuses.
std::string without_surrogates(std::string_view text) {
  std::string plain;
  for (std::size_t at = 0; at < text.size(); ++at) {
    if (text.substr(at, 3) == R"(\ud)") plain += '\\';
    if (text.substr(at, 2) == R"(\\)") plain += text[at++];
    plain += static_cast<unsigned char>(text[at]) < 0x80 ? text[at] : '?';
  }
  return plain;
}

/// Adds text that is no JSON object, unless it is blank.
void add_unreadable(std::string_view text, std::vector<LinePart>& parts) {
  using Kind = Unreadable::Kind;
  const std::string_view written = text.substr(0, text.find('\0'));
  if (printable(text).find_first_not_of(' ') == std::string::npos) return;
  const bool may_be_json = text.find_first_of("\"{}\0"sv) != std::string_view::npos;
  Kind kind = may_be_json ? Kind::kUnknown : Kind::kOtherText;
  if (written.starts_with(kEntryStart) || kEntryStart.starts_with(written)) kind = Kind::kCutEntry;
  parts.emplace_back(Unreadable{kind, text});
}

/// `piece` has at most one entry, and begins with it.
void add_parts(std::string_view piece, bool has_ranks, std::vector<LinePart>& parts) {
  const std::string_view object = piece.substr(0, piece.rfind('}') + 1);
  std::optional<LinePart> part;
  if (object.starts_with('{')) {
    part = parse_object(object, has_ranks);
    if (!part) part = parse_object(without_surrogates(object), has_ranks);
  }
  if (!part) return add_unreadable(piece, parts);
  if (auto* const other = std::get_if<Unreadable>(&*part)) other->text = object;
  parts.push_back(std::move(*part));
  const std::size_t rest = piece.find_first_not_of(kSpace, object.size());
  if (rest != std::string_view::npos) add_unreadable(piece.substr(rest), parts);
}

}  // namespace

std::vector<LinePart> parse_line(std::string_view line, bool has_ranks) {
  constexpr std::size_t kMostParts = 1 << 17;  // Real entries would exceed the limit of a line.
  std::vector<LinePart> parts;
  for (std::size_t start = line.find_first_not_of(kSpace); start != std::string_view::npos;) {
    if (parts.size() >= kMostParts) {
      parts.emplace_back(Unreadable{Unreadable::Kind::kUnknown, line.substr(start)});
      break;
    }
    const std::size_t next = line.find(kEntryStart, start + 1);
    add_parts(line.substr(start, next - start), has_ranks, parts);
    start = next;
  }
  return parts;
}

}  // namespace byzccl::health
