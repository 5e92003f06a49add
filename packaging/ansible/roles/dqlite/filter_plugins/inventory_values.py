"""Reads the inventory's settings, and finds the mistakes that Ansible's own check lets through.

That check accepts whatever Ansible could convert, such as a text for a list, but converts nothing. And systemd
passes `&&` or `>` to a program as an argument, although whoever wrote them has meant a shell.

A message names its setting but not the value, which may have a secret.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any

LISTS = ["machines", "processes", "before_start", "service", "local", "old_units"]
TEXTS = ["name", "user", "directory", "file", "health", "move_from"]
SWITCHES = ["removed", "mount"]
NAME = r"[a-z][a-z0-9-]*"
QUOTED = r"""\\.|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'"""
WORD = rf"""(?:{QUOTED}|[^\s"'\\])+"""
SHELL_OPERATOR = r"&&|\|\||^[|&]$|;$|^[0-9&]?[<>]|`"


def plain(value: Any) -> Any:
    """Returns the value with ordinary texts in place of those that Ansible Vault has encrypted."""
    if isinstance(value, Mapping):
        return {key: plain(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [plain(each) for each in value]
    if value is None or isinstance(value, str | int | float):
        return value
    return str(value)


def one_line(command: str) -> str:
    """Joins continued lines. In a text without quotes, YAML has joined them already, and left the backslashes."""
    command = re.sub(r"(?m)^\s*[#;].*\n", "", command.strip()).replace("\\\n", " ")
    return re.sub(rf"(?<!\S)\\ |({WORD})", lambda found: found[1] or " ", command)


def as_list(value: Any) -> list[Any]:
    if value is None:
        return []
    return value if isinstance(value, list) else [value]


def read_applications(applications: Any) -> list[dict[str, Any]]:
    """Returns the applications that are not removed. All lists and switches are present, and have their types."""
    found = []
    for each in plain(applications):
        application = {key: value for key, value in each.items() if value is not None}
        for key in [*LISTS, "timers"]:
            application[key] = as_list(each.get(key))
        for key in SWITCHES:
            application[key] = str(each.get(key)).lower() in ["true", "yes", "on", "y", "t", "1", "1.0"]
        if not application["removed"]:
            found.append(application)
    return found


def command_mistakes(command: str) -> Iterator[str]:
    line = one_line(command)
    words = re.findall(WORD, line)
    if "\n" in line:
        yield "has several lines. Give each command an item of its own"
    elif not words or re.sub(WORD, "", line).strip():
        yield "is empty, has a quote that is not closed, or ends with a backslash"
    elif re.match(r"""["']?(?:[-@:+!|~]|\w+=)""", line) or "$" in words[0]:
        yield "must begin with the path of a program, without a prefix or a variable"
    elif any(re.search(SHELL_OPERATOR, re.sub(QUOTED, "x", word)) for word in words):
        yield (
            "has an operator of a shell, such as && or >, but systemd starts no shell. Put a migration into "
            "before_start, or write: sh -c 'COMMAND'"
        )
    elif not any(re.fullmatch(r"-[a-z]*c", word) for word in words[:3]):
        for word in words:
            rest = re.sub(r"\$\$|\$\{\w+\}", "", word)
            if re.search(r"\$[A-Za-z_({]", rest) and not re.fullmatch(r"""(["']?)\$\w+\1""", word):
                yield "has a $ that systemd would not replace. Write ${NAME} for a variable, and $$ for a dollar sign"


def service_mistakes(line: str) -> Iterator[str]:
    if re.search(r"(?m)^\s*(ExecStart\s*=|Type\s*=\s*(forking|oneshot))", line):
        yield "sets ExecStart=, or a Type= for a program that leaves the foreground. Commands belong into processes"
    for value in re.findall(r"(?m)^\s*Environment\s*=(.*)", line.replace("\\\n", " ")):
        if re.sub(WORD, "", value).strip():
            yield "has a quote that is not closed"


def timer_mistakes(timers: list[Any]) -> Iterator[str]:
    names = []
    for timer in timers:
        keys = ["name", "schedule", "command"]
        if not isinstance(timer, dict) or not all(isinstance(timer.get(key), str) for key in keys):
            yield "each timer needs the texts name, schedule and command. Put a time of day in quotes"
            continue
        if not re.fullmatch(NAME, timer["name"]) or timer["name"] in names:
            yield "each timer needs a name of its own, of lower-case letters, digits and hyphens"
        names.append(timer["name"])
        for mistake in command_mistakes(timer["command"]):
            yield f"the command of the timer {timer['name']} {mistake}"


def application_mistakes(application: dict[str, Any]) -> Iterator[str]:
    for key in TEXTS:
        value = application.get(key, "")
        if not isinstance(value, str) or "\n" in value:
            yield f"{key} must be one line of text"
            return
    for key in LISTS:
        for number, item in enumerate(application[key], 1):
            mistakes: Iterator[str] = iter([])
            if not isinstance(item, str):
                mistakes = iter(["is no text. If it has a colon before a space, put it in quotes"])
            elif key in ["processes", "before_start"]:
                mistakes = command_mistakes(item)
            elif key == "service":
                mistakes = service_mistakes(item)
            for mistake in mistakes:
                yield f"item {number} of {key} {mistake}"
    yield from timer_mistakes(application["timers"])
    if not re.fullmatch(r"https?://[^\s/@]+(/\S*)?", application.get("health", "http://localhost")):
        yield "health must be a URL without a password, such as http://localhost:8000/health"
    if application["mount"] and re.search("[,=]", application["file"]):
        yield "with a mount, file cannot have a comma or an equals sign"


def mapping_mistakes(name: str, variables: Any) -> Iterator[str]:
    if not isinstance(variables, dict):
        yield f"{name} must be a mapping, as in {{NAME: value}}"
        return
    for key, value in variables.items():
        if not re.fullmatch(r"[A-Za-z_]\w*", str(key)):
            yield f"{name} has a key that is no name of a variable. Write NAME: value, and not NAME=value"
        elif not isinstance(value, str | int | float):
            yield f"{key} in {name} must be a text or a number. Write a list with commas"


def find_mistakes(applications: Any, backup: Any, node_settings: Any) -> list[str]:
    backup = plain(backup)
    if not isinstance(backup, dict):
        return ["dqlite_backup must be a mapping."]
    if not isinstance(applications, list) or not all(isinstance(each, Mapping) for each in applications):
        return ["dqlite_applications must be a list of mappings."]
    mistakes = list(mapping_mistakes("dqlite_node_settings", plain(node_settings)))
    mistakes += mapping_mistakes("the backup's settings", backup.get("settings", {}))
    for application in read_applications(applications):
        mistakes += [f"In {application['name']}, {mistake}" for mistake in application_mistakes(application)]
    return [f"{mistake}." for mistake in dict.fromkeys(mistakes)]


def unit_word(text: str) -> str:
    """Returns the word of an ExecStart= line that reaches the program as this text."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
    return '"' + escaped.replace("%", "%%").replace("$", "$$") + '"'


class FilterModule:
    """Ansible finds filters through a class with this name."""

    def filters(self) -> dict[str, object]:
        return {
            "dqlite_find_mistakes": find_mistakes,
            "dqlite_one_line": one_line,
            "dqlite_plain": plain,
            "dqlite_read_applications": read_applications,
            "dqlite_unit_word": unit_word,
        }
