// SPDX-License-Identifier: MIT
#include "csrc/health/json.hpp"

#include <cstddef>
#include <set>
#include <utility>

namespace byzccl::health {
namespace {

/// Builds a value in a time that is proportional to its text. The library's parser would search an
/// object for each new key, and with a limit on the depth also a list after each of its objects.
class JsonBuilder final : public Json::json_sax_t {
 public:
  Json take() { return std::move(open_.front().values.front()); }

  bool null() override { return add(nullptr); }
  bool boolean(bool value) override { return add(value); }
  bool number_integer(std::int64_t value) override { return add(value); }
  bool number_unsigned(std::uint64_t value) override { return add(value); }
  bool number_float(double value, const std::string& /*text*/) override { return add(value); }
  bool string(std::string& value) override { return add(std::move(value)); }
  bool binary(binary_t& /*value*/) override { return false; }
  bool start_object(std::size_t size) override { return start_array(size); }
  bool end_array() override { return add(std::move(close().values)); }

  bool start_array(std::size_t /*size*/) override {
    constexpr std::size_t kMostDepth = 64;  // Copying and printing a value are recursive.
    open_.emplace_back();
    return open_.size() - 1 <= kMostDepth;
  }

  bool key(std::string& name) override {
    open_.back().keys.push_back(std::move(name));
    return true;
  }

  bool end_object() override {
    auto [keys, values] = close();
    if (std::set<std::string_view>(keys.begin(), keys.end()).size() < keys.size()) return false;
    Json::object_t object;
    object.reserve(keys.size());
    for (std::size_t i = 0; i < keys.size(); ++i)
      object.emplace_back(std::move(keys[i]), std::move(values[i]));
    return add(std::move(object));
  }

  bool parse_error(std::size_t /*place*/, const std::string& /*token*/,
                   const Json::exception& /*error*/) override {
    return false;
  }

 private:
  struct Open {
    std::vector<std::string> keys;
    Json::array_t values;
  };

  bool add(Json value) {
    open_.back().values.push_back(std::move(value));
    return true;
  }

  Open close() {
    Open last = std::move(open_.back());
    open_.pop_back();
    return last;
  }

  std::vector<Open> open_{1};  // The first gets the whole value.
};

}  // namespace

std::string json_text(const Json& json) {
  return json.dump(-1, ' ', /*ensure_ascii=*/true, Json::error_handler_t::replace);
}

Json parse_json(std::string_view text) {
  JsonBuilder builder;
  return Json::sax_parse(text, &builder) ? builder.take() : Json();
}

const Json& field(const Json& object, std::string_view key) {
  static const Json kNull;
  const auto found = object.find(std::string(key));
  return found == object.end() ? kNull : *found;
}

Json joined(Json first, const Json& second) {
  if (first.is_null()) first = Json::object();
  for (auto each = second.begin(); each != second.end(); ++each) first[each.key()] = each.value();
  return first;
}

}  // namespace byzccl::health
