// SPDX-License-Identifier: MIT
#include "ptx_on_cpu/parse.hpp"

#include <algorithm>
#include <cctype>
#include <optional>
#include <stdexcept>
#include <utility>
#include <vector>

#include "ptx_on_cpu/operations.hpp"

namespace ptx_on_cpu {
namespace {

using Names = std::vector<std::string_view>;

std::string_view strip(std::string_view text) {
  const auto space = [](char c) { return std::isspace(static_cast<unsigned char>(c)) != 0; };
  while (!text.empty() && space(text.front())) text.remove_prefix(1);
  while (!text.empty() && space(text.back())) text.remove_suffix(1);
  return text;
}

/// Splits `text` at each `mark` that is outside brackets.
Names split(std::string_view text, char mark) {
  Names parts;
  int depth = 0;
  std::size_t begin = 0;
  for (std::size_t i = 0; i <= text.size(); ++i) {
    if (i < text.size()) {
      depth += text[i] == '{' || text[i] == '[';
      depth -= text[i] == '}' || text[i] == ']';
      if (text[i] != mark || depth > 0) continue;
    }
    if (const auto part = strip(text.substr(begin, i - begin)); !part.empty()) {
      parts.push_back(part);
    }
    begin = i + 1;
  }
  return parts;
}

std::size_t bytes_of(std::string_view type) { return std::stoul(std::string(type.substr(1))) / 8; }

[[noreturn]] void refuse(std::string_view text) {
  throw std::runtime_error("PTX that tests/emulators/ptx_on_cpu does not know: " +
                           std::string(text));
}

class Parser {
 public:
  explicit Parser(std::string name) { kernel_.name = std::move(name); }

  Kernel parse(std::string_view text) {
    const std::size_t open = text.find('(');
    const std::size_t body = text.find('{');
    if (open < body) add_parameters(text.substr(open + 1, text.find(')') - open - 1));
    add_body(text.substr(body + 1));
    for (const auto& [instruction, label] : jumps_) {
      kernel_.code[instruction].target = labels_.at(label);
    }
    kernel_.registers = registers_;
    return std::move(kernel_);
  }

 private:
  /// Parses parameters such as ".param .align 8 .b8 NAME[16]" or ".param .u64 NAME".
  void add_parameters(std::string_view list) {
    std::size_t offset = 0;
    for (const std::string_view parameter : split(list, ',')) {
      std::size_t alignment = 0;
      std::size_t bytes = 0;
      const Names words = split(parameter, ' ');
      for (std::size_t i = 1; i + 1 < words.size(); ++i) {
        if (words[i] == ".align") {
          alignment = std::stoul(std::string(words[++i]));
        } else if (words[i] != ".ptr" && words[i].size() > 2 && std::isdigit(words[i][2])) {
          bytes = bytes_of(words[i].substr(1));
        }
      }
      std::string_view name = words.back();
      alignment = std::max(alignment, bytes);
      if (const std::size_t bracket = name.find('['); bracket != name.npos) {
        bytes *= std::stoul(std::string(name.substr(bracket + 1)));
        name = name.substr(0, bracket);
      }
      offset = (offset + alignment - 1) / alignment * alignment;
      const int address = registers_++;
      scopes_.front()[std::string(name)] = address;
      kernel_.addresses[address] = offset;
      kernel_.parameters.push_back({offset, bytes});
      offset += bytes;
    }
  }

  void add_body(std::string_view text) {
    while (!scopes_.empty()) {
      text = strip(text);
      if (text.front() == '{') {
        scopes_.emplace_back();
        text.remove_prefix(1);
      } else if (text.front() == '}') {
        scopes_.pop_back();
        text.remove_prefix(1);
      } else if (text.starts_with("//") || text.starts_with(".loc\t")) {
        text.remove_prefix(text.find('\n'));
      } else if (const std::size_t end = text.find_first_of(":;"); text[end] == ':') {
        labels_[strip(text.substr(0, end))] = static_cast<int>(kernel_.code.size());
        text.remove_prefix(end + 1);
      } else {
        add_statement(strip(text.substr(0, end)));
        text.remove_prefix(end + 1);
      }
    }
  }

  void add_statement(std::string_view statement) {
    if (statement.starts_with(".reg")) {
      const std::string_view name = split(statement, ' ').back();
      if (name.find('<') == name.npos) scopes_.back()[std::string(name)] = registers_++;
      return;
    }
    if (statement.starts_with(".pragma") || statement.starts_with(".local")) return;
    Instruction made;
    made.text = statement;
    if (statement.front() == '@') {
      const std::size_t end = statement.find_first_of(" \t");
      made.negated = statement[1] == '!';
      made.predicate = find(statement.substr(made.negated ? 2 : 1, end - (made.negated ? 2 : 1)));
      statement = strip(statement.substr(end));
    }
    const std::size_t end = std::min(statement.find_first_of(" \t\n"), statement.size());
    const std::string_view name = statement.substr(0, end);
    const Names operands = split(statement.substr(end), ',');
    if (!add_flow(made, name, operands) && !add_access(made, name, operands)) {
      add_arithmetic(made, std::string(name), operands);
    }
    kernel_.code.push_back(std::move(made));
  }

  bool add_flow(Instruction& made, std::string_view name, const Names& operands) {
    if (name.starts_with("bra")) {
      made.kind = Kind::kBranch;
      jumps_.emplace_back(kernel_.code.size(), operands[0]);
    } else if (name == "ret" || name == "exit") {
      made.kind = Kind::kExit;
    } else if (name.starts_with("nanosleep")) {
      made.kind = Kind::kSleep;
    } else if (name == "bar.sync" && operands == Names{"0"}) {
      made.kind = Kind::kBlockBarrier;
    } else if (name == "bar.warp.sync") {
      made.kind = Kind::kWarpBarrier;
      made.operand[0] = find(operands[0]);
    } else if (name.starts_with("shfl.sync")) {
      made.kind = Kind::kShuffle;
      made.run = find_arithmetic(std::string(name));
      if (made.run == nullptr) refuse(made.text);
      const Names results = split(operands[0], '|');
      made.operand[0] = find(operands[4]);
      made.operand[1] = find(results[0]);
      made.operand[2] = results.size() > 1 ? find(results[1]) : registers_++;
      for (int i = 1; i < 4; ++i) made.operand[i + 2] = find(operands[i]);
    } else if (name.starts_with("vote.sync") || name.starts_with("redux.sync")) {
      made.kind = Kind::kShuffle;
      made.run = find_arithmetic(std::string(name));
      if (made.run == nullptr) refuse(made.text);
      made.operand[0] = find(operands[2]);
      made.operand[1] = find(operands[0]);
      made.operand[2] = find(operands[1]);
    } else {
      return false;
    }
    return true;
  }

  bool add_access(Instruction& made, std::string_view name, const Names& operands) {
    const Names parts = split(name, '.');
    if (name.starts_with("cp.async.")) {
      made.run = find_access(std::string(name), "");
      for (std::size_t i = 0; i < operands.size(); ++i) {
        const bool is_address = operands[i].front() == '[';
        made.operand[i] =
            find(is_address ? operands[i].substr(1, operands[i].size() - 2) : operands[i]);
      }
    } else if (parts[0] == "ld" || parts[0] == "st" || parts[0] == "atom") {
      made.run = find_access(
          parts[0] == "atom" ? std::string("atom.") + std::string(parts[1]) : std::string(parts[0]),
          std::string(parts.back()));
      for (const std::string_view part : parts) {
        if (part == "global") made.space = Space::kGlobal;
        if (part == "shared") made.space = Space::kShared;
        if (part == "param") made.space = Space::kParameter;
        if (part == "v2") made.count = 2;
        if (part == "v4") made.count = 4;
        if (part == "relaxed") made.order = Order::kRelaxed;
        if (part == "acquire") made.order = Order::kAcquire;
        if (part == "release") made.order = Order::kRelease;
        if (part == "acq_rel") made.order = Order::kBoth;
      }
      int next = 1;
      for (const std::string_view operand : operands) {
        if (operand.front() == '[') {
          set_address(made, operand.substr(1, operand.size() - 2));
        } else {
          for (const int value : find_all(operand)) made.operand[next++] = value;
        }
      }
    } else {
      return false;
    }
    if (made.run == nullptr) refuse(made.text);
    return true;
  }

  void set_address(Instruction& made, std::string_view address) {
    const std::size_t plus = address.find('+');
    made.operand[0] = find(strip(address.substr(0, plus)));
    if (plus != address.npos) made.offset = std::stoi(std::string(address.substr(plus + 1)));
  }

  void add_arithmetic(Instruction& made, std::string name, const Names& operands) {
    // A move may split a register into several, or join several into one.
    std::size_t values = 0;
    for (const std::string_view operand : operands) {
      const std::vector<int> all = find_all(operand);
      if (all.size() > 1) name += values == 0 ? " cuts" : " joins";
      if (all.size() > 1) name += std::to_string(all.size());
      for (const int value : all) made.operand[values++] = value;
    }
    if (operands.size() == 2 && operands[1] == "%globaltimer") name = "globaltimer";
    made.run = find_arithmetic(name);
    if (made.run == nullptr) refuse(made.text);
  }

  std::vector<int> find_all(std::string_view operand) {
    if (operand.front() != '{') return {find(operand)};
    std::vector<int> found;
    for (const std::string_view part : split(operand.substr(1, operand.size() - 2), ',')) {
      found.push_back(find(part));
    }
    return found;
  }

  /// The register of a name or of a constant.
  int find(std::string_view operand) {
    for (auto scope = scopes_.rbegin(); scope != scopes_.rend(); ++scope) {
      if (const auto known = scope->find(operand); known != scope->end()) return known->second;
    }
    const int made = registers_++;
    scopes_.front()[std::string(operand)] = made;
    if (const std::optional<Word> value = constant(operand)) {
      kernel_.constants[made] = *value;
    } else if (operand.find('.') != operand.npos || operand == "%laneid") {
      kernel_.special[std::string(operand)] = made;
    } else if (operand.front() != '%' && operand != "_") {
      if (operand.find("arena") == operand.npos) refuse(operand);
      kernel_.special["shared"] = made;
    }
    return made;
  }

  static std::optional<Word> constant(std::string_view text) {
    if (text.starts_with("0f") || text.starts_with("0d")) {
      return std::stoull(std::string(text.substr(2)), nullptr, 16);
    }
    const bool negative = text.front() == '-';
    const std::string_view digits = text.substr(negative ? 1 : 0);
    if (digits.empty() || !std::isdigit(static_cast<unsigned char>(digits.front()))) return {};
    const Word value = std::stoull(std::string(digits), nullptr, 0);
    return negative ? -value : value;
  }

  Kernel kernel_;
  int registers_ = 0;
  std::vector<std::map<std::string, int, std::less<>>> scopes_{1};
  std::map<std::string_view, int> labels_;
  std::vector<std::pair<std::size_t, std::string_view>> jumps_;
};

}  // namespace

std::map<std::string, std::string_view> find_kernels(std::string_view ptx) {
  constexpr std::string_view kEntry = ".entry ";
  std::map<std::string, std::string_view> found;
  for (std::size_t at = 0; (at = ptx.find(kEntry, at)) != ptx.npos;) {
    at += kEntry.size();
    const std::string_view text = ptx.substr(at);
    found.emplace(strip(text.substr(0, text.find('('))), text);
  }
  return found;
}

Kernel parse_kernel(const std::string& name, std::string_view text) {
  return Parser(name).parse(text);
}

}  // namespace ptx_on_cpu
