// SPDX-License-Identifier: MIT
#include "benchmarks/gpu/timer.hpp"

#include <utility>
#include <vector>

#include "benchmarks/gpu/device.hpp"
#include "benchmarks/gpu/loops.hpp"

namespace byzccl::bench {
namespace {

/// Unlike a cuda::Event, this event has a timestamp.
struct TimedEvent {
  TimedEvent() {
    cuda::check(cudaEventCreateWithFlags(&event, cudaEventDefault), "cudaEventCreateWithFlags");
  }
  ~TimedEvent() { cudaEventDestroy(event); }
  TimedEvent(const TimedEvent&) = delete;
  TimedEvent& operator=(const TimedEvent&) = delete;

  cudaEvent_t event = nullptr;
};

/// Calls measure(size) with doubling sizes, up to `most`, until it returns a millisecond or more.
/// The cost of a launch is then negligible, and an emulator has done little work.
void grow(std::int64_t size, std::int64_t most,
          const std::function<double(std::int64_t)>& measure) {
  while (measure(size) < 1e-3 && size < most) size *= 2;
}

}  // namespace

std::shared_ptr<void> zeros(std::size_t bytes, cudaStream_t stream) {
  std::shared_ptr<void> memory = cuda::allocate(bytes, stream);
  cuda::check(cudaMemsetAsync(memory.get(), 0, bytes, stream), "cudaMemsetAsync");
  return memory;
}

Timer::Timer() : flush_bytes_(2 * cache_bytes()), flush_(zeros(flush_bytes_, stream())) {}

Times Timer::time_calls(std::int64_t count, const std::function<void()>& work) const {
  const unsigned blocks = 8 * multiprocessors();
  const std::vector<TimedEvent> begin(count + 1);
  const std::vector<TimedEvent> end(count + 1);
  for (std::int64_t i = 0; i <= count; ++i) {
    read_all(flush_.get(), flush_bytes_, blocks, stream());
    cuda::check(cudaEventRecord(begin[i].event, stream()), "cudaEventRecord");
    work();
    cuda::check(cudaEventRecord(end[i].event, stream()), "cudaEventRecord");
    if (i == 0 || i == count) cuda::synchronize(stream());
  }
  std::vector<double> seconds;
  for (std::int64_t i = 1; i <= count; ++i) {
    float milliseconds = 0;
    cuda::check(cudaEventElapsedTime(&milliseconds, begin[i].event, end[i].event),
                "cudaEventElapsedTime");
    seconds.push_back(1e-3 * static_cast<double>(milliseconds));
  }
  return times_of(std::move(seconds));
}

DeviceRates measure_rates(const Timer& timer) {
  const cudaStream_t stream = timer.stream();
  const unsigned blocks = 8 * multiprocessors();
  DeviceRates rates;
  const auto read_and_copy = [&](std::int64_t bytes) {
    const auto from = cuda::allocate(bytes, stream);
    const auto to = cuda::allocate(bytes, stream);
    // A device can be faster on zeros than on other values.
    fill_row(from.get(), bytes / 4, DType::kFloat32, 0, stream);
    const Times read = timer.time_calls(5, [&] { read_all(from.get(), bytes, blocks, stream); });
    const Times copy = timer.time_calls(5, [&] {
      cuda::check(cudaMemcpyAsync(to.get(), from.get(), bytes, cudaMemcpyDeviceToDevice, stream),
                  "cudaMemcpyAsync");
    });
    rates.read = static_cast<double>(bytes) / read.median;
    rates.bytes = 2 * static_cast<double>(bytes) / copy.median;
    return read.median;
  };
  grow(4096, std::int64_t{2} << 30, read_and_copy);

  const auto sink = cuda::allocate(sizeof(float), stream);
  const auto operations_per_second = [&](auto loop) {
    double rate = 0;
    grow(1, 1 << 20, [&](std::int64_t size) {
      const int rounds = static_cast<int>(size);
      const Times times = timer.time_calls(
          5, [&] { loop(blocks, rounds, static_cast<float*>(sink.get()), stream); });
      rate = loop_operations(blocks, rounds) / times.median;
      return times.median;
    });
    return rate;
  };
  rates.subtract_fma = operations_per_second(subtract_fma_loop);
  rates.fma = rates.subtract_fma;  // The same units do both.
  rates.min_max = operations_per_second(min_max_loop);
  return rates;
}

}  // namespace byzccl::bench
