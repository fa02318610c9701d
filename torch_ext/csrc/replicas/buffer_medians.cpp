// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/buffer_medians.hpp"

#include <ATen/ATen.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>
#include <cstddef>
#include <limits>
#include <map>
#include <utility>
#include <vector>

#include "torch_ext/csrc/common/as_real.hpp"
#include "torch_ext/csrc/tensor/blocking_reduction.hpp"

namespace byzccl::torch::replicas {

/// Buffers that are processed as one vector.
struct BufferPack {
  std::vector<std::string> names;
  std::vector<at::Tensor> tensors;

  at::Tensor flat() const { return at::flatten_dense_tensors(tensors); }
  std::vector<at::Tensor> split(const at::Tensor& flat) const {
    return at::unflatten_dense_tensors(flat, tensors);
  }
  void take(const std::vector<at::Tensor>& values) const {
    if (tensors.size() > 1) return at::_foreach_copy_(tensors, values);
    tensors.front().copy_(values.front());  // Its class or dtype may have no foreach operators.
  }
};

namespace {

bool is_sent_as_it_is(at::ScalarType type) {
  return type == at::kHalf || type == at::kBFloat16 || type == at::kFloat || type == at::kDouble;
}

bool is_sent_as_integer(at::ScalarType type) {
  return type == at::kBool || type == at::kByte || type == at::kChar || type == at::kShort ||
         type == at::kInt || type == at::kLong;
}

struct LargestValues {
  double infinity;  ///< the largest finite value, which encodes infinity
  double finite;    ///< the value below it
};

template <class Real>
LargestValues largest_values_of() {
  const auto most = static_cast<double>(std::numeric_limits<Real>::max());
  const auto epsilon = static_cast<double>(std::numeric_limits<Real>::epsilon());
  return {most, most - epsilon / (2 - epsilon) * most};
}

LargestValues largest_values(at::ScalarType type) {
  if (type == at::kHalf) return largest_values_of<at::Half>();
  if (type == at::kBFloat16) return largest_values_of<at::BFloat16>();
  return type == at::kFloat ? largest_values_of<float>() : largest_values_of<double>();
}

/// Rounds down to `type`, saturating at its maximum, which float64 may have rounded up.
at::Tensor to_integers(const at::Tensor& flat, at::ScalarType type) {
  at::Tensor whole = flat.floor().to(type);
  if (type == at::kBool) return whole;
  const std::size_t bits = 8 * c10::elementSize(type) - (c10::isSignedType(type) ? 1 : 0);
  const auto largest = static_cast<std::int64_t>((std::uint64_t{1} << bits) - 1);
  return at::where(flat >= static_cast<double>(largest), at::full_like(whole, largest), whole);
}

/// Converts `flat` back to the buffer's shape and dtype. Integers are rounded down.
at::Tensor from_exchange(const at::Tensor& flat, const at::Tensor& buffer) {
  const at::ScalarType type = buffer.scalar_type();
  if (is_sent_as_integer(type)) return to_integers(flat, type).view(buffer.sizes());
  const at::Tensor values = at::where(flat.abs() >= largest_values(flat.scalar_type()).infinity,
                                      flat.sign() * std::numeric_limits<double>::infinity(), flat);
  const at::Tensor numbers =
      buffer.is_complex() ? at::view_as_complex(values.view({-1, 2})) : values;
  return numbers.to(type).view(buffer.sizes());
}

/// A buffer with more than `most` elements, or of an unusual class or dtype, has a pack of its own.
std::vector<BufferPack> packs_of(const NamedTensors& buffers, std::int64_t most) {
  struct OpenPack {
    std::size_t index = 0;
    std::int64_t room = -1;
  };
  std::vector<BufferPack> packs;
  std::map<std::pair<at::ScalarType, std::size_t>, OpenPack> newest;
  for (const auto& [name, buffer] : buffers) {
    const at::ScalarType type = buffer.scalar_type();
    const bool is_usual = !buffer.key_set().has(c10::DispatchKey::Python) &&
                          (is_sent_as_it_is(type) || is_sent_as_integer(type));
    OpenPack own;
    OpenPack& open = is_usual ? newest[{type, std::hash<at::Device>()(buffer.device())}] : own;
    if (buffer.numel() > open.room) {
      open = {packs.size(), most};
      packs.emplace_back();
    }
    packs[open.index].names.push_back(name);
    packs[open.index].tensors.push_back(buffer);
    open.room -= buffer.numel();
  }
  return packs;
}

/// Returns a bucket of which every rank owns a shard, if integrity checks can evict ranks.
///
/// Small buffers have one owner. As the only witness of a sender that corrupts all its vectors, it
/// would be evicted with that sender.
std::vector<at::Tensor> padding_for(const Communicator& communicator) {
  if (!communicator.survival() || communicator.options().integrity == Integrity::kNone ||
      communicator.algorithm() != Algorithm::kSharded) {
    return {};
  }
  const std::int64_t n = communicator.size();
  const std::int64_t tile = 1024 * ((n + 31) / 32);  // the smallest shard of rules::grid()
  return {at::zeros({n * tile}, at::dtype(at::kHalf).device(communicator.device()))};
}

}  // namespace

std::optional<at::ScalarType> exchanged_dtype(at::ScalarType type) {
  if (is_sent_as_it_is(type)) return type;
  if (is_sent_as_integer(type)) return c10::elementSize(type) == 1 ? at::kHalf : at::kDouble;
  if (c10::isComplexType(type)) return c10::toRealValueType(type);
  if (c10::isFloatingType(type)) return at::kFloat;  // float8
  return std::nullopt;
}

at::Tensor to_exchange(const at::Tensor& buffer, at::ScalarType type) {
  const at::Tensor flat = as_real(buffer.detach()).to(type).reshape(-1);
  const auto [infinity, finite] = largest_values(type);
  return at::where(flat.isinf(), flat.sign() * infinity, flat.clamp(-finite, finite));
}

at::Tensor from_median(const at::Tensor& median, const at::Tensor& sent, const at::Tensor& buffer) {
  at::Tensor values = from_exchange(median, buffer);
  if (buffer.is_complex()) return values;  // The round trip changes only the largest numbers.
  const at::Tensor is_agreed = (median == sent).view(buffer.sizes());
  const at::Tensor keeps = is_agreed.logical_and(from_exchange(sent, buffer) != buffer);
  if (is_sent_as_integer(buffer.scalar_type()))
    keeps.logical_or_(median.isfinite().logical_not().view(buffer.sizes()));
  return at::where(keeps, buffer, values);
}

std::string find_obstacle(bool is_planned, int ranks,
                          const std::optional<std::string>& odd_buffer) {
  if (is_planned) return "a CUDA graph of a planned step could not capture their median";
  if (ranks > kMaxVectors) return concat("their median takes at most ", kMaxVectors, " ranks");
  return odd_buffer ? concat("the type of ", *odd_buffer, " has no median") : "";
}

/// Sends the buffers, takes the medians and copies them back.
///
/// Python's dispatch modes and tensor classes can raise in any operator. If the exchange has not
/// run by then, the other ranks have seen nothing of it. If it has, land() can be repeated.
class BufferMedians::OneExchange {
 public:
  OneExchange(Communicator& communicator, NamedTensors buffers, std::int64_t step,
              std::int64_t pack_elements, bool participates)
      : step_(step) {
    std::erase_if(buffers, [](const auto& each) {
      return each.second.numel() == 0 || !exchanged_dtype(each.second.scalar_type());
    });
    for (BufferPack& pack : packs_of(buffers, pack_elements)) {
      const at::ScalarType own = pack.tensors.front().scalar_type();
      const at::ScalarType type = exchanged_dtype(own).value_or(own);
      auto bucket = std::ranges::find(buckets_, type, &Bucket::type);
      if (bucket == buckets_.end()) bucket = buckets_.insert(bucket, {type});
      bucket->sent.push_back(to_exchange(pack.flat(), type).to(communicator.device()));
      bucket->packs.push_back(std::move(pack));
    }
    std::vector<at::Tensor> flats = padding_for(communicator);
    for (Bucket& bucket : buckets_) {
      bucket.medians = at::cat(bucket.sent);
      flats.push_back(bucket.medians);
    }
    reduce_whole(communicator, Rule::parse("median"), flats,
                 {.vote = {participates}, .exact = true});
  }

  std::int64_t step() const { return step_; }

  /// Returns the agreed values, and copies them into the buffers the first time. They are copied
  /// only once, because the forward pass may change the buffers afterwards.
  const NamedTensors& land() {
    for (Bucket& bucket : buckets_) {
      if (bucket.values.empty()) bucket.values = bucket.new_values();
      for (std::size_t i = 0; i < bucket.packs.size(); ++i) bucket.packs[i].take(bucket.values[i]);
    }
    for (const Bucket& bucket : std::exchange(buckets_, {})) {
      for (std::size_t i = 0; i < bucket.packs.size(); ++i) {
        const std::vector<std::string>& names = bucket.packs[i].names;
        for (std::size_t k = 0; k < names.size(); ++k)
          values_.emplace_back(names[k], bucket.values[i][k]);
      }
    }
    return values_;
  }

 private:
  using ValuesByPack = std::vector<std::vector<at::Tensor>>;

  /// The packs that are sent in one dtype.
  struct Bucket {
    at::ScalarType type;
    std::vector<BufferPack> packs = {};
    std::vector<at::Tensor> sent = {};  ///< by pack
    at::Tensor medians = {};
    ValuesByPack values = {};

    /// The buffers must be unchanged since they were sent.
    ValuesByPack new_values() const {
      ValuesByPack all;
      std::int64_t offset = 0;
      for (std::size_t i = 0; i < packs.size(); ++i) {
        const at::Tensor own = packs[i].flat();
        const at::Tensor median = medians.narrow(0, offset, sent[i].numel()).to(own.device());
        all.push_back(packs[i].split(from_median(median, sent[i].to(own.device()), own)));
        offset += sent[i].numel();
      }
      return all;
    }
  };

  const std::int64_t step_;
  std::vector<Bucket> buckets_;  // those that have not landed yet
  NamedTensors values_;
};

BufferMedians::BufferMedians(bool resets, std::int64_t pack_elements)
    : resets_(resets), pack_elements_(pack_elements) {}

BufferMedians::~BufferMedians() = default;

void BufferMedians::exchange(Communicator& communicator, const NamedTensors& buffers,
                             std::int64_t step, bool participates) {
  const at::NoGradGuard no_grad;
  if (!last_ || last_->step() != step)
    last_ =
        std::make_unique<OneExchange>(communicator, buffers, step, pack_elements_, participates);
  const NamedTensors& values = last_->land();
  agreed_.clear();
  for (const auto& [name, value] : values) {
    if (is_reset(name, value)) agreed_.emplace(name, value);
  }
}

void BufferMedians::keep_finite(const NamedTensors& buffers) const {
  NamedTensors known;
  for (const auto& [name, buffer] : buffers) {
    const auto agreed = agreed_.find(name);
    // The data has its own version, because autograd may have saved a buffer and would reject a
    // change.
    if (agreed != agreed_.end() && agreed->second.sizes() == buffer.sizes())
      known.emplace_back(name, buffer.variable_data());
  }
  for (const BufferPack& pack : packs_of(known, pack_elements_)) {
    const at::Tensor own = pack.flat();
    std::vector<at::Tensor> agreed;
    agreed.reserve(pack.names.size());
    for (const std::string& name : pack.names)  // The model may have been cast or moved since.
      agreed.push_back(agreed_.at(name).to(own.options()));
    pack.take(pack.split(at::where(own.isfinite(), own, at::flatten_dense_tensors(agreed))));
  }
}

void BufferMedians::assume_agreed(const NamedTensors& buffers) {
  agreed_.clear();
  for (const auto& [name, buffer] : buffers) {
    if (is_reset(name, buffer)) agreed_.emplace(name, buffer.detach().clone());
  }
}

bool BufferMedians::is_reset(const std::string& name, const at::Tensor& buffer) const {
  return (buffer.is_floating_point() || buffer.is_complex()) && resets_ &&
         !is_running_statistic(name);
}

}  // namespace byzccl::torch::replicas
