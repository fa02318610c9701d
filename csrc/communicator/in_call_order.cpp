// SPDX-License-Identifier: MIT
#include <byzccl/in_call_order.hpp>

#include <utility>

namespace byzccl {
namespace {

thread_local bool keeps_call_order = false;

}  // namespace

InCallOrder::InCallOrder(bool on) : before_(std::exchange(keeps_call_order, on)) {}

InCallOrder::~InCallOrder() { keeps_call_order = before_; }

bool InCallOrder::is_on() { return keeps_call_order; }

}  // namespace byzccl
