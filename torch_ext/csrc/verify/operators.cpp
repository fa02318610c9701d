// SPDX-License-Identifier: MIT
// The sources of this table are the schemas and tags in torch's native_functions.yaml, and the list
// of nondeterministic kernels in the documentation of torch.use_deterministic_algorithms(). Those
// for flash-attn are its Python and C++ interfaces, as of 2.8.3 and August 2026.

#include "torch_ext/csrc/verify/operators.hpp"

#include <algorithm>
#include <iterator>
#include <mutex>
#include <sstream>
#include <string>
#include <unordered_map>
#include <unordered_set>

namespace byzccl::torch::verify {
namespace {

using Names = std::unordered_set<std::string>;

Names words(const char* text) {
  std::istringstream stream(text);
  return {std::istream_iterator<std::string>(stream), {}};
}

/// A name stands for all overloads, and for the in-place variant. ATen's have no namespace.
std::unordered_map<std::string, Traits> make_table() {
  constexpr Rounding kSum = Rounding::kSum, kLibrary = Rounding::kLibrary;
  std::unordered_map<std::string, Traits> table;
  const auto add = [&](const Traits& traits, const char* names) {
    for (const std::string& name : words(names)) table[name] = traits;
  };

  add({.rounding = kLibrary, .rows = Rows::kMatrix, .rotates = true}, "mm addmm bmm baddbmm");
  add({.rounding = kLibrary, .rows = Rows::kScaledMatrix}, "_scaled_mm _int_mm");
  add({.rounding = kLibrary, .rows = Rows::kGroupedMatrix},
      "_grouped_mm _scaled_grouped_mm _scaled_grouped_mm_v2");
  add({.rounding = kLibrary}, "_scaled_mm_v2 _addmm_activation addbmm addmv dot vdot");

  // These two choose among cuDNN, oneDNN and torch's own kernels.
  add({.rounding = kLibrary, .rows = Rows::kSamples, .rotates = true}, "convolution");
  add({.rounding = kLibrary, .rows = Rows::kSamples, .rotates = true, .cancels = true},
      "convolution_backward");

  add({.is_random = true}, "bernoulli exponential native_dropout normal random uniform");
  // Their last results are opaque.
  add({.rounding = kLibrary, .cancels = true, .results = 3}, "mkldnn_rnn_layer _cudnn_rnn");
  add({.rounding = kLibrary, .cancels = true}, "mkldnn_rnn_layer_backward _cudnn_rnn_backward");
  add({.rounding = kSum},
      "_thnn_fused_lstm_cell _thnn_fused_lstm_cell_backward_impl _thnn_fused_gru_cell "
      "_thnn_fused_gru_cell_backward");
  add({.rounding = kLibrary, .rows = Rows::kEmbedding, .rotates = true, .cancels = true},
      "embedding_dense_backward");

  // Without dropout the returned seeds are uninitialized. The
  // logsumexp can be padded. The variants for sequences of variable length are missing, because
  // they do not write the rows after the last sequence.
  add({.rounding = kSum, .rows = Rows::kAttention, .rotates = true, .results = 1},
      "_scaled_dot_product_flash_attention_for_cpu _scaled_dot_product_flash_attention "
      "_scaled_dot_product_efficient_attention _scaled_dot_product_cudnn_attention");
  add({Rounding::kAtomics, Rows::kAttention, /*rotates=*/true, /*cancels=*/true, /*results=*/3},
      "_scaled_dot_product_flash_attention_for_cpu_backward "
      "_scaled_dot_product_flash_attention_backward _scaled_dot_product_cudnn_attention_backward "
      "_scaled_dot_product_efficient_attention_backward");

  // Versions 2 and 3 of flash-attn. Only the first result of the forward pass is always written.
  // The backward pass adds with atomics in float32.
  add({.rounding = kSum, .rows = Rows::kFlashAttention, .rotates = true, .results = 1},
      "flash_attn::_flash_attn_forward flash_attn::_flash_attn_varlen_forward "
      "flash_attn_3::_flash_attn_forward flash_attn_3::fwd");
  add({Rounding::kAtomics, Rows::kFlashAttention, /*rotates=*/true, /*cancels=*/true,
       /*results=*/3},
      "flash_attn::_flash_attn_backward flash_attn::_flash_attn_varlen_backward "
      "flash_attn_3::_flash_attn_backward flash_attn_3::bwd");

  add({.rounding = kSum, .rows = Rows::kNorm, .rotates = true},
      "native_layer_norm _fused_rms_norm");
  add({.rounding = kSum, .rows = Rows::kNorm, .rotates = true, .cancels = true},
      "native_layer_norm_backward _fused_rms_norm_backward");
  add({.rounding = kSum, .rows = Rows::kSamples, .rotates = true, .cancels = true},
      "native_group_norm native_group_norm_backward");
  // The saved statistics are not written in evaluation mode, and cuDNN's reserve is opaque.
  add({.rounding = kSum, .rows = Rows::kSamples, .results = 1},
      "native_batch_norm _native_batch_norm_legit batch_norm_elemt batch_norm_backward_elemt");
  add({.rounding = kSum, .rows = Rows::kSamples}, "native_batch_norm_backward batch_norm_stats");
  // cuDNN's persistent batch norm adds with atomics.
  add({.rounding = kLibrary, .rows = Rows::kSamples, .results = 1},
      "cudnn_batch_norm _batch_norm_with_update");
  add({.rounding = kLibrary, .cancels = true, .results = 1},
      "cudnn_batch_norm_backward batch_norm_backward");

  add({.rounding = kSum, .rows = Rows::kSoftmax, .rotates = true}, "_softmax");
  add({.rounding = kSum, .rows = Rows::kSoftmax, .rotates = true, .cancels = true},
      "_log_softmax _softmax_backward_data _log_softmax_backward_data");

  add({.rounding = kSum, .rows = Rows::kReduction, .rotates = true, .cancels = true}, "sum mean");
  add({.rounding = kSum, .rows = Rows::kReduction},
      "all amax amin aminmax any argmax argmin linalg_vector_norm logsumexp max min nansum norm "
      "prod std std_mean var var_mean");
  add({.rounding = kSum},
      "_weight_norm_interface _weight_norm_interface_backward avg_pool2d avg_pool2d_backward "
      "_adaptive_avg_pool2d max_pool2d_with_indices max_pool2d_with_indices_backward mse_loss "
      "smooth_l1_loss huber_loss");
  // The variant for images adds with atomics in the result's dtype, and is missing.
  add({.rounding = kSum, .results = 1}, "nll_loss_forward");
  add({},
      "addr embedding glu glu_backward nll_loss_backward mse_loss_backward smooth_l1_loss_backward "
      "huber_loss_backward");

  // A CPU kernel computes the last elements with other instructions than the rest. Only for smooth
  // functions does that stay within rounding.
  add({.rows = Rows::kElements, .rotates = true},
      "_to_copy copy mul div neg sqrt rsqrt reciprocal relu native_dropout_backward");
  add({.rows = Rows::kElements, .rotates = true, .cancels = true},
      "add sub addcmul addcdiv lerp exp gelu gelu_backward silu silu_backward sigmoid "
      "sigmoid_backward tanh tanh_backward");
  // These lack the tag "pointwise".
  add({.rows = Rows::kElements},
      "_prelu_kernel elu_backward hardshrink_backward hardsigmoid_backward hardswish "
      "hardswish_backward hardtanh_backward leaky_relu leaky_relu_backward masked_fill "
      "mish_backward softplus_backward softshrink_backward where");

  add({.rows = Rows::kLists},
      "_fused_adam _fused_adamw _fused_sgd _fused_adagrad _foreach_copy "
      "_amp_foreach_non_finite_check_and_unscale");
  add({.rounding = kSum, .rows = Rows::kLists}, "_foreach_norm _foreach_max _foreach_powsum");
  return table;
}

struct Declared {
  std::mutex mutex;
  std::unordered_map<std::string, std::shared_ptr<const Exemptions>> operators;
};

/// The tables are never destroyed, because other threads may run operators during the exit.
Declared& declared() {
  static auto& all = *new Declared;
  return all;
}

/// Returns "add" for aten::add_, and nothing for an operator outside of ATen.
std::string base_name(const c10::OperatorHandle& op) {
  const std::string& name = op.operator_name().name;
  if (!name.starts_with("aten::")) return "";
  const bool is_in_place = name.ends_with('_') && !name.ends_with("__");
  return name.substr(6, name.size() - (is_in_place ? 7 : 6));
}

bool is_pointwise(const std::string& base, const std::string& overload) {
  const auto op = c10::Dispatcher::singleton().findSchema({"aten::" + base, overload});
  return op && op->hasTag(at::Tag::pointwise) && !op->hasTag(at::Tag::nondeterministic_seeded) &&
         !op->hasTag(at::Tag::nondeterministic_bitwise);
}

bool only_moves_data(const std::string& base) {
  static const auto& names = *new Names(
      words("_chunk_cat _foreach_zero _fused_sdp_choice _index_put_impl _local_scalar_dense cat "
            "clone equal fill flip gather index index_select is_pinned record_stream resize roll "
            "set split_with_sizes_copy tril triu zero arange"));
  return names.contains(base);
}

/// Whether torch's own kernel does not repeat, or cannot take a new `out`.
bool is_irregular(const std::string& base, const std::string& overload) {
  // For NaN, the polynomials return an uninitialized value.
  if (base.contains("_polynomial_")) return true;
  // These depend on the size or the layout that `out` had before.
  static const auto& names = *new Names(words("bernoulli gelu huber_loss normal random uniform"));
  return overload.ends_with("out") && (names.contains(base) || base.contains("batch_norm"));
}

/// The calls that such an operator makes are verified instead.
bool is_composite(const c10::OperatorHandle& op, c10::DispatchKey backend) {
  return op.hasKernelForDispatchKey(c10::DispatchKey::CompositeImplicitAutograd) &&
         !op.hasKernelForDispatchKey(backend);
}

}  // namespace

std::optional<Traits> traits_of(const c10::OperatorHandle& op, c10::DispatchKey backend) {
  static const auto& table = *new auto(make_table());
  const std::string base = base_name(op);
  const std::string& overload = op.operator_name().overload_name;
  if (!base.empty()) {
    if (is_composite(op, backend) || only_moves_data(base)) return std::nullopt;
    if (is_irregular(base, overload)) return std::nullopt;
    if (const auto found = table.find(base); found != table.end()) {
      Traits traits = found->second;
      if (overload.ends_with("_mode")) traits.rotates = false;  // The division rounds to integers.
      return traits;
    }
    if (is_pointwise(base, overload)) return Traits{.rows = Rows::kElements};
    if (base.starts_with("_foreach_")) {
      for (const char* const each : {"", "Tensor", "Scalar"}) {
        if (is_pointwise(base.substr(9), each)) return Traits{.rows = Rows::kLists};
      }
    }
  }
  const std::string& name = op.operator_name().name;
  if (const auto found = table.find(name); found != table.end()) return found->second;
  if (is_launch(name)) return overload == "exact" ? std::optional(Traits()) : std::nullopt;
  const std::lock_guard lock(declared().mutex);
  const auto found = declared().operators.find(name);
  if (found == declared().operators.end()) return std::nullopt;
  return Traits{.rounding = Rounding::kLibrary, .cancels = true, .exempt = found->second};
}

bool is_launch(const std::string& name) {
  return name.starts_with("byzccl_launch::") || is_tentative(name);
}

bool is_tentative(const std::string& name) { return name.starts_with("byzccl_tentative::"); }

bool is_declared(const std::string& name) {
  const std::lock_guard lock(declared().mutex);
  return is_launch(name) || declared().operators.contains(name);
}

bool is_cast(const c10::OperatorHandle& op) {
  const std::string base = base_name(op);
  return base == "_to_copy" || base == "copy" || base == "_foreach_copy";
}

bool computes(const c10::OperatorHandle& op, c10::DispatchKey backend) {
  static const auto& infrastructure =
      *new Names(words("_c10d_functional _c10d_functional_autograd _dtensor byzccl c10d fsdp "
                       "inductor prim prims profiler symm_mem"));
  const std::string& name = op.operator_name().name;
  const std::string base = base_name(op);
  if (base.empty()) {
    return !is_composite(op, backend) && !infrastructure.contains(name.substr(0, name.find(':')));
  }
  const bool is_view = std::ranges::any_of(op.schema().returns(), [](const c10::Argument& result) {
    return result.alias_info() != nullptr && !result.alias_info()->isWrite();
  });
  return op.hasKernelForDispatchKey(backend) && !is_view && !only_moves_data(base);
}

}  // namespace byzccl::torch::verify

void byzccl::torch::declare_pure(const std::string& name) { declare_pure(name, {}); }

void byzccl::torch::declare_pure(const std::string& name, const Exemptions& exempt) {
  const std::lock_guard lock(verify::declared().mutex);
  verify::declared().operators[name] = std::make_shared<const Exemptions>(exempt);
}
