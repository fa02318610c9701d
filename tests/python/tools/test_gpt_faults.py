# SPDX-License-Identifier: MIT
"""The results page shows what benchmarks/accuracy/gpt_faults.py has stored."""

import json

from benchmarks.accuracy import gpt_faults


def test_the_page_has_the_table_of_the_stored_results():
    results = json.loads((gpt_faults.ROOT / "benchmarks/results/cpu/gpt_faults.json").read_text())
    assert gpt_faults.table(results) in (gpt_faults.ROOT / "docs/results/accuracy.md").read_text()
