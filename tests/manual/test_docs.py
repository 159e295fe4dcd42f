"""Every link between the pages leads to a file, and to a heading in it. What pages take from the code is current."""

import re
from pathlib import Path

import disttrain
from docs import write_commands, write_compatibility
from tests.manual.blocks import GENERATED

ROOT = Path(__file__).parents[2]


def without_code(page):
    return re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)


def headings(page):
    titles = re.findall(r"^#+ (.*)$", without_code(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


def test_links_lead_somewhere():
    pages = [page for folder in ("docs", "simulations", "configs") for page in (ROOT / folder).rglob("*.md")]
    for page in [*ROOT.glob("*.md"), *pages]:
        for link in re.findall(r"\]\((?!http)(\S+?)\)", without_code(page)):
            path, _, heading = link.partition("#")
            target = page.parent / path if path else page
            assert target.exists(), f"{page.name}: {link}"
            assert not heading or heading in headings(target), f"{page.name}: {link}"


def test_pages_that_the_source_names_exist():
    for file in (path for folder in ("disttrain", "launchers", "simulations") for path in (ROOT / folder).rglob("*")):
        if file.suffix in (".py", ".yaml", ".service", ".sbatch", ".ipynb"):
            for page in re.findall(r"\b(?:docs|simulations)/[\w/-]+\.md", file.read_text()):
                assert (ROOT / page).is_file(), f"{file}: {page}"


def test_the_manual_is_short():
    pages = [page for page in ROOT.glob("docs/*.md") if page.name not in GENERATED]
    assert len(pages) <= 25


def test_the_readme_links_every_page():
    readme = (ROOT / "README.md").read_text()
    assert [page.name for page in ROOT.glob("docs/*.md") if f"(docs/{page.name}" not in readme] == []


def test_the_page_of_commands_is_current():
    page = write_commands.commands()
    assert "disttrain data prepare PATH ... --output OUTPUT [--tokenizer TOKENIZER]" in page
    assert write_commands.PAGE.read_text() == page, "write it again: make reference"


def test_the_table_of_what_works_with_what_is_current():
    page = write_compatibility.compatibility()
    assert "| `ddp` | yes | no | no | no | no | yes | yes |" in page
    assert "| `thin_link` | yes | yes | yes | yes | yes | yes | yes |" in page
    assert write_compatibility.PAGE.read_text() == page, "write it again: make reference"


def test_the_list_of_releases_has_this_version():
    assert f"\n## {disttrain.__version__} " in (ROOT / "docs/changelog.md").read_text()
