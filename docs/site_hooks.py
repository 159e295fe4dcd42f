"""Fits MkDocs to this repository, whose pages also read well as plain files.

This hook roots the site at the repository, so that a link to README.md or to an example is the same in both places.
"""

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

ROOT = Path(__file__).parents[1]
LINK = re.compile(r"\]\((?!https?:)([^\s)#]+)")


def linked_files() -> list[Path]:
    """Returns the README, the style sheet, the manual's pages, and every file to which links lead from them."""
    found = [ROOT / "README.md", ROOT / "docs/site.css", *sorted(ROOT.glob("docs/**/*.md"))]
    for page in found:  # the list grows meanwhile
        links = LINK.findall(page.read_text(encoding="utf-8")) if page.suffix == ".md" else []
        targets = dict.fromkeys(Path(os.path.normpath(page.parent / link)) for link in links)
        found += [target for target in targets if target.is_file() and target not in found]
    return found


def on_files(files: Files, config: MkDocsConfig) -> Files:
    of_the_theme = [file for file in files if file.src_dir != config.docs_dir]
    paths = (path.relative_to(ROOT).as_posix() for path in linked_files())
    own = [File(path, str(ROOT), config.site_dir, config.use_directory_urls, inclusion=InclusionLevel.INCLUDED) for path in paths]
    return Files([*of_the_theme, *own])
