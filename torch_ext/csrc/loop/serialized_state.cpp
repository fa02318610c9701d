// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/loop/serialized_state.hpp"

#include <torch/serialize/input-archive.h>

#include <byzccl/error.hpp>
#include <cstdint>

#include "torch_ext/csrc/common/message_of.hpp"

namespace byzccl::torch {
namespace archives {

using ::torch::serialize::InputArchive;
using ::torch::serialize::OutputArchive;

// The only public way out of an archive is a file, which would copy all of the state to the host in
// each check, and leave nothing that a repair could write to. An explicit instantiation may name a
// private member, so a version of torch without this one fails to compile.
::torch::jit::Module& contents_of(OutputArchive& archive);
::torch::jit::Module& contents_of(InputArchive& archive);

template <class Archive, ::torch::jit::Module Archive::*kMember>
struct Contents {
  friend ::torch::jit::Module& contents_of(Archive& archive) { return archive.*kMember; }
};
template struct Contents<OutputArchive, &OutputArchive::module_>;
template struct Contents<InputArchive, &InputArchive::module_>;

}  // namespace archives

namespace {

using NamedValues = std::vector<std::pair<std::string, SerializedState::Value>>;

/// Returns the members of a nested archive, a list or a dictionary.
NamedValues members_of(const c10::IValue& value) {
  NamedValues members;
  if (value.isObject()) {
    const auto object = value.toObject();
    for (std::size_t i = 0; i < object->slots().size(); ++i) {
      const auto replace = [object, i](c10::IValue other) { object->setSlot(i, std::move(other)); };
      members.push_back({object->type()->getAttributeName(i), {object->getSlot(i), replace}});
    }
  } else if (value.isList()) {
    const c10::List<c10::IValue> list = value.toList();
    for (std::size_t i = 0; i < list.size(); ++i) {
      const auto replace = [list, i](c10::IValue other) { list.set(i, std::move(other)); };
      members.push_back({std::to_string(i), {list.get(i), replace}});
    }
  } else if (value.isGenericDict()) {
    const auto dict = value.toGenericDict();
    for (const auto& item : dict) {
      const auto replace = [dict, key = item.key()](c10::IValue other) {
        dict.insert_or_assign(key, std::move(other));
      };
      members.push_back({concat(item.key()), {item.value(), replace}});
    }
  }
  return members;
}

}  // namespace

SerializedState::SerializedState(::torch::optim::Optimizer& optimizer) : optimizer_(optimizer) {
  std::vector<at::Tensor> parameters;
  for (const auto& group : optimizer.param_groups()) {
    for (const at::Tensor& each : group.params()) {
      const auto address = reinterpret_cast<std::uintptr_t>(each.unsafeGetTensorImpl());
      by_address_.emplace(std::to_string(address), parameters.size());
      parameters.push_back(each);
    }
  }
  if (parameters.empty()) return;
  // The save() of the base class writes nothing, so an empty archive does not show an empty state.
  const auto is_empty = [](Archive& x) { return archives::contents_of(x).num_slots() == 0; };
  try {
    optimizer.save(whole_.emplace());
    if (is_empty(*whole_) && optimizer.state().empty()) obstacle_ = "its save() writes nothing";
    list(*whole_, std::nullopt);
  } catch (const std::exception& error) {
    whole_.reset();
    if (optimizer.state().empty()) obstacle_ = "its save() has failed: " + message_of(error);
  }
  const bool has_saved = !values_.empty();  // Then a state needs no serialize().
  for (std::size_t i = 0; i < parameters.size(); ++i) {
    const auto state = optimizer.state().find(parameters[i].unsafeGetTensorImpl());
    if (state == optimizer.state().end() || !state->second) continue;
    const auto listed = values_.lower_bound({i, "state/"});
    if (listed != values_.end() && listed->first.first == i &&
        listed->first.second.starts_with("state/"))
      continue;
    try {
      Archive archive;
      state->second->serialize(archive);
      if (is_empty(archive) && !has_saved) obstacle_ = "the serialize() of a state writes nothing";
      list(parts_.emplace_back(state->second.get(), std::move(archive)).second, i);
    } catch (const std::exception& error) {
      if (!has_saved) obstacle_ = "the serialize() of a state has failed: " + message_of(error);
      return;
    }
  }
}

void SerializedState::list(Archive& archive, std::optional<std::size_t> parameter) {
  struct Open {
    std::optional<std::size_t> parameter;
    std::string path;
    Value value;
  };
  std::vector<Open> open{{parameter, "", {archives::contents_of(archive)._ivalue(), nullptr}}};
  for (std::size_t next = 0; next < open.size(); ++next) {
    Open item = std::move(open[next]);
    for (auto& [name, member] : members_of(item.value.value)) {
      if (name == "param_groups") continue;  // These are options, and no state.
      if (const auto owner = by_address_.find(name); owner != by_address_.end()) {
        open.push_back({owner->second, item.path, std::move(member)});
      } else {
        const std::string path = item.path.empty() ? name : concat(item.path, "/", name);
        open.push_back({item.parameter, path, std::move(member)});
      }
    }
    const c10::IValue& value = item.value.value;
    if (value.isInt() || value.isDouble() || (value.isTensor() && value.toTensor().defined()))
      values_.try_emplace({item.parameter, item.path}, std::move(item.value));
  }
}

void SerializedState::load() {
  const auto to_read = [](Archive& written) {
    archives::InputArchive archive;
    archives::contents_of(archive) = archives::contents_of(written);
    return archive;
  };
  for (auto& [state, written] : parts_) {
    archives::InputArchive archive = to_read(written);
    state->serialize(archive);
  }
  if (!whole_) return;
  archives::InputArchive archive = to_read(*whole_);
  optimizer_.load(archive);
}

}  // namespace byzccl::torch
