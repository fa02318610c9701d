// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/collective_check.hpp"

#include <ATen/ops/empty.h>
#include <ATen/record_function.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstring>
#include <utility>

#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/tensor/rows.hpp"

namespace byzccl::torch::verify {
namespace {

using verification::Fingerprint;

/// These limit the memory of a step that never ends. The gradients' sum comes last, so each kind
/// and category of call has some places beyond the cap.
constexpr std::size_t kMostCollectives = 16'384;
constexpr int kMoreOfKind = 256, kMoreOfCategory = 1024;
constexpr std::size_t kMostRecent = 1024;
/// The limit for results that are kept after the program has dropped their Work.
constexpr std::int64_t kMostKeptBytes = std::int64_t{256} << 20;

/// Hides our own operators from callbacks, dispatch modes, autocast and autograd.
class BackendOnly {
  at::DisableRecordFunctionGuard callbacks_;
  c10::impl::ForceDispatchKeyGuard keys_{
      c10::DispatchKeySet(c10::DispatchKey::BackendSelect),
      c10::default_excluded_set | c10::autograd_dispatch_keyset_with_ADInplaceOrView};
};

/// FSDP frees the storage of tensors that still exist.
bool holds(const c10::Storage& storage, const AddressRange& addresses) {
  const auto begin = reinterpret_cast<std::uintptr_t>(storage.data());
  return begin <= addresses.begin && addresses.end <= begin + storage.nbytes();
}

void take_fingerprint(const std::vector<Operand>& operands, at::Device device,
                      const at::Tensor& on_host) {
  std::vector<verification::Piece> pieces;
  for (const Operand& operand : operands) {
    if (operand.piece.count == 0) continue;
    BYZCCL_CHECK(holds(operand.storage, operand.addresses), "its memory was freed");
    pieces.push_back(operand.piece);
  }
  Fingerprint& out = *new (on_host.mutable_data_ptr()) Fingerprint();
  if (device.is_cpu()) {
    for (const verification::Piece& piece : pieces) verification::add_fingerprint(piece, out);
    return;
  }
  PinnedMemory::record_current_stream(on_host, device);
  cuda_part(device).fingerprint(pieces, &out, device);
}

Fingerprint fingerprint_in(const at::Tensor& on_host) {
  Fingerprint fingerprint;
  std::memcpy(&fingerprint, on_host.const_data_ptr(), sizeof fingerprint);
  return fingerprint;
}

}  // namespace

std::string reason_of(const std::exception& error) {
  if (dynamic_cast<const InvalidArgument*>(&error) != nullptr) return error.what();
  const std::string message = message_of(error);
  return concat(kCheckFailed, " (", message.substr(0, message.find_first_of(".:\n")), ")");
}

bool has_memory(const at::Tensor& x) {
  return (x.is_cpu() || x.is_cuda()) &&
         !x.key_set().has_any(c10::python_ks | c10::functorch_transforms_ks) &&
         !x.key_set().has(c10::DispatchKey::Functionalize) && x.has_storage() && !x.is_nested() &&
         (x.numel() == 0 || x.storage().data() != nullptr);
}

AddressRange AddressRange::of(const at::Tensor& x) {
  if (!has_memory(x) || x.numel() == 0) return {};
  std::int64_t elements = 1;
  for (std::int64_t d = 0; d < x.dim(); ++d) elements += (x.size(d) - 1) * x.stride(d);
  const auto first = reinterpret_cast<std::uintptr_t>(x.const_data_ptr());
  return {first, first + elements * x.element_size()};
}

Operand::Operand(const at::Tensor& x, std::int64_t offset, const verification::Piece& place)
    : storage(x.storage()),
      version(x.unsafeGetTensorImpl()->version_counter()),
      dtype(x.scalar_type()),
      piece(place) {
  // The backend has not checked its arguments yet.
  BYZCCL_CHECK(offset >= 0 && piece.count >= 0 && piece.count <= x.numel() - offset &&
                   piece.first + piece.count <= kCells * piece.cell_size,
               "its sizes do not fit");
  BYZCCL_CHECK(x.element_size() <= 8, "its dtype is not supported");
  if (is_real(x)) {
    piece.dtype = dtype_of(dtype);
  } else {
    piece.integer_bytes = static_cast<int>(x.element_size());
  }
  if (piece.count == 0) return;
  addresses.begin = AddressRange::of(x).begin + offset * x.element_size();
  addresses.end = addresses.begin + piece.count * x.element_size();
  piece.x = reinterpret_cast<const void*>(addresses.begin);
}

Operand Transfer::operand(const at::Tensor& x, std::int64_t first) const {
  const std::int64_t cell_size = std::max<std::int64_t>(1, (record.elements + kCells - 1) / kCells);
  return {x, 0, {.count = x.numel(), .first = first, .cell_size = cell_size, .seed = record.call}};
}

/// Freeing these can take the GIL, so it happens after the lock is released.
struct CollectiveCheck::Released {
  std::vector<std::vector<Operand>> results;
  c10::intrusive_ptr<c10::ivalue::Future> future;
  c10::intrusive_ptr<c10d::Work> work;
};

void CollectiveCheck::release(Released& released) {
  is_open_ = false;
  for (Transfer& each : transfers_) released.results.push_back(std::exchange(each.results, {}));
  released.future.swap(completion_.future);
  released.work.swap(completion_.work);
}

void CollectiveCheck::will_write(const Tensors& tensors) {
  const std::lock_guard lock(mutex_);
  for (const at::Tensor& x : tensors) {
    if (x.numel() > 0) written_.push_back(AddressRange::of(x));
    if (has_memory(x)) storages_.push_back(x.storage().getWeakStorageImpl());
  }
}

void CollectiveCheck::add(Transfer transfer, PinnedMemory& pinned) {
  const std::vector<Operand> inputs = std::exchange(transfer.inputs, {});
  const at::Tensor factor = transfer.factor;
  const std::lock_guard lock(mutex_);
  if (!is_open_ || !skipped_.empty()) return;
  try {
    const BackendOnly hidden;
    const c10::DeviceGuard guard(device_);
    const auto allocate = [&](std::int64_t bytes) {
      return device_.is_cpu() ? at::empty({bytes}, at::kByte) : pinned.take(bytes);
    };
    take_fingerprint(inputs, device_, fingerprints_.emplace_back(allocate(sizeof(Fingerprint))));
    fingerprints_.push_back(allocate(sizeof(Fingerprint)));
    if (factor.defined()) {
      transfer.factor = allocate(sizeof(double)).view(factor.scalar_type()).slice(0, 0, 1);
      transfer.factor.copy_(factor.reshape({1}), /*non_blocking=*/true);
    }
    transfers_.push_back(std::move(transfer));
  } catch (const std::exception& error) {
    skipped_ = reason_of(error);
  }
}

void CollectiveCheck::expect(Completion completion) {
  const std::lock_guard lock(mutex_);
  if (is_open_) completion_ = std::move(completion);
  versions_ = versions();
}

void CollectiveCheck::resolve_by(Resolve resolve) {
  const std::lock_guard lock(mutex_);
  resolve_ = std::move(resolve);
}

void CollectiveCheck::read_results(bool wait) {
  Released released;
  const std::lock_guard lock(mutex_);
  const bool is_first = is_open_;
  release(released);
  if (!skipped_.empty()) return;
  try {
    const BackendOnly hidden;
    const c10::DeviceGuard guard(device_);
    BYZCCL_CHECK(!is_capturing(device_), "a CUDA graph was captured");
    BYZCCL_CHECK(!released.future || !released.future->hasError(), "it has failed");
    if (wait && released.future) released.future->wait();  // It orders the stream.
    for (std::size_t i = 0; is_first && i < transfers_.size(); ++i) {
      take_fingerprint(released.results[i], device_, fingerprints_[2 * i + 1]);
    }
    if (device_.is_cpu()) return;
    const c10::impl::VirtualGuardImpl cuda(c10::kCUDA);
    const c10::Stream stream = cuda.getStream(device_);
    is_first ? read_.emplace(c10::kCUDA).record(stream) : read_->block(stream);
    if (wait) read_->synchronize();
    if (completion_.kind != Completion::kStream && completion_.kind != Completion::kBatch) return;
    // The program may wait on a stream that it does not use afterwards.
    for (const std::vector<Operand>& results : released.results) {
      for (const Operand& each : results)
        cuda.recordDataPtrOnStream(each.storage.data_ptr(), stream);
    }
  } catch (const std::exception& error) {
    skipped_ = reason_of(error);
  }
}

void CollectiveCheck::skip(const std::string& reason) {
  const std::lock_guard lock(mutex_);
  if (skipped_.empty()) skipped_ = reason;
}

void CollectiveCheck::close(const std::string& reason) {
  Released released;
  const std::lock_guard lock(mutex_);
  if (is_open_ && skipped_.empty()) skipped_ = reason;
  release(released);
}

void CollectiveCheck::limit_memory(std::int64_t& allowance) {
  Released released;
  const std::lock_guard lock(mutex_);
  if (!completion_.work) {
    // A receive has one result, and keeps no Work.
    const bool is_receive =
        completion_.kind == Completion::kBatch || completion_.kind == Completion::kUse;
    if (is_receive && is_open_ && !storages_.empty() && !transfers_.empty() &&
        storages_.front().use_count() == 1) {
      skipped_ = "its wait was not seen";
      release(released);
    }
    // Freed addresses may now belong to other tensors.
    const auto is_freed = [](const auto& storage) { return storage.expired(); };
    if (!skipped_.empty() && std::ranges::all_of(storages_, is_freed)) release(released);
    return;
  }
  const bool is_dropped = completion_.work.unique();
  completion_.is_bucket &= is_dropped;
  if (!is_dropped || completion_.is_bucket) return;
  // The program may still wait for the future, or for a later call on the same stream.
  if (completion_.kind == Completion::kStream && completion_.records_waits) {
    for (const auto& [begin, end] : written_) allowance -= static_cast<std::int64_t>(end - begin);
    if (allowance >= 0) return;
  }
  if (skipped_.empty()) skipped_ = "its wait was not seen";
  release(released);
  is_open_ = completion_.kind == Completion::kStream;  // It may be in flight.
}

bool CollectiveCheck::is_open() const {
  const std::lock_guard lock(mutex_);
  return is_open_;
}

Completion CollectiveCheck::completion() const {
  const std::lock_guard lock(mutex_);
  return completion_;
}

bool CollectiveCheck::is_work_dropped() const {
  const std::lock_guard lock(mutex_);
  return completion_.work.unique();
}

bool CollectiveCheck::writes_to(const Tensors& tensors) const {
  const std::lock_guard lock(mutex_);
  return std::ranges::any_of(tensors, [&](const at::Tensor& x) {
    return std::ranges::any_of(written_,
                               std::bind_front(&AddressRange::overlaps, AddressRange::of(x)));
  });
}

bool CollectiveCheck::is_last_result(const at::Tensor& x) const {
  const std::lock_guard lock(mutex_);
  return !written_.empty() && written_.back() == AddressRange::of(x);
}

std::uint64_t CollectiveCheck::versions() const {
  std::uint64_t sum = 0;
  for (const Transfer& transfer : transfers_) {
    for (const Operand& each : transfer.results) {
      sum += each.version.enabled() ? each.version.current_version() : 0;
    }
  }
  return sum;
}

bool CollectiveCheck::was_written() const {
  const std::lock_guard lock(mutex_);
  return versions() != versions_;
}

bool CollectiveCheck::report(CollectiveRecords& out, bool wait) {
  const std::lock_guard lock(mutex_);
  try {
    if (skipped_.empty()) {
      const BackendOnly hidden;
      if (read_ && wait) read_->synchronize();
      if ((read_ && !read_->query()) || (resolve_ && !resolve_(transfers_, wait))) return false;
      resolve_ = nullptr;
      for (std::size_t i = 0; i < transfers_.size(); ++i) {
        const Transfer& each = transfers_[i];
        const double weight = each.factor.defined() ? each.factor.item<double>() : each.weight;
        out.records.emplace_back(each.record)
            .measure(fingerprint_in(fingerprints_[2 * i]), weight,
                     fingerprint_in(fingerprints_[2 * i + 1]));
      }
      return true;
    }
  } catch (const std::exception& error) {
    skipped_ = reason_of(error);
  }
  resolve_ = nullptr;
  ++out.unverified[name_ + ": " + skipped_];
  return true;
}

void CollectiveChecks::add(const Check& check, const CollectiveRecord& record) {
  follow(check);
  const std::lock_guard lock(mutex_);
  const auto take_place = [&] {
    const std::uint64_t category = hash_of(record.category, record.is_own);
    int& of_category = beyond_cap_[category];
    if (of_category == kMoreOfCategory) return false;
    int& of_kind = beyond_cap_[hash_of(category, record.kind)];
    if (of_kind == kMoreOfKind) return false;
    ++of_category;
    ++of_kind;
    return true;
  };
  if (!has_ended_ && (all_.size() < kMostCollectives || take_place())) return all_.push_back(check);
  check->skip(kNotInSample);
  check->report(records_, false);
}

void CollectiveChecks::follow(const Check& check) {
  const std::lock_guard lock(mutex_);
  if (has_ended_ || open_.size() >= kMostCollectives) return check->close(kNotInSample);
  open_.push_back(check);
}

void CollectiveChecks::note_operands(const Check& check, const Tensors& tensors) {
  for (const Check& earlier : poll()) {
    if (earlier == check || !earlier->writes_to(tensors)) continue;
    for (const Check& each : {earlier, check}) each->skip("it shares memory with a call in flight");
  }
}

std::vector<CollectiveChecks::Check> CollectiveChecks::poll() {
  std::unique_lock lock(mutex_);
  const std::vector<Check> checks = open_;
  lock.unlock();
  std::vector<Check> open;
  std::int64_t allowance = kMostKeptBytes;
  for (const Check& check : checks) {
    check->limit_memory(allowance);
    // A future wakes its waiters before it runs our callback.
    const Completion completion = check->completion();
    if (completion.kind == Completion::kFuture && completion.future &&
        completion.future->completed()) {
      check->read_results(/*wait=*/true);
    }
    if (check->is_open()) {
      open.push_back(check);
    } else {
      const std::lock_guard erasing(mutex_);
      if (std::erase(open_, check) > 0 && completion.number >= 0) recent_.push_back(check);
      if (recent_.size() > kMostRecent) recent_.pop_front();
    }
  }
  return open;
}

std::vector<CollectiveChecks::Check> CollectiveChecks::find(Completion::Kind kind,
                                                            const std::string& group,
                                                            std::int64_t number) {
  const auto matches = [&](const Check& check) {
    const Completion completion = check->completion();
    return completion.kind == kind && completion.number == number && completion.group == group;
  };
  const std::lock_guard lock(mutex_);
  std::vector<Check> found;
  std::ranges::copy_if(open_, std::back_inserter(found), matches);
  if (found.empty()) std::ranges::copy_if(recent_, std::back_inserter(found), matches);
  return found;
}

void CollectiveChecks::end() {
  if (const std::lock_guard lock(mutex_); std::exchange(has_ended_, true)) return;
  for (const Check& check : poll()) check->close("the step has not waited for it");
}

bool CollectiveChecks::report(CollectiveRecords& out, bool wait) {
  const std::lock_guard lock(mutex_);
  for (; reported_ < all_.size(); ++reported_) {
    if (!all_[reported_]->report(records_, wait)) return false;
  }
  const auto [records, unverified] = std::exchange(records_, {});
  for (const CollectiveRecord& each : records) {
    const auto position = static_cast<std::int32_t>(out.records.size());
    out.records.emplace_back(each).position = position;
  }
  for (const auto& [name, count] : unverified) out.unverified[name] += count;
  return true;
}

}  // namespace byzccl::torch::verify
