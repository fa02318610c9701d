// SPDX-License-Identifier: MIT
// The device and the host clear exactly the gradients that are not finite, and count alike.

#include <byzccl/update_guard.hpp>
#include <cmath>
#include <limits>
#include <vector>

#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/device_rows.hpp"

namespace byzccl::update_guard_test {
namespace {

using test::Row;

constexpr double kInfinity = std::numeric_limits<double>::infinity();

/// A gradient of 0.5 with one other value.
struct Gradient {
  std::int64_t d;
  DType dtype;
  std::size_t skipped;  ///< the elements between an aligned address and the first one
  std::int64_t place;
  double value;

  Row row() const {
    Row made(d, dtype, skipped * size_of(dtype));
    for (std::int64_t i = 0; i < d; ++i) made.set(i, i == place ? value : 0.5);
    return made;
  }
};

void check_guard(const std::vector<Gradient>& gradients, bool enforce) {
  const cuda::Stream stream;
  std::vector<Row> rows;
  rows.reserve(gradients.size());
  for (const Gradient& each : gradients) rows.push_back(each.row());
  const test::DeviceRows copies(rows, stream.get());
  std::vector<GradientView> on_host, on_device;
  std::vector<VectorView> read_on_host, read_on_device;
  for (std::size_t i = 0; i < rows.size(); ++i) {
    const Gradient& each = gradients[i];
    on_host.push_back({rows[i].data(), each.d, each.dtype});
    on_device.push_back({copies[i].data(), each.d, each.dtype});
    read_on_host.push_back({rows[i].data(), each.d, each.dtype});
    read_on_device.push_back({copies[i].data(), each.d, each.dtype});
  }
  const std::vector<double> largest[] = {largest_magnitudes(read_on_host),
                                         cuda::largest_magnitudes(read_on_device, stream.get())};
  GuardCounts counts;
  guard_update(on_host, counts, {.enforce = enforce});
  cuda::guard_update(on_device, cuda::make_guard_counts(), stream.get(), {.enforce = enforce});
  for (std::size_t i = 0; i < rows.size(); ++i) {
    const Gradient& each = gradients[i];
    CAPTURE(i, each.d, to_text(each.dtype), each.skipped, each.place, each.value);
    for (const auto& found : largest)
      CHECK((std::isnan(each.value) ? std::isnan(found[i]) : found[i] == std::abs(each.value)));
    const Row want = enforce && !std::isfinite(each.value) ? Row(each.d, each.dtype) : each.row();
    CHECK(rows[i].same_bits(want));
    copies[i].download(rows[i]);
    CHECK(rows[i].same_bits(want));
  }
}

TEST_CASE("one value is found at any place, with any alignment and dtype") {
  std::vector<Gradient> gradients{{0, DType::kFloat32, 0, 0, 0}};
  const double values[] = {-49152, kInfinity, -std::nan(""), 3, -kInfinity};
  for (const DType dtype : test::kEveryDType) {
    for (const std::int64_t d : {1, 3, 29, 70'001}) {
      if (test::kTsan && (d != 29 || dtype != DType::kFloat32)) continue;
      for (const std::int64_t place : {std::int64_t{0}, d / 2, d - 1}) {
        for (const std::size_t skipped : {0, 1})
          gradients.push_back({d, dtype, skipped, place, values[gradients.size() % 5]});
      }
    }
  }
  check_guard(gradients, true);
  gradients.resize(4);
  check_guard(gradients, false);
}

TEST_CASE("gradients that fill several launches keep their places") {
  std::vector<Gradient> gradients(test::kTsan ? 3 : 321, {5, DType::kBFloat16, 0, 2, 2});
  for (std::size_t i = 0; i < gradients.size(); i += 160) gradients[i].value = kInfinity;
  check_guard(gradients, true);
  check_guard({}, true);
}

TEST_CASE("an update counts once, however many calls it takes") {
  struct Call {
    double value;
    bool begins_update;
    std::vector<unsigned> counts;
  };
  const cuda::Stream stream;
  GuardCounts on_host;
  GuardCounts& on_device = cuda::make_guard_counts();
  for (Call call : std::vector<Call>{{kInfinity, true, {1, 1, 1, 0}},
                                     {kInfinity, false, {1, 1, 1, 0}},
                                     {1, true, {1, 1, 0, 0}},
                                     {kInfinity, false, {2, 2, 1, 0}},
                                     {-0.0, true, {2, 2, 0, 1}},
                                     {kInfinity, true, {3, 1, 1, 0}}}) {
    const auto copy = test::upload(std::vector{call.value}, stream.get());
    const GuardOptions options{.begins_update = call.begins_update};
    const GradientView host{&call.value, 1, DType::kFloat64};
    const GradientView device{copy.get(), 1, DType::kFloat64};
    guard_update({&host, 1}, on_host, options);
    cuda::guard_update({&device, 1}, on_device, stream.get(), options);
    test::wait_for(stream.get());
    for (const GuardCounts& got : {on_host, cuda::read_guard_counts(on_device)})
      CHECK(std::vector{got.non_finite, got.run, got.is_non_finite, got.is_zero} == call.counts);
  }
}

TEST_CASE("an update that a loss scaler skips is neither cleared nor counted") {
  const cuda::Stream stream;
  for (const float found_inf : {0.0F, 2.0F}) {
    const Gradient gradient{3, DType::kFloat32, 0, 1, kInfinity};
    const Row want = found_inf == 0 ? Row(3, DType::kFloat32) : gradient.row();
    std::vector<Row> rows;
    Row& row = rows.emplace_back(gradient.row());
    const test::DeviceRows copies(rows, stream.get());
    const auto flag = test::upload(std::vector{found_inf}, stream.get());
    const GradientView host{row.data(), 3, DType::kFloat32};
    const GradientView device{copies[0].data(), 3, DType::kFloat32};
    GuardCounts on_host;
    GuardCounts& on_device = cuda::make_guard_counts();
    guard_update({&host, 1}, on_host, {.found_inf = &found_inf});
    cuda::guard_update({&device, 1}, on_device, stream.get(),
                       {.found_inf = static_cast<const float*>(flag.get())});
    test::wait_for(stream.get());
    CHECK(row.same_bits(want));
    copies[0].download(row);
    CHECK(row.same_bits(want));
    for (const GuardCounts& got : {on_host, cuda::read_guard_counts(on_device)})
      CHECK(got.non_finite == (found_inf == 0 ? 1U : 0U));
  }
}

}  // namespace
}  // namespace byzccl::update_guard_test
