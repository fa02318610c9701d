// SPDX-License-Identifier: MIT
#include "ptx_on_cpu/streams.hpp"

#include <mutex>
#include <random>
#include <utility>
#include <vector>

#include "ptx_on_cpu/grid.hpp"

namespace ptx_on_cpu {
namespace {

struct Turns {
  std::mutex mutex;              // held for a whole turn
  std::vector<Stream*> streams;  // in order of creation
  std::minstd_rand random{seed()};
};

Turns& turns() {
  static Turns& all = *new Turns;  // never freed: streams may outlive main()
  return all;
}

}  // namespace

bool ask(const std::function<bool()>& holds) {
  Turns& all = turns();
  const std::lock_guard lock(all.mutex);
  if (holds()) return true;
  std::vector<Stream*> busy = all.streams;
  std::erase_if(busy, [](const Stream* stream) { return stream->work_.empty(); });
  if (busy.empty()) return false;
  auto& work = busy[all.random() % busy.size()]->work_;
  if (work.front()()) work.pop_front();
  return holds();
}

Stream::Stream() {
  const std::lock_guard lock(turns().mutex);
  turns().streams.push_back(this);
}

Stream::~Stream() {
  wait();
  const std::lock_guard lock(turns().mutex);
  std::erase(turns().streams, this);
}

void Stream::enqueue_turns(std::function<bool()> turn) {
  const std::lock_guard lock(turns().mutex);
  work_.push_back(std::move(turn));
}

void Stream::enqueue(std::function<void()> work) {
  enqueue_turns([work = std::move(work)] {
    work();
    return true;
  });
}

bool Stream::idle() {
  return ask([this] { return work_.empty(); });
}

void Stream::wait() {
  while (!idle()) continue;
}

bool Event::is_reached() const {
  return ask([this] { return newest == nullptr || newest->reached; });
}

void Event::wait() const {
  while (!is_reached()) continue;
}

}  // namespace ptx_on_cpu
