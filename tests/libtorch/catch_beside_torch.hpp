// SPDX-License-Identifier: MIT
// Includes Catch2 in place of c10's macro CHECK. A unity build must do that only once.

#pragma once

#include <c10/util/Logging.h>

#undef CHECK
#include "support/catch.hpp"
