// SPDX-License-Identifier: MIT
// The name that select_pre_aggregated.hpp had in release 0.1.0.

#pragma once

#include <byzccl/rules/select_pre_aggregated.hpp>
