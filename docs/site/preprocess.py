"""An mdBook preprocessor that makes the site self-contained.

The pages are written for a repository host, so they link to files outside docs/. Each such file or directory becomes
a page of the site. The OpenAPI document becomes readable pages too. A page that SUMMARY.md omits is an error.
"""

import json
import os
import re
import sys
from pathlib import Path

import openapi

DOCS = Path(__file__).resolve().parent.parent
ROOT = DOCS.parent
OPENAPI = DOCS / "reference/openapi.json"

# Matches code too, so that what looks like a link within it is left alone.
CODE_OR_LINK = re.compile(r"^ *(`{3,}).*?^ *\1|`[^`]*`|\]\((?P<target>[^)\s]+)\)", re.DOTALL | re.MULTILINE)

# What a build leaves in a directory of the repository.
BUILD_OUTPUT = re.compile(r"\..*|target|node_modules|__pycache__|.*\.fpk")


def page_of(file):
    """Returns the path in the book of the page that shows a file or directory of the repository."""
    if file == OPENAPI:
        return "reference/openapi.md"
    if file.name == "README.md":
        file = file.parent
    if file.is_relative_to(DOCS):
        path = file.relative_to(DOCS)
    else:
        path = "files" / file.relative_to(ROOT)
        if file.is_file() and file.suffix != ".md":
            return f"{path}.md"
    return str(path / "index.md" if file.is_dir() else path)


def relink(text, file, linked):
    """Points the relative links in the text of `file` at pages of the book, and adds their targets to `linked`."""

    def replace(match):
        if not match["target"] or re.match(r"\w+:|#", match["target"]):
            return match[0]
        path, separator, anchor = match["target"].partition("#")
        target = ((file if file.is_dir() else file.parent) / path).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            sys.exit(f"{file.relative_to(ROOT)}: broken link to {path}")
        if not target.is_relative_to(DOCS):
            linked.append(target.parent if target.name == "README.md" else target)
        return f"]({os.path.relpath(page_of(target), Path(page_of(file)).parent)}{separator}{anchor})"

    return CODE_OR_LINK.sub(replace, text)


def listing(file):
    language = {".rs": "rust", ".mjs": "js"}.get(file.suffix, file.suffix.lstrip("."))
    return f"`````{language}\n{file.read_text().rstrip()}\n`````\n"


def show(file):
    """Returns the Markdown for a file or directory outside docs/. The page of a pack includes its source."""
    title = f"# `{file.relative_to(ROOT)}`\n\n"
    if file.is_file():
        return file.read_text() if file.suffix == ".md" else title + listing(file)
    readme = file / "README.md"
    text = readme.read_text() if readme.exists() else title
    if (file / "pack.toml").exists():
        sources = sorted(file.glob("src/**/*.*"), key=lambda source: ("test" in source.name, source))
        for source in [file / "pack.toml", *sources]:
            text += f"\n## `{source.relative_to(file)}`\n\n{listing(source)}"
    elif not readme.exists():
        entries = sorted(entry for entry in file.iterdir() if not BUILD_OUTPUT.fullmatch(entry.name))
        text += "This directory of the repository contains:\n\n"
        text += "".join(f"- `{entry.name}{'/' if entry.is_dir() else ''}`\n" for entry in entries)
    return text


def new_chapter(name, path, content, parent=None):
    """Returns a chapter that is not in SUMMARY.md. Its number tells mdBook how deeply it is nested."""
    return {
        "name": name,
        "content": content,
        "path": path,
        "source_path": path,
        "number": [*parent["number"], len(parent["sub_items"]) + 1] if parent else [0],
        "parent_names": [parent["name"]] if parent else [],
        "sub_items": [],
    }


def add_child(parent, name, path, content):
    parent["sub_items"].append({"Chapter": new_chapter(name, path, content, parent)})


def chapters(items):
    for item in items:
        if "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def preprocess(book):
    listed = {(DOCS / chapter["source_path"]).resolve(): chapter for chapter in chapters(book["items"])}
    for file in sorted(set(DOCS.rglob("*.md")) - {*listed, DOCS / "SUMMARY.md"}):
        sys.exit(f"{file.relative_to(ROOT)}: add this page to docs/SUMMARY.md")

    linked = []
    for file, chapter in listed.items():
        chapter["path"] = chapter["source_path"] = page_of(file)
        if file == OPENAPI:
            document = json.loads(chapter["content"])
            chapter["content"] = openapi.operations_page(document)
            add_child(chapter, "Types", f"reference/{openapi.TYPES_PAGE}", openapi.types_page(document))
        else:
            chapter["content"] = relink(chapter["content"], file, linked)

    # These pages have links of their own, which lengthen `linked`.
    shown = {}
    listed_pages = {page_of(file) for file in listed}
    while linked:
        file = linked.pop()
        if file not in shown and page_of(file) not in listed_pages:
            shown[file] = relink(show(file), file, linked)

    text = "# Source files\n\nThe documentation refers to these files of the repository.\n\n"
    files = new_chapter("Source files", "files/contents.md", text)
    for file in sorted(shown):
        name = "README.md" if file == ROOT else str(file.relative_to(ROOT))
        files["content"] += f"- [`{name}`]({page_of(file).removeprefix('files/')})\n"
        add_child(files, name, page_of(file), shown[file])
    book["items"].append({"Chapter": files})


# mdBook first runs `preprocess.py supports RENDERER`, which only has to succeed.
if len(sys.argv) == 1:
    _context, book = json.load(sys.stdin)
    preprocess(book)
    json.dump(book, sys.stdout)
