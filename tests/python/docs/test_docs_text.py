# SPDX-License-Identifier: MIT
"""Pages and comments name files that exist, and lines of pages are short.

These tests need no build and take seconds, so `make lint` runs them as well.
"""

import re
from pathlib import Path

from pages import FENCE, FOLDERS, ROOT, each_page, prose, sources, spans


def anchors(page: Path) -> set[str]:
    """The anchors of a page's headings, as GitHub and the site make them."""
    heads = re.findall(r"^#+ (.*)$", FENCE.sub("", page.read_text()), re.MULTILINE)
    words = (re.sub(r"[^\w\- ]", "", head.lower()) for head in heads)
    return {re.sub(r" +", "-", text.strip()) for text in words}


@each_page
def test_links_resolve(page):
    for target in re.findall(r"\]\(([^)\s]+)\)", prose(page.read_text())):
        if re.match(r"[a-z]+:", target):
            continue
        path, _, anchor = target.partition("#")
        found = (page.parent / path).resolve() if path else page
        assert found.exists(), target
        assert not anchor or anchor in anchors(found), target


def test_messages_docstrings_and_comments_name_pages_that_exist() -> None:
    texts = {folder: sources(folder) for folder in FOLDERS}
    for name in ("CHANGELOG.md", "Makefile"):
        texts[name] = (ROOT / name).read_text()
    for place, text in texts.items():
        joined = re.sub(r'"\n *f?"', "", text)  # A message may continue in the next literal.
        for page, anchor in set(re.findall(r"\b(docs/[\w/]+\.md)\b(?:#([\w-]+))?", joined)):
            assert (ROOT / page).is_file(), (place, page)
            assert not anchor or anchor in anchors(ROOT / page), (place, page, anchor)
        assert not re.search(r"//.*\bRULES\b", text), f"{place}: say docs/rules.md"


def test_comments_name_files_that_exist():
    tree = [path.relative_to(ROOT) for folder in FOLDERS for path in (ROOT / folder).rglob("*.*")]
    tree += [path.relative_to(ROOT) for path in ROOT.glob("*.*")]
    ends = {"/".join(path.parts[k:]) for path in tree for k in range(len(path.parts))}
    comments = re.findall(r"(?:^|\s)(?://[/<]*|#) (.*)$", sources(*FOLDERS), re.MULTILINE)
    endings = "hpp|cpp|cuh|cu|h|py|md|txt|json|pml"
    named = re.findall(rf"(?<![\w./<*-])((?:\w+/)*\w+\.(?:{endings}))\b", "\n".join(comments))
    assert len(named) > 100 and set(named) <= ends, set(named) - ends


@each_page
def test_files_exist(page):
    for span in spans(page.read_text()):
        if re.fullmatch(rf"({'|'.join(map(re.escape, FOLDERS))})/[\w./*-]*", span):
            assert list(ROOT.glob(span.rstrip("/"))), span
        elif re.fullmatch(r"byzccl/\w+\.hpp", span):
            assert (ROOT / "include" / span).is_file(), span
        elif re.fullmatch(r"(test_\w+\.py|\w+_test)", span):
            stem = span.removesuffix(".py")
            assert list((ROOT / "tests").rglob(f"{stem}.*")) or stem in sources("tests"), span


@each_page
def test_lines_are_short(page):
    """Prose may have 120 columns and table rows 160, not counting link targets."""
    for line in prose(page.read_text()).split("\n"):
        seen = re.sub(r"\]\([^)]*\)", "]", line)
        assert len(seen) <= (160 if line.startswith("|") else 120), line


def test_the_reference_links_every_installed_header():
    page = (ROOT / "docs" / "reference" / "cpp_api.md").read_text()
    headers = [*ROOT.glob("include/byzccl/*.h*"), *ROOT.glob("torch_ext/csrc/*.hpp")]
    assert [path.name for path in headers if f"{path.relative_to(ROOT)})" not in page] == []


def test_the_guide_for_operators_quotes_messages_that_exist() -> None:
    guide = (ROOT / "docs/guide/operations.md").read_text()
    tables = guide.partition("## After a fault")[2].partition("\n#")[0]
    quoted = spans("\n".join(re.findall(r"^\| (.*?) \|", tables, re.MULTILINE)))
    code = re.sub(r'"\n *f?"', "", sources("torch_ext", "csrc"))
    assert len(quoted) > 8 and [text for text in quoted if text not in code] == []


def test_the_cuda_benchmarks_of_the_readme_use_flags_that_run_on_the_emulator() -> None:
    """tests/install/test_guide.py runs the guide's commands for the emulator."""
    readme = (ROOT / "README.md").read_text()
    guide = (ROOT / "docs/guide/all_reduce.md").read_text()
    for program in ("gpu_bench", "all_reduce_perf"):
        [shown] = re.findall(rf"^build/benchmarks/byzccl_{program} .*", readme, re.MULTILINE)
        [tested] = re.findall(rf"^build/benchmarks/{program}_on_cpu .*", guide, re.MULTILINE)
        assert shown in guide
        assert set(re.findall(r" -[\w-]+", shown)) <= set(re.findall(r" -[\w-]+", tested))


def test_the_index_links_every_page() -> None:
    docs = (ROOT / "docs").resolve()
    targets = re.findall(r"\]\((\S+?\.md)", (docs / "index.md").read_text())
    linked = {(docs / target).resolve() for target in targets}
    assert set(docs.rglob("*.md")) - linked == {docs / "index.md"}
