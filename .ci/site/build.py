"""Renders the manual with mdBook into DIRECTORY/book, and fails if a link of the result is broken.

The pages keep the paths that they have in the checkout, and the contents come from the tables of docs/README.md. Source
code that a page links to is copied too, so the site needs no repository beside it.
"""

import argparse
import html
import re
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
INDEX = ROOT / "docs/README.md"
RELATIVE_LINK = re.compile(r"(?<=\]\()[^):#\s]+(?=[)#])")


def listed_pages(row: str, index: Path) -> list[Path]:
    """The pages that a row of an index names in its first cell."""
    first_cell = row.split("|")[1] if row.startswith("|") else ""
    return [(index.parent / link).resolve() for link in RELATIVE_LINK.findall(first_cell)]


def entry(page: Path) -> str:
    title = page.read_text("utf-8").splitlines()[0].removeprefix("# ")
    return f"[{title}]({page.relative_to(ROOT)})"


def contents(index: Path, indent: str = "") -> list[str]:
    """Lines for SUMMARY.md. A head such as `| Guides | |` starts a part, and a listed README.md is an index too."""
    lines = []
    for row in index.read_text("utf-8").splitlines():
        if part := re.fullmatch(r"\| ([\w ]+) \| \|", row):
            lines.append(f"\n# {part[1]}\n")
        for page in listed_pages(row, index):
            lines.append(f"{indent}- {entry(page)}")
            if page.name == "README.md":
                lines += contents(page, indent + "  ")
    return lines


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, "utf-8")


def copy_source(path: Path, source: Path) -> None:
    """Writes a file or a directory's listing as PATH.html. A browser would download the file itself."""
    if path.is_dir():
        children = sorted(child for child in path.iterdir() if not child.name.startswith((".", "__pycache__")))
        for child in children:
            copy_source(child, source)
        body = "\n".join(f'<a href="{path.name}/{child.name}.html">{child.name}</a>' for child in children)
    else:
        body = html.escape(path.read_text("utf-8", errors="replace"))
    name = path.relative_to(ROOT)
    head = '<!doctype html><meta charset="utf-8"><meta name="color-scheme" content="light dark">'
    write(source / f"{name}.html", f"{head}<title>{name}</title><h1>{name}</h1><pre>{body}</pre>\n")


def copy_page(page: Path, source: Path) -> None:
    text = page.read_text("utf-8")
    for link in set(RELATIVE_LINK.findall(text)):
        # Only the directory is resolved, because a symbolic link must be copied under its own name.
        target = (page.parent / link).parent.resolve() / Path(link).name
        if target.exists() and target.suffix != ".md" and not target.is_relative_to(INDEX.parent):
            copy_source(target, source)
            text = text.replace(f"]({link})", f"]({link.rstrip('/')}.html)")
    write(source / page.relative_to(ROOT), text)


def broken_links(book: Path) -> list[str]:
    """Tidy checks the pages by GitHub's rules. This finds where mdBook's paths and anchors differ."""
    pages = {path: path.read_text("utf-8") for path in book.rglob("*.html")}
    broken = []
    for path, text in pages.items():
        for link in re.findall(r'<(?:a|img)\b[^>]* (?:href|src)="([^":]+)"', text):
            file, _, anchor = link.partition("#")
            target = (path.parent / file).resolve() if file else path
            if not target.is_file() or (anchor and f'id="{anchor}"' not in pages.get(target, "")):
                broken.append(f"{path.relative_to(book)}: broken link to {link}")
    return broken


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="its `src` and `book` are replaced")
    directory = parser.parse_args().directory.resolve()
    source = directory / "src"
    shutil.rmtree(source, ignore_errors=True)
    shutil.copytree(INDEX.parent, source / "docs")
    shutil.copy(HERE / "book.toml", directory)
    shutil.copy(HERE / "site.css", directory)

    summary = "\n".join(["# Contents\n", entry(ROOT / "README.md"), entry(INDEX), *contents(INDEX), ""])
    write(source / "SUMMARY.md", summary)
    for page in RELATIVE_LINK.findall(summary):
        copy_page(ROOT / page, source)

    subprocess.run(["mdbook", "build", directory], check=True)
    if broken := broken_links(directory / "book"):
        sys.exit("\n".join(broken))
    print(f"the manual is at {(directory / 'book/index.html').as_uri()}")


if __name__ == "__main__":
    main()
