// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/call.hpp"

#include <ATen/Context.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/empty_like.h>
#include <fcntl.h>
#include <sys/stat.h>
#include <torch/csrc/jit/serialization/pickle.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <filesystem>
#include <fstream>
#include <mutex>
#include <sstream>
#include <system_error>
#include <tuple>
#include <utility>

#include "torch_ext/csrc/verify/copies.hpp"

namespace byzccl::torch::verify {
namespace {

/// cuBLASLt distinguishes alignments up to this.
constexpr std::int64_t kAlignment = 256;

/// Creates an empty file that only this user can read, and likewise its folder if that is missing.
void create_private_file(const std::filesystem::path& path) {
  const std::filesystem::path folder = std::filesystem::absolute(path).parent_path();
  std::filesystem::create_directories(folder.parent_path());
  ::mkdir(folder.c_str(), S_IRWXU);  // If there is no folder afterwards, open() fails.
  std::filesystem::remove(path);     // An earlier file or link would keep its permissions.
  const int made = ::open(path.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, S_IRUSR | S_IWUSR);
  TORCH_CHECK(made >= 0, "cannot create ", path.string(), ": ",
              std::generic_category().message(errno));
  ::close(made);
}

std::int64_t address_of(const at::Tensor& x) {
  return reinterpret_cast<std::intptr_t>(x.const_data_ptr());
}

bool is_written(const c10::Argument& argument) {
  return argument.alias_info() != nullptr && argument.alias_info()->isWrite();
}

/// torch.load() refuses TorchScript's typed lists unless it may run code, so they become tuples.
c10::IValue storable(const c10::IValue& value) {
  if (value.isList()) {
    c10::Stack items;
    for (const c10::IValue& item : value.toListRef()) items.push_back(storable(item));
    return c10::ivalue::Tuple::create(std::move(items));
  }
  if (!value.isTensor()) return value.isDevice() ? c10::IValue() : value;
  const at::Tensor& x = value.toTensor();
  if (!x.defined()) return {};
  if (x.unsafeGetTensorImpl()->is_wrapped_number()) return x.item();
  return x.storage().nbytes() > x.nbytes() ? x.clone() : x;  // A view would save all of its base.
}

at::Tensor state_of(at::Generator generator) {
  const std::lock_guard lock(generator.mutex());
  return generator.get_state();
}

/// Gives the generator the state of `other`, and returns a generator with its own.
at::Generator exchange_state(at::Generator generator, const at::Generator& other) {
  const std::lock_guard lock(generator.mutex());
  if (generator.device().is_cpu()) {
    at::Generator before = generator.clone();
    generator.set_state(other.get_state());
    return before;
  }
  // set_state() would make cuDNN's recurrent layers draw a new seed.
  at::Generator before = generator.graphsafe_get_state();
  generator.graphsafe_set_state(other);
  return before;
}

/// Lets a call draw the same numbers again. Only for an operator that takes no generator does the
/// training's generator get another state, until it ends.
class Replay {
 public:
  Replay(const Call& call, c10::Stack& stack)
      : used_(call.own_generator()), after_(state_of(used_)) {
    const at::Generator copy = call.generator.value().clone();
    if (const auto index = call.op.schema().argumentIndexWithName("generator")) {
      stack[*index] = used_ = copy;
    } else {
      own_ = exchange_state(used_, copy);
    }
  }
  ~Replay() {
    if (own_) exchange_state(used_, *own_);
  }
  Replay(const Replay&) = delete;
  Replay& operator=(const Replay&) = delete;

  void check() const {
    check_testable(state_of(used_).equal(after_), "another thread has drawn from its generator");
  }

 private:
  at::Generator used_;
  const at::Tensor after_;
  std::optional<at::Generator> own_;
};

}  // namespace

Tensors tensors_in(c10::ArrayRef<c10::IValue> values) {
  Tensors found;
  for (const c10::IValue& value : values) {
    if (value.isTensor() && value.toTensor().defined()) found.push_back(value.toTensor());
    if (!value.isList()) continue;
    for (at::Tensor& x : tensors_in(value.toListRef())) found.push_back(std::move(x));
  }
  return found;
}

c10::IValue map_tensors(const c10::IValue& value,
                        const std::function<at::Tensor(const at::Tensor&)>& replace) {
  if (value.isTensor()) return value.toTensor().defined() ? replace(value.toTensor()) : value;
  if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
  const c10::impl::GenericList list = value.toList().copy();
  for (std::size_t i = 0; i < list.size(); ++i) list.set(i, map_tensors(list.get(i), replace));
  return list;
}

std::int64_t bytes_of(const Tensors& tensors) {
  std::int64_t bytes = 0;
  for (const at::Tensor& x : tensors) bytes += x.defined() ? x.numel() * x.element_size() : 0;
  return bytes;
}

at::Tensor allocate_like(const at::Tensor& x) {
  const std::int64_t alignment = x.is_cpu() ? 64 : kAlignment;  // The allocators guarantee these.
  const std::int64_t offset = address_of(x) % alignment / x.element_size();
  if (offset == 0 || !x.is_non_overlapping_and_dense()) return at::empty_like(x);
  return at::empty({x.numel() + offset}, x.options()).as_strided(x.sizes(), x.strides(), offset);
}

c10::IValue Call::operand(std::string_view argument_name) const {
  const std::optional<int> i = op.schema().argumentIndexWithName(argument_name);
  return i ? operands[static_cast<std::size_t>(*i)] : c10::IValue();
}

at::Tensor Call::tensor(std::string_view argument_name) const {
  const c10::IValue value = operand(argument_name);
  return value.isTensor() ? value.toTensor() : at::Tensor();
}

bool Call::writes(std::size_t i) const {
  // The batch norms update their running statistics, although most schemas do not say so.
  if (argument(i).name().starts_with("running_")) return true;
  // cuDNN's dropout advances the generators in this operand.
  if (argument(i).name() == "dropout_state" && !traits.exempt) return true;
  // cuDNN documents that the backward pass of a recurrent layer changes what the forward pass kept.
  const bool is_kept = argument(i).name() == "reserve" || argument(i).name() == "workspace";
  if (is_kept && name().contains("_rnn_") && !traits.exempt) return true;
  return is_written(argument(i));
}

Tensors Call::updated() const {
  c10::Stack values;
  for (std::size_t i = 0; i < operands.size(); ++i) {
    if (updates(i)) values.push_back(operands[i]);
  }
  return tensors_in(values);
}

bool Call::has_separate_operands() const {
  std::vector<std::tuple<std::int64_t, std::int64_t, bool>> ranges;
  for (std::size_t i = 0; i < operands.size(); ++i) {
    for (const at::Tensor& x : tensors_in(operands[i])) {
      if (x.numel() == 0) continue;
      if (writes(i) && !x.is_non_overlapping_and_dense()) return false;
      std::int64_t span = 1;
      for (std::int64_t d = 0; d < x.dim(); ++d) span += (x.size(d) - 1) * x.stride(d);
      ranges.emplace_back(address_of(x), address_of(x) + span * x.element_size(), writes(i));
    }
  }
  std::ranges::sort(ranges);
  std::int64_t used_end = 0, written_end = 0;
  for (const auto& [begin, end, is_written] : ranges) {
    if (begin < (is_written ? used_end : written_end)) return false;
    used_end = std::max(used_end, end);
    if (is_written) written_end = end;
  }
  return true;
}

Call Call::with_copies() const {
  Copies copies;
  const auto copy = [&](const at::Tensor& x) { return copies.add(x); };
  Call other = *this;
  for (std::size_t i = 0; i < operands.size(); ++i) {
    if (updates(i)) other.operands[i] = map_tensors(operands[i], copy);
  }
  copies.finish();
  return other;
}

Tensors Call::results(c10::ArrayRef<c10::IValue> returned) const {
  // The backward operators of flash-attn write the gradients, and return scratch memory.
  if (traits.rows == Rows::kFlashAttention && tensor("dq").defined()) return updated();
  const Exemptions* const exempt = traits.exempt.get();
  if (returned.empty() && exempt == nullptr) return updated();
  if (traits.results > 0) returned = returned.slice(0, traits.results);
  c10::IValue mask = operand("output_mask");
  if (mask.isNone()) mask = operand("grad_input_mask");
  Tensors found;
  for (std::size_t i = 0; i < returned.size(); ++i) {
    // A returned argument follows below.
    if (exempt != nullptr &&
        (is_written(op.schema().returns()[i]) || std::ranges::contains(exempt->results, i))) {
      continue;
    }
    const bool is_wanted = !mask.isBoolList() || mask.toBoolList().get(i);
    Tensors some = is_wanted ? tensors_in(returned[i]) : Tensors();
    if (some.empty()) some.emplace_back();
    found.insert(found.end(), some.begin(), some.end());
  }
  for (std::size_t i = 0; exempt != nullptr && i < operands.size(); ++i) {
    if (!writes(i) || std::ranges::contains(exempt->arguments, argument(i).name())) continue;
    for (at::Tensor& x : tensors_in(operands[i])) found.push_back(std::move(x));
  }
  return found;
}

at::Generator Call::own_generator() const {
  if (const c10::IValue given = operand("generator"); given.isGenerator())
    return given.toGenerator();
  return at::globalContext().defaultGenerator(tensors_in(operands).front().device());
}

Tensors Call::run() const {
  c10::Stack stack = operands;
  std::optional<Replay> replay;
  if (generator) replay.emplace(*this, stack);
  for (std::size_t i = 0; i < stack.size(); ++i) {
    if (writes(i) && !updates(i)) stack[i] = map_tensors(stack[i], allocate_like);
  }
  // Torch clears the stack before it copies a returned tuple of references to its entries.
  const Tensors alive = tensors_in(stack);
  op.callBoxed(stack);
  if (replay) replay->check();
  return results(stack);
}

std::uint64_t Call::signature() const {
  std::string text = name();
  for (const at::Tensor& x : tensors_in(operands)) {
    text += x.is_cpu() ? " cpu " : " cuda ";
    text += c10::toString(x.scalar_type());
    // Such a kernel works on chunks of any list, and sharded ranks seldom have the same list.
    if (traits.rows == Rows::kLists) break;
    for (const std::int64_t size : x.sizes()) text += ' ' + std::to_string(size);
  }
  return std::hash<std::string>()(text);
}

std::string Call::describe() const {
  constexpr std::size_t kShown = 4;
  std::ostringstream text;
  text.imbue(std::locale::classic());
  Tensors all = tensors_in(operands);
  const at::Device device = all.front().device();
  std::erase_if(all, [](const auto& x) { return x.unsafeGetTensorImpl()->is_wrapped_number(); });
  text << name() << '(';
  for (std::size_t i = 0; i < std::min(all.size(), kShown); ++i) {
    text << (i > 0 ? ", " : "") << c10::getDtypeNames(all[i].scalar_type()).first << all[i].sizes();
  }
  text << (all.size() > kShown ? ", ...) on " : ") on ") << device;
  return text.str();
}

void Call::save(const std::string& path, const Tensors& own, const std::string& evidence) const {
  using c10::ivalue::Tuple;
  constexpr std::int64_t kVersion = 1;
  c10::Stack positional, keywords;
  for (std::size_t i = 0; i < operands.size(); ++i) {
    if (argument(i).kwarg_only()) {
      keywords.emplace_back(Tuple::create(c10::Stack{argument(i).name(), storable(operands[i])}));
    } else {
      positional.push_back(storable(operands[i]));
    }
  }
  const std::vector<char> bytes = ::torch::jit::pickle_save(Tuple::create(
      c10::Stack{kVersion, name(), op.operator_name().overload_name, Tuple::create(positional),
                 Tuple::create(keywords), storable(own), evidence}));
  create_private_file(path);  // Operands are weights and training data.
  std::ofstream file(path, std::ios::binary);
  file.write(bytes.data(), std::ssize(bytes)).flush();
  TORCH_CHECK(file.good(), "cannot write ", path);
}

}  // namespace byzccl::torch::verify
