"""Reads the examples of the manual, so that tests run them as they stand there."""

import re

from harness import ROOT


def blocks(heading: str, page: str) -> dict[str, str]:
    """The blocks of code below a heading of the page, by their languages."""
    section = re.split(r"(?m)^#+ ", (ROOT / page).read_text())
    (text,) = [each for each in section if each.startswith(f"{heading}\n")]
    return dict(re.findall(r"(?ms)^```(\w+)\n(.*?)^```", text))
