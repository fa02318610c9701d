// SPDX-License-Identifier: MIT
// Includes the main public headers, which need neither CUDA nor torch.

#pragma once

#include <byzccl/aggregate.hpp>
#include <byzccl/attack.hpp>
#include <byzccl/attack_transport.hpp>
#include <byzccl/communicator.hpp>
#include <byzccl/cpu.hpp>
#include <byzccl/digest.hpp>
#include <byzccl/dtype.hpp>
#include <byzccl/element.hpp>
#include <byzccl/error.hpp>
#include <byzccl/history_filter.hpp>
#include <byzccl/limits.hpp>
#include <byzccl/local_transport.hpp>
#include <byzccl/meeting_failure.hpp>
#include <byzccl/node.hpp>
#include <byzccl/options.hpp>
#include <byzccl/register_rule.hpp>
#include <byzccl/report.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/segments.hpp>
#include <byzccl/step_budget.hpp>
#include <byzccl/threat.hpp>
#include <byzccl/transport.hpp>
#include <byzccl/version.hpp>
#include <byzccl/vote.hpp>
