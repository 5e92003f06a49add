#!/bin/sh
# How long others wait while clients abuse a node, and what it keeps afterwards (abuse.py): a table in Markdown.
#
#     ABUSE_ONLY            which, separated by semicolons; all
#     ABUSE_CLIENTS         1 8 64
#     ABUSE_SECONDS         5, for each
#     ABUSE_RETURN_SECONDS  240, the longest wait until memory and descriptors are back
#     ABUSE_LIBRARY         ours, or C: Debian's
set -eu
cd "$(dirname "$0")/../.."
. tests/dropin/setup.sh
. tests/dropin/members.sh
scenario 7200 abuse "$WORK" "${ABUSE_LIBRARY:-ours}"
