# SPDX-License-Identifier: MIT
"""A hook of MkDocs: the site shows the docstrings of the names that python_api.md lists.

It reads the sources, so it needs no build.
"""

import ast
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import griffe
from mkdocs.exceptions import PluginError
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = griffe.load("byzccl", search_paths=[ROOT / "torch_ext"], allow_inspection=False)
ITEM = re.compile(r"^- \[`byzccl\.(\S+)`\]\(\.\./\.\./(\S+)\)$", re.MULTILINE)
# Under robustify, the default of these keywords is None, unlike in the classes of options.
OF_RECIPE = ast.literal_eval(str(PACKAGE["options"]["_OF_RECIPE"].value))
DEFAULTS = {"probe_every": "0", "weight_cap": "2.0"}


def plain(default: object) -> str:
    """Replaces the name of an option's default by its value."""
    found = re.fullmatch(r"(?:CommunicatorOptions|StepOptions)\.(\w+)", str(default))
    return default_of(found[1]) if found else str(default)


def default_of(keyword: str, is_training: bool = False) -> str:
    options = PACKAGE["options"]
    fields = options["CommunicatorOptions"].attributes | options["StepOptions"].attributes
    if keyword in fields and not (is_training and keyword in OF_RECIPE):
        return DEFAULTS.get(keyword, plain(fields[keyword].value))
    return DEFAULTS.get(keyword, "None")


def parameters(function: griffe.Function | griffe.Class) -> list[str]:
    """Returns the parameters as they are written, with each keyword behind `Unpack[...]`."""
    words: list[str] = []
    for one in function.parameters:
        is_unpacked = str(one.annotation).startswith("Unpack[")
        has_star = any(word.startswith("*") for word in words)
        if (is_unpacked or one.kind.name == "keyword_only") and not has_star:
            words.append("*")
        if is_unpacked:
            keys = PACKAGE.modules_collection[one.annotation.slice.canonical_path].all_members
            defaults = {key: default_of(key, "verify_every" in keys) for key in keys}
            words += [f"{key}: {keys[key].annotation} = {defaults[key]}" for key in keys]
        elif stars := {"var_positional": "*", "var_keyword": "**"}.get(one.kind.name):
            words.append(stars + one.name)
        elif one.name not in ("self", "cls"):
            default = "" if one.default is None else f" = {plain(one.default)}"
            words.append(f"{one.name}: {one.annotation}{default}")
    return words


def signature(name: str, item: griffe.Function | griffe.Class) -> str:
    # Lines break only between parameters, so their own spaces are hidden meanwhile.
    result = f" -> {item.returns}" if item.is_function else ""
    text = name + "(" + ",\n".join(parameters(item)) + ")" + result
    text = text.replace(" ", "\0")
    text = textwrap.fill(text, 100, subsequent_indent="    ", break_long_words=False)
    return "```python\n" + text.replace("\0", " ") + "\n```"


def description(item: griffe.Object) -> str:
    """Returns the docstring, with sections such as "Args:" as lists."""

    def as_list(section: re.Match[str]) -> str:
        items = re.sub(r"(?m)^([\w*]+(?:, \w+)*):", r"- `\1`:", textwrap.dedent(section[2]))
        return f"{section[1]}\n\n{items}"

    text = item.docstring.value if item.docstring else ""
    return re.sub(r"(?m)^([A-Z]\w+:)\n((?:    .*\n?)+)", as_list, text)


def entry(name: str, item: griffe.Object, seen: dict[str, str]) -> Iterator[str]:
    """Yields an entry's paragraphs. `seen` has the entry that describes each member so far."""
    if item.is_module:
        for one in item.exports:
            yield from entry(f"byzccl.{one}", item[one], seen)
        return
    yield f"### `{name}`"
    if item.is_class and (bases := [str(base) for base in item.bases if str(base)[0] != "_"]):
        yield f"Bases: `{'`, `'.join(bases)}`"
    if item.is_class and "__init__" in item.attributes:  # It names that of a base class.
        item.del_member("__init__")
    has_fields = "dataclass" in item.labels
    is_made_by_library = any("_C." in str(one.annotation) for one in item.parameters)
    if item.is_function or (item.parameters and not has_fields and not is_made_by_library):
        yield signature(item.name, item)
    yield description(item)
    if item.is_function:
        return
    if "__init__" in item.all_members:
        yield description(item.all_members["__init__"])
    shared: dict[str, list[str]] = {}
    for key, member in sorted(item.all_members.items(), key=lambda pair: pair[1].is_function):
        is_field = has_fields and key in item.parameters
        if key.startswith("_") or not (member.docstring or is_field):
            continue
        if (first := seen.setdefault(member.canonical_path, name)) != name:
            shared.setdefault(first, []).append(key)
        elif member.is_function:
            yield signature(f"{item.name}.{key}", member)
            yield description(member)
        else:
            kind = f": {member.annotation}" if member.annotation else ""
            default = item.parameters[key].default if is_field else None
            head = f"{key}{kind}" + (f" = {plain(default)}" if default else "")
            yield f"- **`{head}`** {textwrap.indent(description(member), '    ').lstrip()}".rstrip()
    for first, keys in shared.items():
        yield f"As in `{first}`: `{'`, `'.join(keys)}`."


def check(listed: dict[str, str]) -> None:
    """Each exported function and class must be listed, and each name must link to its source."""
    for name in PACKAGE.exports:
        item = PACKAGE.members.get(name)
        is_due = item is not None and (item.is_function or item.is_class)
        if is_due and name not in listed and item.module.path.partition(".")[2] not in listed:
            raise PluginError(f"Add byzccl.{name} to python_api.md.")
    for name, link in listed.items():
        if (source := PACKAGE[name].filepath) != ROOT / link:
            raise PluginError(f"In python_api.md, link byzccl.{name} to {source}.")


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    if page.file.name != "python_api":
        return markdown
    check(dict(ITEM.findall(markdown)))
    seen: dict[str, str] = {}

    def shown(item: re.Match[str]) -> str:
        return "\n\n".join(filter(None, entry(f"byzccl.{item[1]}", PACKAGE[item[1]], seen))) + "\n"

    return ITEM.sub(shown, markdown)
