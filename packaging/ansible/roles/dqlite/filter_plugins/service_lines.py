"""Takes the variables out of an application's `service` lines, so that they can go into a private file.

Every user can read a unit's `Environment=` lines with `systemctl show`, whatever the mode of the unit's file.
Of an `EnvironmentFile=`, that command shows only the path. The two have different syntaxes, so this filter
reads the assignments as systemd does. For example, `Environment=A=1 "B=x y"` sets A to `1` and B to `x y`.

An assignment with a specifier, such as `KEY_FILE=%d/key`, stays in the unit, because systemd expands
specifiers only there. But a random secret such as `a%hb` has what looks like one, and would be changed and
shown. So a specifier must be followed by a slash, or be the whole value.
"""

import codecs
import itertools
import re

WORD = r"""(?:\\.|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|[^\s"'\\])+"""
QUOTED = r"""(\\.)|"((?:\\.|[^"\\])*)"|'((?:\\.|[^'\\])*)'"""
ESCAPE = r"""\\(?:[abfnrtvs\\"']|x[0-9a-fA-F]{2}|[0-7]{3}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8})"""

# Settings about the start, the output and the end of a long-running process.
LIFE_CYCLE = (
    r"\s*(Exec(Condition|Start|Reload|Stop)\w*|Type|Restart\w*|Remain\w*|Watchdog\w*|Timeout\w*|RuntimeMax\w*"
    r"|Kill\w*|Notify\w*|PIDFile|Sockets|BusName|\w+Action|SuccessExitStatus|Standard\w+)\s*="
)


def decode(word: str) -> str:
    """Removes the quotes of a word, and replaces its escape sequences."""

    def unescape(found: re.Match[str]) -> str:
        if found[0] == r"\s":
            return " "
        character = codecs.decode(found[0], "unicode_escape")
        if found[0][1] in "uU":
            return character
        # The other sequences stand for single bytes of UTF-8.
        return character.encode("latin-1").decode(errors="surrogateescape")

    unquoted = re.sub(QUOTED, lambda found: found[1] or found[2] or found[3] or "", word)
    text = re.sub(ESCAPE, unescape, unquoted)
    return text.encode(errors="surrogateescape").decode().replace("%%", "%")


def split_service(service: list[str] | str) -> dict[str, object]:
    """Returns the `variables` for the environment file, and the `lines` that stay in the unit."""
    text = service if isinstance(service, str) else "\n".join(service)
    variables: dict[str, str] = {}
    lines = []
    for line in text.replace("\\\n", " ").split("\n"):
        key, _, value = line.partition("=")
        if key.strip() != "Environment":
            lines.append(line)
            continue
        # The message leaves the line out, because it may have a secret.
        if re.sub(WORD, "", value).strip():
            raise ValueError("an Environment= line in service has a quote that is not closed")
        if not value.strip():
            variables.clear()
            lines.append(line)
        for word in re.findall(WORD, value):
            name, is_assignment, content = decode(word).partition("=")
            marked = decode(word.replace("%%", "_")).partition("=")[2]
            if re.search("%[a-zA-Z]", marked):
                if len(marked) > len("%h") and re.search("%[a-zA-Z](?!/)", marked):
                    raise ValueError(f"the value of {name} in service has a percent sign: write %% for it")
                variables.pop(name, None)
                lines.append(f"Environment={word}")
            elif is_assignment:
                variables[name] = content
    return {"variables": variables, "lines": [line for line in lines if line]}


def job_lines(lines: list[str]) -> list[str]:
    """Returns the lines that also suit a short job of the application, such as its limits and its sandbox."""
    own_section = itertools.takewhile(lambda line: not line.strip().startswith("["), lines)
    return [line for line in own_section if not re.match(LIFE_CYCLE, line)]


class FilterModule:
    """Ansible finds filters through a class with this name."""

    def filters(self) -> dict[str, object]:
        return {"dqlite_split_service": split_service, "dqlite_job_lines": job_lines}
