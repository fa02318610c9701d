// SPDX-License-Identifier: MIT
#include "csrc/base/terms.hpp"

#include <algorithm>
#include <array>

#include "csrc/base/spelling.hpp"

namespace byzccl {
namespace {

bool is_letter(char c) { return (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z'); }
bool is_in_name(char c) { return is_letter(c) || (c >= '0' && c <= '9') || c == '_' || c == '-'; }

class Scanner {
 public:
  Scanner(std::string_view text, const TextKind& kind) : text_(text), kind_(kind) {}

  std::vector<Term> terms() {
    std::vector<Term> terms;
    do {
      terms.push_back(term());
    } while (kind_.is_sum && eat('+'));
    skip_spaces();
    if (at_ < text_.size()) fail("the end");
    return terms;
  }

 private:
  Term term() {
    Term term{name(kind_.term), {}};
    if (!eat('(')) return term;
    do {
      if (eat(')')) return term;  // an empty list, or a trailing comma as in Python
      Argument argument{name("a parameter with its name (such as f=2)"), {}};
      if (!eat('=')) fail(concat("\"=\" and ", kind_.value));
      argument.value = value();
      for (const Argument& earlier : term.arguments) {
        BYZCCL_CHECK(!same_name(earlier.name, argument.name), "parameter \"", argument.name,
                     "\" is given twice in \"", text_, "\"");
      }
      term.arguments.push_back(argument);
    } while (eat(','));
    if (!eat(')')) fail("\",\" or \")\"");
    return term;
  }

  std::string_view name(std::string_view what) {
    skip_spaces();
    const std::size_t begin = at_;
    if (at_ == text_.size() || !is_letter(text_[at_])) fail(what);
    while (at_ < text_.size() && is_in_name(text_[at_])) ++at_;
    return text_.substr(begin, at_ - begin);
  }

  std::string_view value() {
    skip_spaces();
    const std::size_t begin = at_;
    at_ = std::min(text_.find_first_of(" \t,()=", at_), text_.size());
    if (at_ == begin) fail(kind_.value);
    return text_.substr(begin, at_ - begin);
  }

  bool eat(char token) {
    skip_spaces();
    if (at_ == text_.size() || text_[at_] != token) return false;
    ++at_;
    return true;
  }

  void skip_spaces() {
    while (at_ < text_.size() && (text_[at_] == ' ' || text_[at_] == '\t')) ++at_;
  }

  [[noreturn]] void fail(std::string_view expected) {
    skip_spaces();
    const std::string found =
        at_ == text_.size() ? "it ends" : concat("there is \"", text_.substr(at_), "\"");
    throw_invalid_argument(concat("cannot read the ", noun(), " \"", text_, "\": expected ",
                                  expected, ", but ", found));
  }

  /// The noun without its article: "rule" for "a rule".
  std::string_view noun() const { return kind_.whole.substr(kind_.whole.find(' ') + 1); }

  std::string_view text_;
  const TextKind& kind_;
  std::size_t at_ = 0;
};

}  // namespace

bool is_name(std::string_view text) {
  return !text.empty() && is_letter(text.front()) && std::ranges::all_of(text, is_in_name);
}

std::vector<Term> read_terms(std::string_view text, const TextKind& kind) {
  check_length(text, kind.whole);
  return Scanner(text, kind).terms();
}

std::string value_text(double value) {
  std::array<char, 32> digits;  // The shortest form of a double has at most 24 characters.
  return {digits.data(), std::to_chars(digits.data(), digits.data() + digits.size(), value).ptr};
}

void TermWriter::add(std::string_view name, std::string_view value) {
  text_ += concat(has_arguments_ ? "," : "(", name, "=", value);
  has_arguments_ = true;
}

}  // namespace byzccl
