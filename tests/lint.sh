#!/bin/sh
# Runs ruff on Python files, mypy on those that are no tests, and shellcheck on shell scripts. The files of
# tests/lint-exempt.txt are older than these checks, and stay as they are.
set -eu
cd "$(dirname "$0")/.."

TOOLS=$PWD/build/lint/bin
for tool in "$TOOLS/ruff" "$TOOLS/mypy" shellcheck; do
    if ! command -v "$tool" > /dev/null; then
        echo "lint: skipped: ${tool##*/} is missing (make deps)"
        exit 77
    fi
done

# checked PATTERN: the files with such a name that are not exempt.
checked() {
    find . \( -name .git -o -name build -o -name target -o -name vendor \) -prune -o -name "$1" -print \
        | cut -c 3- | grep -v -x -F -f tests/lint-exempt.txt || true
}

checked '*.sh' | xargs -r shellcheck --external-sources
checked '*.py' | xargs -r "$TOOLS/ruff" check --no-cache
checked '*.py' | grep -v -e '^tests/' -e '^c-tests/' -e '^cli/tests/' \
    | xargs -r "$TOOLS/mypy" --strict --cache-dir build/lint/cache
