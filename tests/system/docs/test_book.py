"""The book of `make book`."""

import re
import shutil

import pytest

from harness import BUILD, ROOT


def tool(name):
    found = shutil.which(name) or shutil.which(BUILD / name / "bin" / name)
    return found or pytest.skip(f"there is no {name}, and micromamba has not installed it")


def test_the_book_has_no_dead_links(run, builds):
    """The book has only some files of the repository, and its own anchors, so tidy's check is not enough."""
    builds.download("book-tools")
    tool("mdbook")
    run("sh", "docs/book/build.sh")
    book = BUILD / "book/html"
    # The page for a missing address has links from the root of a web server.
    pages = [page for page in book.rglob("*.html") if page.name != "404.html"]
    output = run(tool("lychee"), "--offline", "--include-fragments", "--no-progress", *pages)
    assert int(re.search(r"(\d+) OK", output)[1]) > len(pages)


def test_the_book_has_every_page():
    chapters = set(re.findall(r"\]\(\.\./(\w+/[\w-]+\.md)\)", (ROOT / "docs/book/SUMMARY.md").read_text()))
    pages = {str(page.relative_to(ROOT / "docs")) for page in ROOT.glob("docs/*/*.md")}
    assert chapters == pages - {"book/SUMMARY.md"}
