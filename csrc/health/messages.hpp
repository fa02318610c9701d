// SPDX-License-Identifier: MIT
// The table of messages, from which docs/reference/messages.py generates their reference page.
// A message takes one line, so that it stays whole among the output of many ranks.

#pragma once

#include <byzccl/warning.hpp>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "csrc/health/json.hpp"

namespace byzccl::health {

/// The numbers are those of Python's module `logging`.
enum class Level : std::uint8_t { kSilent = 0, kInfo = 20, kWarning = 30, kError = 40 };

/// Which occurrences of a message the monitor logs. kTenfold means the 1st, 10th, 100th and so on.
enum class Repeat : std::uint8_t { kAlways, kOnce, kTenfold };
bool is_due(Repeat repeat, std::int64_t count);

/// The language in which a job trains. Advice names the options and functions of that API.
enum class Language : std::uint8_t { kCpp, kPython };

/// One text, or several of which the value "case" selects one.
struct Wording {
  using Cases = std::vector<std::pair<std::string, std::string>>;

  std::string text = {};
  Cases cases = {};
};

/// In a text, "{name}" stands for a value, and "{name:.2g}" or "{name:.1f}" for a rounded number.
/// The monitor supplies "restart", which says from which checkpoint to restart.
/// "[[a|b]]" stands for a in Python and for b in C++.
struct Message {
  std::string code;
  std::string seen;
  Wording action = {};
  Wording advice = {};
  /// The `event` of its entry in the run log. Without one, a warning has the event "warning".
  std::string event = {};
  Level level = Level::kWarning;
  Repeat repeat = Repeat::kAlways;
  /// The title under which `top` and `report` show it. It is empty unless the model, the hardware
  /// or the protection needs an operator's attention, so a healthy job has no alarm.
  std::string alarm = {};
};

struct Section {
  std::string title;
  std::vector<Message> messages;
};

const std::vector<Section>& message_table();
/// Returns null for an unknown code.
const Message* find_message(std::string_view code);
/// @throws InvalidArgument for an unknown code
const Message& message_of(std::string_view code);

/// Returns a text of the table with only that language's alternatives.
std::string in_language(std::string_view text, Language language);

/// Fills in a message's texts from the object `values`, which it makes printable().
/// @throws InvalidArgument if the code, a value or the case is unknown
Warning make_warning(std::string_view code, const Json& values,
                     std::optional<std::int64_t> step = std::nullopt,
                     std::vector<int> job_ranks = {}, Language language = Language::kCpp);
/// Adds the table's action and advice to a communicator's warning, which has only `seen`.
Warning with_advice(Warning warning, Language language = Language::kCpp);

/// Joins texts with `between`.
std::string join(const std::vector<std::string>& texts, std::string_view between);

}  // namespace byzccl::health
