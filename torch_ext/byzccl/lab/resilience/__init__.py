# SPDX-License-Identifier: MIT
"""`lab resilience`: how far Byzantine vectors move each rule, compared with its proven bound."""
