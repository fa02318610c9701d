// SPDX-License-Identifier: MIT
// The part of torch's store interface that code using a TimedStore needs.

#pragma once

#include <chrono>
#include <cstdint>
#include <memory>
#include <string>
#include <utility>
#include <vector>

namespace c10 {

template <class T>
using intrusive_ptr = std::shared_ptr<T>;

template <class T, class... Arguments>
intrusive_ptr<T> make_intrusive(Arguments&&... arguments) {
  return std::make_shared<T>(std::forward<Arguments>(arguments)...);
}

}  // namespace c10

namespace c10d {

class Store {
 public:
  virtual ~Store() = default;
  virtual c10::intrusive_ptr<Store> clone() = 0;
  void set(const std::string& key, const std::string& value) {
    set(key, std::vector<uint8_t>(value.begin(), value.end()));
  }
  virtual void set(const std::string& key, const std::vector<uint8_t>& value) = 0;
  virtual std::vector<uint8_t> get(const std::string& key) = 0;
  virtual int64_t add(const std::string& key, int64_t value) = 0;
  virtual bool deleteKey(const std::string& key) = 0;
  virtual bool check(const std::vector<std::string>& keys) = 0;
  virtual int64_t getNumKeys() = 0;
  virtual std::vector<std::string> listKeys() { return {}; }
  virtual void wait(const std::vector<std::string>& keys) = 0;
  virtual void wait(const std::vector<std::string>& keys,
                    const std::chrono::milliseconds& timeout) = 0;

 protected:
  std::chrono::milliseconds timeout_ = std::chrono::minutes(5);
};

}  // namespace c10d
