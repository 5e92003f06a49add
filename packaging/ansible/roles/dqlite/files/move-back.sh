# shellcheck shell=sh
# move-back.sh NAME FILE OPTION...: turns the database NAME into the SQLite file FILE again, and deletes it from the
# cluster, where it would soon be outdated. All its programs and mounts have stopped. OPTIONs select the cluster.
#
# A client without the lock, such as a job on another machine, can still write. Then the database must stay, and the
# script prints why. The old units can run all the same, and the next run refuses to choose between the two.
set -eu
name=$1 file=$2
shift 2
umask 077

if [ ! -e "$file" ]; then
    # FILE has led into a mount.
    rm -f "$file" "${file%/*}/.${file##*/}.dqlite"
    dqlite link "$@" "$name" "$file"
fi
# The names of applications have no quotes.
digest="SELECT digest FROM dqlite_digests WHERE database = '$name' ORDER BY last_index DESC LIMIT 1"
moved=$(dqlite "$@" -- "$name" "$digest")
# The continuous backup is a client too, hence --yes. The command still refuses if anybody writes meanwhile.
dqlite link --yes --move-back "$file" > /dev/null

# json() fails the transaction if anybody has written. The empty table lets `drop` delete the lock too.
pending="SELECT pending_transactions FROM dqlite_databases WHERE name = '$name'"
if ! dqlite "$@" -- "$name" "BEGIN IMMEDIATE; SELECT json(iif(($pending) = 0 AND ($digest) = '$moved', 1, 'changed'));
    PRAGMA delete_database; COMMIT; CREATE TABLE moved_back (a)" > /dev/null; then
    echo "The database $name stays in the cluster, because it may have a later write. Compare it with the file."
    exit
fi
# The lock of a killed instance takes some seconds to expire.
for _ in $(seq 15); do
    ! dqlite database drop "$@" --yes "$name" > /dev/null || break
    sleep 1
done
