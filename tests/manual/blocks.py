"""The fenced blocks of the manual, and what a page says about each.

A block without a language holds commands, and one of ``text`` holds output. A first line ``# train.py`` names the file that the
reader saves it as. A first line ``# needs a cluster`` says why no test runs it. A command after ``$`` in a block of
output counts as a block too.
"""

import re
import shlex
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
GENERATED = {"api.md", "commands.md", "reference.md"}
"""Pages whose blocks are not run here; tests/releases/ runs those of api.md."""
PAGES = [ROOT / "README.md", *sorted(ROOT.glob("configs/**/*.md")), *sorted(ROOT.glob("docs/**/*.md"))]


@dataclass(frozen=True)
class Block:
    page: str
    language: str
    text: str

    @property
    def file(self):
        named = re.match(r"# (\w+\.(?:py|yaml))\n", self.text)
        return named and named[1]

    @property
    def is_marked(self):
        return re.match(r"# needs (a cluster|a GPU|two hosts)", self.text) is not None

    @property
    def commands(self):
        """The words of each command, without comments."""
        if self.language:
            return []
        lines = self.text.replace("\\\n", " ").replace("$(which disttrain)", "disttrain").splitlines()
        return [words for line in lines if (words := shlex.split(line, comments=True))]

    def entry_in(self, table):
        """The value of this block in a table whose keys are a page, and some words of a block in it."""
        return next((value for (page, words), value in table.items() if page == self.page and words in self.text), None)


def blocks_of(path):
    found = re.findall(r"^```(\w*)\n(.*?)^```$", path.read_text(), re.MULTILINE | re.DOTALL)
    page = str(path.relative_to(ROOT)) if path.name == "README.md" else path.name
    prompted = re.findall(r"^\$ ((?:.*\\\n)*.*)", path.read_text(), re.MULTILINE)
    return [*(Block(page, language, text) for language, text in found), *(Block(page, "", text) for text in prompted)]


BLOCKS = [block for path in PAGES if path.name not in GENERATED for block in blocks_of(path)]


def block_with(page, words):
    (block,) = [each for each in BLOCKS if each.page == page and words in each.text]
    return block
