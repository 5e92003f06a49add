#!/bin/sh
# with_library.sh DIRECTORY PROGRAM ARGUMENTS...: becomes the program, with the libdqlite.so.0 in the directory. A library for
# another libc or processor than that of this system has the script `run` beside it, which starts programs with it.
set -eu
directory=$1
shift
[ ! -e "$directory/run" ] || exec sh "$directory/run" "$@"
export LD_LIBRARY_PATH="$directory"
exec "$@"
