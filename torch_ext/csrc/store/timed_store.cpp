// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/store/timed_store.hpp"

#include <algorithm>
#include <condition_variable>
#include <exception>
#include <mutex>
#include <thread>
#include <utility>

#include "csrc/store/gather.hpp"
#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/store/store_host.hpp"

namespace byzccl::torch {
namespace {

/// A response takes about a millisecond. A connection that is silent for this long counts as busy.
constexpr std::chrono::milliseconds kBusyAfter{1000};

/// Store::get() waits for a missing key, and together with check() takes three requests. A TCPStore
/// answers a compare-and-set that changes nothing in one, with the expected value if it has none.
std::optional<std::string> get_without_waiting(c10d::Store& store, const std::string& key) {
  if (is_tcp_store(store)) {
    const std::string absent = "\x01no such key";
    std::string value = store.compareSet(key, absent, absent);
    if (value == absent) return std::nullopt;
    // Torch does not document that answer, so an empty one is not taken for a value.
    return !value.empty() || store.check({key}) ? std::optional(std::move(value)) : std::nullopt;
  }
  return store.check({key}) ? std::optional(store.get_to_str(key)) : std::nullopt;
}

}  // namespace

/// The connections to the store.
struct TimedStore::Lines {
  c10::intrusive_ptr<c10d::Store> shared;
  std::string name;  ///< the store's name, for error messages
  std::mutex mutex;
  c10::intrusive_ptr<c10d::Store> own;  ///< made when it is first needed

  c10d::Store& open(bool of_its_own) {
    if (!of_its_own) return *shared;
    const std::lock_guard lock(mutex);
    if (!own) own = shared->clone();
    return *own;
  }
};

/// A request and the first response to it.
struct TimedStore::Call {
  Question question;
  std::mutex mutex;
  std::condition_variable answered;
  bool done = false;
  Answer answer;
  std::exception_ptr error;

  void settle(Answer with, std::exception_ptr failure) {
    const std::lock_guard lock(mutex);
    if (done) return;
    answer = std::move(with);
    error = std::move(failure);
    done = true;
    answered.notify_all();
  }

  bool await(Deadline end) {
    std::unique_lock lock(mutex);
    return answered.wait_until(lock, end, [this] { return done; });
  }
};

TimedStore::TimedStore(c10::intrusive_ptr<c10d::Store> store, std::chrono::milliseconds limit,
                       int host, bool may_connect)
    : lines_(std::make_shared<Lines>()), limit_(limit), host_(host), may_connect_(may_connect) {
  lines_->name = name_of(*store);
  lines_->shared = std::move(store);
}

void TimedStore::start(std::shared_ptr<Lines> lines, bool own, std::shared_ptr<Call> call) {
  std::thread([lines = std::move(lines), own, call = std::move(call)] {
    try {
      call->settle(call->question(lines->open(own)), nullptr);
    } catch (const std::exception& error) {
      call->settle({},
                   std::make_exception_ptr(Error(concat(lines->name, ": ", message_of(error)))));
    } catch (...) {
      call->settle(
          {}, std::make_exception_ptr(Error(concat(lines->name, " failed without saying why"))));
    }
  }).detach();
}

TimedStore::Answer TimedStore::ask(Question question) {
  if (const std::lock_guard lock(mutex_); unanswered_ && !unanswered_->await(Clock::now())) {
    throw Error(concat(lines_->name, " did not answer before, and has not answered since"));
  }
  const auto call = std::make_shared<Call>();
  call->question = std::move(question);
  const Deadline begin = Clock::now();
  const Deadline end = begin + limit_;
  bool settled = false;
  try {
    if (!busy_) {
      start(lines_, false, call);
      settled = call->await(may_connect_ ? std::min(end, begin + kBusyAfter) : end);
    }
    if (!settled && Clock::now() < end) {
      busy_ = true;
      start(lines_, true, call);
      settled = call->await(end);
    }
  } catch (const std::system_error& error) {
    throw Error(concat("no thread could be started to ask ", lines_->name, ": ", error.what()));
  }
  if (!settled) {
    const std::lock_guard lock(mutex_);
    unanswered_ = call;
    throw Error(concat(lines_->name, " did not answer within ", limit_.count(), " ms"));
  }
  const std::lock_guard lock(call->mutex);
  if (call->error) std::rethrow_exception(call->error);
  return call->answer;
}

void TimedStore::put(const std::string& key, const std::string& value) {
  ask([key, value](c10d::Store& store) -> Answer {
    store.set(key, value);
    return std::nullopt;
  });
}

std::optional<std::string> TimedStore::get(const std::string& key) {
  const Answer answer = ask([key](c10d::Store& store) -> Answer {
    std::optional<std::string> value = get_without_waiting(store, key);
    if (!value) return std::nullopt;
    return std::vector{*std::move(value)};
  });
  return answer ? std::optional(answer->front()) : std::nullopt;
}

std::vector<std::optional<std::string>> TimedStore::get_all(const std::vector<std::string>& keys) {
  if (keys.size() < 3) return KeyStore::get_all(keys);  // A batch takes three requests.
  const Answer all = ask([keys](c10d::Store& store) -> Answer {
    if (!store.check(keys)) return std::nullopt;
    std::vector<std::string> values;
    for (const auto& bytes : store.multiGet(keys)) values.emplace_back(bytes.begin(), bytes.end());
    return values;
  });
  if (all) return {all->begin(), all->end()};
  return KeyStore::get_all(keys);
}

std::string TimedStore::put_first(const std::string& key, const std::string& value) {
  // With an empty expected value, every store writes an absent key and returns the current value.
  const Answer answer = ask([key, value](c10d::Store& store) -> Answer {
    return std::vector{store.compareSet(key, "", value)};
  });
  return answer->front();
}

bool TimedStore::has(const std::vector<std::string>& keys) {
  bool has_all = true;
  for_each_batch<std::string>(keys, [&](const std::vector<std::string>& batch) {
    const auto check = [batch](c10d::Store& store) -> Answer {
      if (store.check(batch)) return std::vector<std::string>{};
      return std::nullopt;
    };
    has_all = has_all && ask(check).has_value();
  });
  return has_all;
}

void TimedStore::remove(const std::vector<std::string>& keys) {
  for_each_batch<std::string>(keys, [&](const std::vector<std::string>& batch) {
    ask([batch](c10d::Store& store) -> Answer {
      for (const std::string& key : batch) store.deleteKey(key);
      return std::nullopt;
    });
  });
}

std::int64_t TimedStore::increment(const std::string& key) {
  BYZCCL_CHECK(!may_connect_, "a store that may repeat a request cannot count");
  const Answer sum = ask([key](c10d::Store& store) -> Answer {
    return std::vector{std::to_string(store.add(key, 1))};
  });
  return std::stoll(sum->front());
}

}  // namespace byzccl::torch
