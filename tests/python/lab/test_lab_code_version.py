# SPDX-License-Identifier: MIT
"""The version of the code that a result came from."""

from pathlib import Path

import own_rules
import pytest

from byzccl.lab import code_version


def counted() -> set[str]:
    """Returns the package's Python files that can affect a run's result."""
    names = (path.relative_to(code_version.PACKAGE) for path in code_version.PACKAGE.rglob("*.py"))
    return {
        str(name)
        for name in names
        if not any(name.match(pattern) for pattern in code_version.WITHOUT_EFFECT)
    }


def test_every_pattern_names_a_file():
    files = [path.relative_to(code_version.PACKAGE) for path in code_version.PACKAGE.rglob("*.py")]
    for pattern in code_version.WITHOUT_EFFECT:
        assert any(file.match(pattern) for file in files), pattern


def test_what_a_run_goes_through_counts():
    wanted = {"attack.py", "lab/experiment.py", "lab/learner.py", "lab/partition.py", "lab/data.py",
              "lab/model.py", "lab/observer.py", "lab/engines/simulated.py", "lab/adversary.py",
              "lab/systems/byzsgd.py", "lab/systems/aggregator.py",
              "lab/systems/momentum.py"}  # fmt: skip
    assert wanted <= counted()
    assert not {"lab/report/heat.py", "lab/store.py", "lab/demo/plots.py"} & counted()


@pytest.mark.parametrize(
    ("text", "same"),
    [
        ("def f(x):\n    return x + 1\n", True),
        (
            '"""A module."""\n\ndef f( x ):  # a comment\n    """Adds."""\n    return (x + 1)\n',
            True,
        ),
        ("def f(x):\n    return x + 2\n", False),
        ("def f(x):\n    return 'x' + 1\n", False),
    ],
)
def test_comments_docstrings_and_layout_do_not_count(tmp_path: Path, text: str, same: bool):
    first, second = tmp_path / "a.py", tmp_path / "b.py"
    first.write_text("def f(x):\n    return x + 1\n")
    second.write_text(text)
    assert (code_version.meaning(first) == code_version.meaning(second)) == same


def test_files_that_the_settings_name_count(tmp_path: Path):
    edges = tmp_path / "edges.txt"
    edges.write_text("0 1\n")
    settings = {"graph": f"file:{edges}", "lr": 0.1, "f": None}
    before = code_version.version_of(settings)
    assert code_version.version_of(settings) == before
    edges.write_text("0 1\n1 2\n")
    assert code_version.version_of(settings) != before


def test_a_module_counts_once_however_many_settings_name_it():
    def version(**settings):
        return code_version.version_of(settings, lambda name: name.partition(":")[0].encode())

    once = version(model="mine:model")
    assert version(model="mine:model", rule="mine:rule") == once != version(model="other:model")


def test_a_module_that_is_not_there_is_reported():
    with pytest.raises(ValueError, match="No module named 'no_such_module'"):
        code_version.version_of({"model": "no_such_module:function"})


def test_the_modules_that_a_users_module_imports_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {
        "own_nets/__init__.py": "import numpy\nfrom .deep.net import build\n",
        "own_nets/deep/net.py": "from .. import sizes\ndef build(): import own_late, own_bad\n",
        "own_nets/sizes.py": "import own_nets\n",
        "own_late.py": "raise SystemExit\n",
        "own_bad.py": "def (\n",
        "own_nets/unused.py": "",
    }
    (tmp_path / "own_nets" / "deep").mkdir(parents=True)
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    settings = {"model": "own_nets:build"}
    for name, text in files.items():
        before = code_version.version_of(settings)
        (tmp_path / name).write_text(text + "width = 2\n")
        counts = name not in ("own_bad.py", "own_nets/unused.py")
        assert (code_version.version_of(settings) != before) == counts, name


@pytest.mark.parametrize("rule", ["own_krum", "nnm+own_krum(f=1)", "nnm+own_rules:krum(f=1)"])
def test_the_module_of_a_registered_rule_counts(rule: str):
    def version(code: bytes) -> str:
        return code_version.version_of({"rule": rule}, {own: code}.__getitem__)

    own = f"{own_rules.__name__}:{'krum' if ':' in rule else 'rule'}"
    assert version(b"before") != version(b"after")
