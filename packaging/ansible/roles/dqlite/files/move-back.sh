# shellcheck shell=sh
# move-back.sh NAME FILE OPTION...: turns the database NAME into the SQLite file FILE again, and deletes it from the
# cluster, where it would soon be outdated. All its programs and mounts have stopped. OPTIONs select the cluster.
set -eu
name=$1 file=$2
shift 2
umask 077

if [ ! -e "$file" ]; then
    # FILE has led into a mount.
    rm -f "$file" "${file%/*}/.${file##*/}.dqlite"
    dqlite link "$@" "$name" "$file"
fi
# The continuous backup is a client too, hence --yes. The command still refuses if anybody writes meanwhile.
dqlite link --yes --move-back "$file"
# The lock of a killed instance takes some seconds to expire. If the database stays, the old units can run all
# the same, and the next run refuses to choose between the two.
for _ in $(seq 15); do
    ! dqlite database drop "$@" --yes "$name" || break
    sleep 1
done
