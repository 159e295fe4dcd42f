"""Fails, and says why, unless this Python has the newest torch that pip's index offers. `make test-newest` runs it."""

import re
import subprocess
import sys
from importlib import metadata
from pathlib import Path

from packaging.requirements import InvalidRequirement, Requirement
from packaging.version import Version

NO_CAUSE = "no constraint and no package excludes it: `pip install torch=={newest}` in this environment shows the cause"


def pip(*arguments):
    result = subprocess.run([sys.executable, "-m", "pip", *arguments], capture_output=True, text=True)
    if result.returncode:
        sys.exit(f"the newest torch is unknown, because `pip {' '.join(arguments)}` has failed:\n{result.stderr.strip()}")
    return result.stdout


def newest_in(listing):
    """Reads the output of ``pip index versions``, which ignores constraints. A build's label, such as +cpu, does not count."""
    versions = re.search(r"^Available versions: (.+)$", listing, re.MULTILINE)[1].split(",")
    return max(Version(Version(each).public) for each in versions)


def excludes(line, newest):
    """Returns whether a line of requirements forbids that version of torch."""
    try:
        requirement = Requirement(line.partition("#")[0].strip())
    except InvalidRequirement:
        return False
    applies = requirement.marker is None or requirement.marker.evaluate({"extra": ""})
    return requirement.name.lower() == "torch" and applies and newest not in requirement.specifier


def causes(newest, settings, requirements):
    """Yields what holds torch back. ``settings`` is the output of ``pip config list``, and ``requirements`` are by package."""
    for setting, files in re.findall(r"^(\S+\.constraint)='(.*)'$", settings, re.MULTILINE):
        for path in map(Path, files.replace("\\n", " ").split()):
            for line in path.read_text().splitlines() if path.is_file() else ():
                if excludes(line, newest):
                    yield f"{path} has the constraint {line.strip()}: remove it, or pip's setting {setting}"
    for package, lines in requirements.items():
        yield from (f"{package} requires {line}: wait for a newer release of it" for line in lines if excludes(line, newest))


def main():
    installed = Version(Version(metadata.version("torch")).public)
    newest = newest_in(pip("index", "versions", "torch"))
    if installed < newest:
        requirements = {f"{each.name} {each.version}": each.requires or () for each in metadata.distributions()}
        found = list(causes(newest, pip("config", "list"), requirements)) or [NO_CAUSE.format(newest=newest)]
        sys.exit("\n- ".join([f"pip has installed torch {installed}, and its index offers {newest}:", *found]))
    print(f"torch {installed} is the newest that pip's index offers")


if __name__ == "__main__":
    main()
