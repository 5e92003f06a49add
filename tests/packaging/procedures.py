"""The procedures in the administration guides of LXD and Incus that touch the database.

Each function follows one procedure on a new deployment, and then checks the roles and the rows. Both hosts
document the same steps, unless a function says otherwise. run_procedures.py runs each function with the
host's own library as the control, and with ours.
"""

import shutil
import sqlite3
import subprocess
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import lxd
from cluster import OURS, SPARE, STANDBY, VOTER
from members import PATIENCE_S, Deployment, Member, eventually, in_parallel, profiles_in

Procedure = Callable[[Deployment], None]
PROCEDURES: dict[str, Procedure] = {}


def procedure(function: Procedure) -> Procedure:
    PROCEDURES[function.__name__] = function
    return function


# ---- Loss of the quorum ----


def lose_two_voters(site: Deployment) -> tuple[Member, list[Member]]:
    """Kills the leader and another voter. Returns the remaining voter and the two lost ones."""
    survivor, follower = site.followers()
    lost = [site.leader(), follower]
    site.wait_for_copy(survivor)
    in_parallel(Member.kill, lost)
    return survivor, lost


def recover_from_quorum_loss(site: Deployment, survivor: Member) -> None:
    """Stops the remaining members, and starts only the recovered one."""
    assert survivor.address in survivor.cluster_command("list-database")
    in_parallel(Member.shut_down, site.running())
    survivor.cluster_command("recover-from-quorum-loss", input="yes\n")
    survivor.boot()


@procedure
def quorum_loss(site: Deployment) -> None:
    """Four members lose two voters. The stand-by returns with its directory, and a new machine joins."""
    site.start_cluster(4)
    [standby] = site.with_role(STANDBY)
    survivor, lost = lose_two_voters(site)
    recover_from_quorum_loss(site, survivor)
    standby.boot()
    site.check_answers()
    eventually("the host to add the stand-by again", lambda: standby.address in site.roles())
    for member in lost:
        site.remove(member, force=True)
    site.join(site.install())
    site.check()
    site.check_failover()


@procedure
def quorum_loss_one_left(site: Deployment) -> None:
    """Three members lose two, which new machines replace."""
    site.start_cluster(3)
    survivor, lost = lose_two_voters(site)
    recover_from_quorum_loss(site, survivor)
    for member in lost:
        site.remove(member, force=True)
    site.check_answers()
    for _ in lost:
        site.join(site.install())
    site.check()
    site.check_failover()


@procedure
def quorum_loss_voters_return(site: Deployment) -> None:
    """The two voters that seemed lost start again after the recovery, one after the other."""
    site.start_cluster(3)
    survivor, lost = lose_two_voters(site)
    recover_from_quorum_loss(site, survivor)
    site.write()
    for member in lost:
        member.boot()
        site.wait_for_copy(member)
    site.check()
    site.check_failover()


@procedure
def quorum_loss_second_leader(site: Deployment) -> None:
    """The two voters that seemed lost return first and elect a leader. Then the recovered member starts."""
    site.start_cluster(3)
    survivor, lost = lose_two_voters(site)
    survivor.shut_down()
    survivor.cluster_command("recover-from-quorum-loss", input="yes\n")
    in_parallel(Member.boot, lost)
    survivor.boot()

    def have_one_leader() -> bool:
        leaders = {member.known_leader() for member in site.members}
        return len(leaders) == 1 and "" not in leaders

    eventually("all members to follow one leader", have_one_leader)
    site.check()
    site.check_failover()


@procedure
def undo_recovery(site: Deployment) -> None:
    """The lost voters are repaired after all, so `database` is restored from before the recovery.

    Later releases of LXD make the copy for this by themselves.
    """
    site.start_cluster(3)
    survivor, _ = lose_two_voters(site)
    survivor.shut_down()
    archive = pack(survivor.database)
    recover_from_quorum_loss(site, survivor)
    assert survivor.profiles() == site.rows
    survivor.shut_down()
    unpack(archive, survivor.database)
    in_parallel(Member.boot, site.members)
    site.check()
    site.check_failover()


# ---- Reconfiguration with `cluster edit` ----


def edit(member: Member, addresses: dict[str, str], roles: dict[str, str] | None = None) -> None:
    """Runs `cluster edit` on a stopped member. Both mappings have the names of members as keys."""
    lines, name = [], ""
    for line in member.cluster_command("show").splitlines():
        key, _, value = line.partition(": ")
        # The host does not always know the names. Ids count up in the order of joining, as our names do.
        if key.strip() == "- id":
            name = f"node{value}"
        elif key.strip() == "address":
            line = f"{key}: {addresses[name]}"
        elif key.strip() == "role" and roles:
            line = f"{key}: {roles[name]}"
        lines.append(line)
    member.cluster_command("edit", input="\n".join(lines))


def move_to_port(site: Deployment, port: int) -> dict[str, str]:
    """Gives each member a new address, which its daemon does not know yet. Returns the addresses by name."""
    for member in site.members:
        member.address = f"{member.address.partition(':')[0]}:{port}"
    return {member.name: member.address for member in site.members}


def start_cluster_with_spare(site: Deployment) -> None:
    """Starts three voters and a spare, whose log is empty."""
    site.start_cluster(3)
    site.leader().configure({"cluster.max_standby": 0})
    site.join(site.install())
    site.check()


def change_all_addresses(site: Deployment, switched: Member | None = None) -> None:
    """Kills all members, edits each one as the guides of Incus and of LXD 5.0 say, and starts them.

    The member `switched` is edited with its present library, and starts with ours.
    """
    # Each heartbeat writes, and a kill during a write leaves logs of different lengths. cowsql can then
    # take the edit's entry in one log for the write in another.
    if site.library != OURS:
        site.make_heartbeats_rare(until_restart=True)
    in_parallel(Member.kill, site.members)
    addresses = move_to_port(site, 9443)
    for member in site.members:
        edit(member, addresses)
    if switched:
        switched.library = OURS
    in_parallel(Member.boot, site.members)


@procedure
def edit_addresses(site: Deployment) -> None:
    """All addresses change. Afterwards the stand-by must replace a killed leader."""
    site.start_cluster(4)
    change_all_addresses(site)
    site.check(standbys=1)
    site.check_failover()
    site.check()


@procedure
def edit_spare(site: Deployment) -> None:
    """All addresses change. The spare then starts with our library, and must replace a killed leader.

    cowsql writes an entry of term 0 into the spare's empty log, and would itself crash on that entry.
    """
    start_cluster_with_spare(site)
    [spare] = site.with_role(SPARE)
    change_all_addresses(site, switched=spare)
    site.check()
    site.check_failover()
    site.check()


@procedure
def edit_twice(site: Deployment) -> None:
    """A voter that missed some writes is edited twice, because of a typing error. Its log must not win."""
    site.start_cluster(3)
    stale = site.followers()[0]
    stale.kill()
    site.write(10)
    for member in site.running():
        site.wait_for_copy(member)
    in_parallel(Member.kill, site.running())
    edit(stale, move_to_port(site, 9444))
    addresses = move_to_port(site, 9443)
    for member in site.members:
        edit(member, addresses)
    in_parallel(Member.boot, site.members)
    site.check()


@procedure
def edit_roles(site: Deployment) -> None:
    """Four members lose two voters. The edit makes these spares, and makes the stand-by a voter."""
    site.start_cluster(4)
    _, lost = lose_two_voters(site)
    survivors = site.running()
    in_parallel(Member.shut_down, survivors)
    addresses = {member.name: member.address for member in site.members}
    roles = {member.name: "spare" if member in lost else "voter" for member in site.members}
    for member in survivors:
        edit(member, addresses, roles)
    in_parallel(Member.boot, survivors)
    site.check_answers()
    for member in lost:
        site.remove(member, force=True)
    site.join(site.install())
    site.check()
    site.check_failover()


@procedure
def edit_and_copy(site: Deployment) -> None:
    """One member is edited, and its `global` directory replaces that of each other member.

    Later releases of LXD do this with a recovery tarball, which also holds a file raft_nodes.yaml. The
    releases here do not read that tarball. So each member is edited to update its local database, and the
    directories are then replaced by hand.
    """
    start_cluster_with_spare(site)
    source = site.leader()
    in_parallel(Member.kill, site.members)
    addresses = move_to_port(site, 9443)
    for member in site.members:
        edit(member, addresses)
    (source.database / "global/raft_nodes.yaml").write_text(source.cluster_command("show"))
    archive = pack(source.database / "global")
    for member in site.members:
        if member is not source:
            unpack(archive, member.database / "global")
    in_parallel(Member.boot, site.members)
    site.check()
    site.check_failover()


# ---- Members and roles ----


@procedure
def remove_raft_node(site: Deployment) -> None:
    """A former voter is gone from the host's list of members, but is still in the Raft configuration."""
    site.start_cluster(4)
    leader, gone = site.leader(), site.followers()[0]
    gone.kill()
    site.members.remove(gone)
    # Incus 7 changes the role of a node only while the node is in its list of members.
    eventually("the host to demote the dead voter", lambda: site.roles()[gone.address] == SPARE)
    leader.sql("global", f"DELETE FROM nodes WHERE name = '{gone.name}'")
    # The host rewrites this table from two sources, of which only one lists the leftover.
    eventually("the leftover", lambda: gone.address in leader.sql("local", "SELECT * FROM raft_nodes"))
    leader.cluster_command("remove-raft-node", gone.address, input="yes\n")
    assert gone.address not in site.roles()
    site.check()


@procedure
def remove_members(site: Deployment) -> None:
    """The leader is removed. A dead voter is removed by force, and joins again after a new installation."""
    site.start_cluster(4)
    site.remove_leader()
    site.check()
    dead = site.followers()[0]
    dead.kill()
    site.remove(dead, force=True)
    site.check_answers()
    shutil.rmtree(dead.path)
    dead.path.mkdir()
    dead.boot()
    site.join(dead)
    site.check()
    site.check_failover()


@procedure
def roles(site: Deployment) -> None:
    """The numbers of voters and stand-bys change. A voter that stops is replaced from its failure domain."""
    site.start_cluster(5)
    site.leader().configure({"cluster.max_voters": 5})
    site.check(voters=5)
    site.leader().configure({"cluster.max_voters": 3})
    site.check(standbys=2)

    stopping, other = site.followers()
    outsider, successor = site.with_role(STANDBY)
    domains = {site.leader(): "a", other: "b", outsider: "b", stopping: "c", successor: "c"}
    for member, domain in domains.items():
        path = f"/1.0/cluster/members/{member.name}"
        member.request("PUT", path, member.request("GET", path) | {"failure_domain": domain})
    stopping.stop()
    site.check(standbys=1)
    assert successor in site.with_role(VOTER)

    # A voter that fails without a handover is replaced after cluster.offline_threshold.
    successor.kill()
    site.check()


@procedure
def maintenance(site: Deployment) -> None:
    """Each member is evacuated, restarted and restored. One is renamed, and the certificate is replaced."""
    site.start_cluster(3)
    for member in site.members:
        state = f"/1.0/cluster/members/{member.name}/state"
        member.request("POST", state, {"action": "evacuate"})
        member.stop()
        site.check_answers()
        member.boot()
        member.request("POST", state, {"action": "restore"})
        site.check()

    leader = site.leader()
    leader.request("POST", f"/1.0/cluster/members/{leader.name}", {"server_name": "renamed"})
    assert "/1.0/cluster/members/renamed" in site.followers()[0].request("GET", "/1.0/cluster/members")

    # Any pair of certificate and key serves, so take the one that the daemon made for itself.
    certificate, key = [(leader.path / name).read_text() for name in ("server.crt", "server.key")]
    pair = {"cluster_certificate": certificate, "cluster_certificate_key": key}
    leader.request("PUT", "/1.0/cluster/certificate", pair)
    site.check()
    site.check_failover()


@procedure
def upgrade(site: Deployment) -> None:
    """Each member restarts as a later version. Its node must vote while the daemon waits for the others."""
    site.start_cluster(3)
    # Makes all members look one version older. Each daemon records its real version when it starts.
    site.leader().sql("global", "UPDATE nodes SET schema = schema - 1")
    for member in site.members:
        member.stop()
        member.launch(member.library)
        if member is not site.members[-1]:
            eventually(f"{member.name} to wait for the other members", member.waits_for_upgrades)
            site.create(site.members[-1], f"after-{member.name}")

    def was_ended_by_host_bug(member: Member) -> bool:
        """Incus 6.0.4 and LXD 5.0.2 can panic with any library if a waiting member leads."""
        panic = "cluster/heartbeat.go:"
        last_lines = Path(member.log).read_text()[-2000:]
        if panic in last_lines:
            return True
        # A daemon that is still starting exits when its leader panics. Only the control may do so.
        has_any_panicked = any(panic in Path(each.log).read_text() for each in site.members)
        has_failed_to_start = "Error: Failed to initialize global database" in last_lines
        return site.library != OURS and has_any_panicked and has_failed_to_start

    def all_are_ready() -> bool:
        for member in site.members:
            # systemd would restart the daemon.
            if member.process.poll() is not None and was_ended_by_host_bug(member):
                member.launch(member.library)
        return all(member.profiles() for member in site.members)

    eventually("all members to serve again", all_are_ready)
    in_parallel(Member.wait_until_ready, site.members)
    site.check()


# ---- SQL ----


def load(script: str) -> sqlite3.Connection:
    database = sqlite3.connect(":memory:")
    database.executescript(script)
    return database


def insert_profile(name: str) -> str:
    return f"INSERT INTO profiles (name, description, project_id) VALUES ('{name}', '', 1);"


@procedure
def sql(site: Deployment) -> None:
    """`sql global` runs a statement, `.dump`, `.schema` and `.sync`. A start applies patch.global.sql."""
    site.start_cluster(3)
    for member in site.members:
        member.sql("global", insert_profile(member.name))
        site.rows.add(member.name)
        with closing(load(member.sql("global", ".dump"))) as copy:
            assert {name for (name,) in copy.execute("SELECT name FROM profiles")} == site.rows
        with closing(load(member.sql("global", ".schema"))) as copy:
            assert copy.execute("SELECT name FROM profiles").fetchall() == []
        site.wait_for_copy(member)
        member.sql("global", ".sync")
        assert profiles_in(member.database / "global/db.bin") == site.rows

    member = site.leader()
    member.stop()
    patch = member.database / "patch.global.sql"
    patch.write_text(insert_profile("patched"))
    member.boot()
    site.rows.add("patched")
    assert not patch.exists()
    site.check()


# ---- Backups ----


def pack(directory: Path) -> bytes:
    command = ["tar", "--create", "--warning=no-file-ignored", "--directory", directory, "."]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout


def unpack(archive: bytes, directory: Path) -> None:
    """Deletes the directory first, as the guides demand."""
    shutil.rmtree(directory)
    directory.mkdir()
    subprocess.run(["tar", "--extract", "--directory", directory], check=True, input=archive)


@procedure
def global_bak(site: Deployment) -> None:
    """A single server goes back to global.bak, which it copies from its running node before an update."""
    server = site.start_server()
    patch = server.database / "patch.global.sql"
    harm = "DELETE FROM profiles WHERE name != 'default';"

    def go_back() -> None:
        unpack(pack(server.database / "global.bak"), server.database / "global")
        server.boot()
        site.check_answers()

    # The update succeeds, but does harm.
    server.stop()
    patch.write_text(harm)
    server.boot()
    assert server.profiles() == {"default"}
    server.stop()
    go_back()

    # The update fails, so the daemon does not start. The host copies over the older global.bak.
    server.stop()
    patch.write_text(f"{harm} INSERT INTO missing VALUES (1);")
    command = [*lxd.ENTER, *server.command(server.DAEMON)]
    failed = subprocess.run(command, check=False, capture_output=True, text=True, timeout=PATIENCE_S)
    assert failed.returncode == 1 and "no such table: missing" in failed.stderr, failed
    patch.unlink()
    go_back()


@procedure
def restore_server(site: Deployment) -> None:
    """The whole directory of a single server is restored from a tarball, and then bootstraps a cluster."""
    server = site.start_server()
    server.stop()
    archive, rows = pack(server.path), set(site.rows)
    server.boot()
    site.write()
    server.stop()
    unpack(archive, server.path)
    site.rows = rows
    server.boot()
    site.check_answers()
    site.enable_clustering()
    for _ in range(2):
        site.join(site.install())
    site.check()


@procedure
def restore_members(site: Deployment) -> None:
    """One member is restored from a tarball and catches up. Then all members go back to their tarballs."""
    site.start_cluster(3)
    site.check()
    in_parallel(Member.kill, site.members)
    archives, rows = {member: pack(member.path) for member in site.members}, set(site.rows)
    in_parallel(Member.boot, site.members)
    site.check()

    def restore(member: Member, stop: Callable[[Member], None]) -> None:
        stop(member)
        unpack(archives[member], member.path)
        member.boot()
        site.check()

    restore(site.leader(), Member.kill)
    # A leader with cowsql assumes that a follower still has the entries that it has acknowledged to this
    # leader, so a restored follower does not catch up. A leader that stops cleanly hands over first, and can
    # be such a follower for a moment. Only a killed leader has acknowledged nothing to its successor.
    if site.library == OURS:
        restore(site.leader(), Member.stop)
        restore(site.followers()[0], Member.stop)

    in_parallel(Member.kill, site.members)
    for member, archive in archives.items():
        unpack(archive, member.path)
    site.rows = rows
    in_parallel(Member.boot, site.members)
    site.check()


@procedure
def lost_database(site: Deployment) -> None:
    """A single server loses its database, and `recover` imports a volume from the storage pool again."""
    server = site.start_server()
    pool = {"name": "pool", "driver": "dir", "config": {"source": f"{server.directory}/storage-pools/pool"}}
    server.request("POST", "/1.0/storage-pools", pool)
    server.request("POST", "/1.0/storage-pools/pool/volumes/custom", {"name": "kept"})
    server.stop()
    shutil.rmtree(server.database)
    site.rows = {"default"}
    server.boot()
    # The interactive command asks different questions in each release, and then sends this request.
    server.request("POST", "/internal/recover/import", {"pools": [pool]})
    assert server.request("GET", "/1.0/storage-pools/pool/volumes/custom/kept")["name"] == "kept"
    site.check_answers()
