# SPDX-License-Identifier: MIT
"""A pytest plugin that runs the main files whole, and a sample of all other cases.

`make ci` passes the commit as `--sample`, so each commit runs other cases.
"""

import random
import shlex

import pytest

ONE_IN = 8
WHOLE = {
    "test_all_reduce", "test_cpp_loop", "test_ddp", "test_drop_in", "test_faults", "test_fsdp",
    "test_hsdp", "test_incident", "test_scenarios",
    "test_collectives_gpu", "test_ddp_gpu", "test_direct_calls_gpu", "test_fsdp_gpu",
    "test_wrong_sums_gpu",
}  # fmt: skip


def is_sampled(case: str, seed: str) -> bool:
    return random.Random(f"{seed} {case}").randrange(ONE_IN) == 0


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sample", metavar="SEED", help=f"run one in {ONE_IN} of the other cases")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if seed := config.getoption("sample"):
        kept = {one for one in items if one.path.stem in WHOLE or is_sampled(one.nodeid, seed)}
        config.hook.pytest_deselected(items=[one for one in items if one not in kept])
        items[:] = [one for one in items if one in kept]


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    if config.getoption("sample"):
        command = shlex.join(["pytest", *map(str, config.invocation_params.args)])
        terminalreporter.write_line(f"This was a sample. To repeat it: {command}")
