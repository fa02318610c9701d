# SPDX-License-Identifier: MIT
"""A hook of MkDocs: the site also has the pages that lie beside the code which they describe."""

from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
PAGES = ("benchmarks/README.md", "benchmarks/scaling/README.md", "tests/emulators/README.md")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    for path in PAGES:
        files.append(File.generated(config, path, abs_src_path=str(ROOT / path)))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """The site's root stands for both the repository's root and docs/."""
    if page.file.src_uri in PAGES:
        return markdown.replace("../docs/", "../")
    for path in PAGES:
        markdown = markdown.replace(f"../{path}", path)
    return markdown
