# SPDX-License-Identifier: MIT
"""Everything that the README and docs/ name exists: commands, options, symbols.

Text in backticks and fenced blocks counts. Examples with >>> are run.
"""

import contextlib
import doctest
import inspect
import io
import re
import runpy
import shlex
import sys
from collections.abc import Iterator
from functools import cache
from itertools import takewhile
from pathlib import Path

import pytest
import torch

import byzccl
import byzccl.integrations
from byzccl.__main__ import main
from byzccl.options import TrainingKeywords
from pages import FOLDERS, PAGES, ROOT, blocks, each_page, sources, spans


def commands(text: str) -> Iterator[list[str]]:
    """Yields each `make ...` and `python -m byzccl ...` command of a page, split into words."""
    shown = "".join(blocks(text, "", "bash")).replace("\\\n", " ")
    for line in [*shown.split("\n"), *spans(text)]:
        for one in re.findall(
            r"(?:^|&& )(make [a-z].*|(?:torchrun .*?)?(?:\S*python )?-m byzccl .*)", line
        ):
            yield shlex.split(one, comments=True)


@cache
def help_of(*command: str) -> str:
    """The --help text of a command."""
    out = io.StringIO()
    with pytest.MonkeyPatch.context() as patch, contextlib.redirect_stdout(out):
        patch.setattr(sys, "argv", ["byzccl", *command, "--help"])
        with pytest.raises(SystemExit) as end:
            main()
    assert end.value.code == 0, command
    return out.getvalue()


@each_page
def test_commands_exist(page):
    targets = set(re.findall(r"^([a-z][\w-]*):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    for words in commands(page.read_text()):
        if words[0] == "make":
            assert words[1] in targets, words
            continue
        words = words[words.index("byzccl") + 1 :]
        names = [word for word in words[: 2 if words[0] == "lab" else 1] if word.isalpha()]
        if names == ["COMMAND"]:
            continue
        text = help_of(*names)
        words = takewhile(lambda word: not word.endswith(".py"), words)  # The rest is the script's.
        for flag in (word for word in words if word.startswith("--") and word != "--help"):
            assert re.search(rf"{flag}(?![\w-])", text), (names, flag)


def test_pip_commands_work_with_the_pip_of_debian_12():
    """Pip 23.0 has no -C, the short form of --config-settings."""
    text = sources(*FOLDERS) + "".join(page.read_text() for page in PAGES)
    assert "--config-settings=cmake.define." in text
    assert not re.search(r"(?<!\w)-C[a-z-]+[.=]", text)


def test_the_page_of_the_command_line_has_every_flag_and_no_other():
    page = (ROOT / "docs" / "reference" / "command_line.md").read_text()
    for heading, command in (("run", ["run"]), ("demo", ["demo"]), ("lab", ["lab", "run"])):
        section = re.search(rf"^## {heading}$(.*?)^## ", page, re.MULTILINE | re.DOTALL)[1]
        table = re.findall(r"^\| (`--.*?) \|", section, re.MULTILINE)
        named = set(re.findall(r"`(--[\w-]+)`", "\n".join(table)))
        known = set(re.findall(r"(--[a-z][\w-]*)", help_of(*command).partition("attacks, with")[0]))
        shared = {"--help", "--json", "--config", "--out", "--operands"}
        assert named - shared == known - shared, heading


@cache
def known_options() -> set[str]:
    text = sources("include", "csrc", "torch_ext", "cmake", "tests")
    text += (ROOT / "CMakeLists.txt").read_text() + (ROOT / "Makefile").read_text()
    return set(re.findall(r"\bBYZCCL_\w+", text))


@each_page
def test_options_and_symbols_exist(page):
    text = page.read_text()
    code = "\n".join([*spans(text), *blocks(text, "", "bash", "cpp", "cmake", "python")])
    assert not set(re.findall(r"\bBYZCCL_[A-Z_]+\b", code)) - known_options()
    for symbol in set(re.findall(r"\bbyzccl((?:::\w+)+)", code)):
        last = symbol.rpartition("::")[2]
        assert re.search(rf"\b{last}\b", sources("include", "torch_ext/csrc", "cmake")), symbol
    for symbol in set(re.findall(r"(?<![\w./-])byzccl((?:\.[A-Za-z]\w*)+)(?!\w*[/.]\w)", code)):
        found = byzccl
        for name in symbol[1:].split("."):
            if name in ("hpp", "git"):
                break
            if found is byzccl.integrations:  # These need frameworks, so check only file names.
                assert list(Path(found.__file__).parent.glob(f"{name}*")), f"byzccl{symbol}"
                break
            assert hasattr(found, name), f"byzccl{symbol}"
            found = getattr(found, name)


@each_page
def test_examples_give_what_is_written(page):
    """All examples of a page run in one doctest session."""
    shown = "\n".join(block for block in blocks(page.read_text(), "python") if ">>>" in block)
    example = doctest.DocTestParser().get_doctest(shown, {}, page.name, str(page), 0)
    flags = doctest.NORMALIZE_WHITESPACE
    told = io.StringIO()
    doctest.DocTestRunner(verbose=False, optionflags=flags).run(example, out=told.write)
    assert not told.getvalue(), told.getvalue()


def test_the_catalogue_has_every_rule_and_step_with_its_picture():
    page = (ROOT / "docs" / "reference" / "catalogue.md").read_text()
    for info in [*byzccl.rules(), *byzccl.steps()]:
        assert re.search(rf"\[`{info.name}\b.*`\]\(../images/rules/{info.name}.svg\)", page), (
            info.name
        )


def test_the_summary_of_the_rules_has_their_bounds():
    page = (ROOT / "docs" / "reference" / "catalogue.md").read_text()
    page = page.partition("## Summary")[2].partition("\n## ")[0].replace(" ", "")
    stated = dict(re.findall(r"^\|`(\w+)`[^|]*\|[^|]+\|([^|]+)", page, re.MULTILINE))
    assert stated == {info.name: info.bound.replace(" ", "") for info in byzccl.rules()}


def test_the_guide_has_the_schemas_of_the_operators():
    [shown] = blocks((ROOT / "docs" / "guide" / "all_reduce.md").read_text(), "text")
    for schema in shown.split("\n\n"):
        operator = getattr(torch.ops.byzccl, schema.partition("(")[0])
        assert str(operator.default._schema) == "byzccl::" + " ".join(schema.split())


def test_the_table_of_options_has_every_option():
    page = (ROOT / "docs" / "reference" / "options.md").read_text()
    listed = set(re.findall(r"^\| `(\w+)` \|", page, re.MULTILINE))
    entry_points = byzccl.ddp.robustify, byzccl.robustify, byzccl.all_reduce, byzccl.Communicator
    taken = {name for entry in entry_points for name in inspect.signature(entry).parameters}
    assert taken - listed == {"model", "tensor", "group", "async_op", "unsupported"}


def test_the_table_of_options_says_who_accepts_each() -> None:
    page = (ROOT / "docs" / "reference" / "options.md").read_text()
    row = r"^\| `(\w+)` \| [^|]+ \| ([^|;]+)[^|]*\| [^|]+ \|$"
    rows = dict(re.findall(row, page, re.MULTILINE))
    del rows["rule"]  # Its cell is a sentence.
    accepted = {
        "D": inspect.signature(byzccl.ddp.robustify).parameters,
        "F": TrainingKeywords.__annotations__,
        "A": inspect.signature(byzccl.all_reduce).parameters,
        "C": inspect.signature(byzccl.Communicator).parameters,
        "B": inspect.signature(byzccl.Options).parameters,
    }
    for letter, names in accepted.items():
        stated = {name for name, letters in rows.items() if letter in letters.split()}
        assert stated and stated == rows.keys() & names, letter


def test_the_table_of_combinations_is_that_of_the_code():
    script = runpy.run_path(ROOT / "docs/pictures/combinations.py")
    assert script["PAGE"].read_text() == script["updated_page"](), f"run {script['__file__']}"
