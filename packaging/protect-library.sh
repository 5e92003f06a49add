#!/bin/sh
# protect-library.sh FILE [REPLACE]: fails if installing our library as FILE would overwrite another library of
# that name, or hide one from the dynamic loader, unless REPLACE names that library. Otherwise a trial of this
# project would switch LXD or Incus to it at their next restart.
set -eu
file=$1 replace=${2:-}
PATH=$PATH:/usr/sbin:/sbin

loader_searches() {
    ldconfig -N -X -v 2> /dev/null | sed -n 's|^\(/[^:]*\):.*|\1|p' | xargs -r realpath \
        | grep -qxF "$(realpath "$1")"
}

if [ -e "$file" ]; then
    # An upgrade of our own installation needs no further permission.
    ! grep -q @rust- "$file" || exit 0
    other=$file effect=overwrite
else
    # The loader lists only directories that exist.
    mkdir -p "${file%/*}"
    loader_searches "${file%/*}" || exit 0
    other=$(ldconfig -p | awk -v name="${file##*/}" '$1 == name { print $NF; exit }')
    [ -e "$other" ] || exit 0
    effect=shadow
fi
[ -z "$replace" ] || [ "$(realpath -m "$replace")" != "$(realpath "$other")" ] || exit 0

cat >&2 << END
Nothing was installed, because this would $effect $other.
Programs that use that library, such as LXD or Incus, would switch to this one at their next start.
  To switch them, read docs/guide/replace-c-dqlite.md, and add REPLACE=$other
  To leave them alone, install elsewhere, for example with PREFIX=/opt/dqlite
END
exit 1
