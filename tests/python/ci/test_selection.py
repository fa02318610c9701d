# SPDX-License-Identifier: MIT
"""Tests which cases support/selection.py keeps in `make test`, by collecting small test files."""

from collections.abc import Callable
from pathlib import Path

import pytest
import sampling
import selection

HEADER = """
import functools, multiprocessing, os, pytest, subprocess, torch, ranks
from ranks import listen, on_ranks, run
cases = pytest.mark.parametrize("n", [1, 2, 3])
"""

Collect = Callable[[str, str], str]


@pytest.fixture
def collect(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys) -> Collect:
    """Returns a function that gives the names of the cases with these marks, or else the error."""
    monkeypatch.setattr(selection, "_FOLDERS", (*selection._FOLDERS, str(tmp_path)))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")

    def collected(source: str, marks: str) -> str:
        (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n quick\n slow\n nightly\n")
        (file := tmp_path / f"{tmp_path.name}.py").write_text(HEADER + source)
        words = "--collect-only -qs --import-mode=importlib --assert=plain -p no:faulthandler"
        status = pytest.main([*words.split(), "-m", marks, str(file)], plugins=[selection])
        said = capsys.readouterr().out
        names = [line.partition("::test_")[2] for line in said.splitlines() if "::test_" in line]
        return said if status else " ".join(names)

    return collected


def test_the_usual_ways_to_start_processes_make_a_test_slow(collect: Collect) -> None:
    source = """
@functools.cache
def helper(): return [ranks.same_on_all(n, print) for n in (2, 3)]
@pytest.fixture
def port():
    with ranks.hosted_store() as port: yield port
@pytest.fixture
def client(port): pass

def test_alone(tmp_path): listen(), ranks.free_port(), os.getpid(), torch.ones(1).sum()
def test_run(): run(2, print)
@on_ranks(2)
def test_decorated(rank): pass
def test_helper(): helper()
def test_fixture(client): pass
def test_command(): subprocess.run("true")
def test_fork(): multiprocessing.get_context("fork").Process()
def test_spawn(): torch.multiprocessing.spawn(print)
@pytest.mark.parametrize("start", [functools.partial(run, 2)], ids=["p"])
def test_given(start): start(print)
@pytest.mark.nightly
def test_nightly(): run(2, print)
"""
    assert collect(source, "not slow") == "alone nightly"
    assert collect(source, "slow") == "run decorated helper fixture command fork spawn given[p]"


def test_the_mark_keeps_all_cases_or_those_that_it_names(collect: Collect) -> None:
    source = """
@pytest.mark.quick
@cases
def test_all(n): run(n, print)
@pytest.mark.quick("2")
@cases
def test_one(n): run(n, print)
"""
    assert collect(source, "not slow") == "all[1] all[2] all[3] one[2]"
    assert collect(source, "slow") == "one[1] one[3]"


@pytest.mark.parametrize(
    ("marks", "said"),
    [
        ("quick('1', '2')", "first second[1] second[2]"),
        ("quick", "More than 3 cases have the mark `quick`"),
        ("quick('4')", "unknown cases: ['test_second[4]']"),
        ("quick('1')\n@pytest.mark.nightly", "test_second[1] is quick, but also slow or nightly"),
    ],
    ids=["at the limit", "above the limit", "unknown case", "contradiction"],
)
def test_the_marks_are_checked(
    collect: Collect, monkeypatch: pytest.MonkeyPatch, marks: str, said: str
) -> None:
    monkeypatch.setattr(selection, "MAX_QUICK_CASES", 3)
    source = f"""
@pytest.mark.quick
def test_first(): run(2, print)
@pytest.mark.{marks}
@cases
def test_second(n): run(n, print)
"""
    assert said in collect(source, "not slow")


def test_a_seed_chooses_one_case_in_eight_and_the_main_files_stay_whole(
    tmp_path, capsys, monkeypatch
) -> None:
    monkeypatch.setattr(sampling, "WHOLE", {"test_kept_whole"})

    def collected(seed: str) -> list[str]:
        words = "--collect-only -qs --import-mode=importlib -p no:faulthandler -p sampling"
        assert pytest.main([*words.split(), f"--sample={seed}", str(tmp_path)]) == 0
        said = capsys.readouterr().out
        assert f"To repeat it: pytest {words} --sample={seed}" in said
        return [line for line in said.splitlines() if "::test" in line]

    (tmp_path / "pytest.ini").touch()
    for name in "test_kept_whole.py", "test_only_sampled.py":
        source = "import pytest\n@pytest.mark.parametrize('n', range(800))\ndef test(n): pass"
        (tmp_path / name).write_text(source)
    cases = collected("a")
    assert cases == collected("a") != collected("b")
    assert sum("whole.py" in case for case in cases) == 800 and 860 < len(cases) < 940
