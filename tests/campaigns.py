"""The table of campaigns and measurements, for `make campaign`, `make bench` and `nightly.py`.

campaigns.py campaign|bench [NAME]    runs the one with this name, or lists them
campaigns.py any NAME                 runs one of either kind, for `make NAME`

Settings come from the environment. Under `make --dry-run` the commands are only printed.
"""

import os
import re
import shlex
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
CARGO = os.environ.get("CARGO") or "cargo"
MAKE = os.environ.get("MAKE") or "make"
PYTEST = os.environ.get("PYTEST") or "build/pytest/bin/pytest"
SIMULATOR = "build/nightly/simulator"


@dataclass
class Round:
    """A short run of a campaign, which `nightly` repeats with new seeds."""

    # Variables for the smallest round, and those that do not grow.
    sizes: dict[str, int] = field(default_factory=dict)
    settings: dict[str, object] = field(default_factory=dict)
    # Regular expressions for numbers in the output of a round, which are added up. Without one for the runs, a
    # round has as many as its size `runs_size` says, or one.
    runs: str | None = None
    runs_size: str | None = None
    faults: str | None = None
    # Its share of the time.
    weight: int = 1
    # If its size cannot follow the time: the minutes that must be left for its only round to begin.
    once_minutes: int = 0
    # These are those of the campaign, unless they are set.
    name: str = ""
    command: str = ""
    seed: str = ""


@dataclass
class Campaign:
    name: str
    description: str
    # A command of the shell.
    command: str
    rounds: list[Round] = field(default_factory=list)
    # Targets of make that come first.
    needs: str = "deps stage"
    # The variables that take SEED, MINUTES, and MINUTES in seconds, unless they are set themselves.
    seed: str = "SEED"
    minutes: str = "MINUTES"
    seconds: str = ""
    defaults: dict[str, object] = field(default_factory=dict)


def system(*tests, only=None):
    """Runs system tests at their full size, with new seeds."""
    command = f"{PYTEST} --campaign --capture=no " + shlex.join(f"tests/system/{test}" for test in tests)
    return f'{command} -k "{only}"' if only else command


def rust(target, names):
    return f"{CARGO} test --workspace {target} -- {names}"


def simulator(test):
    return f"{SIMULATOR} --nocapture --exact {test}"


def chaos_round(test, **sizes):
    # Another test runs beside it, so a cluster has the time of the gate to become whole.
    command = system(f"faults/test_chaos.py::{test}")
    return Round(sizes, {"CHAOS_WHOLE_S": 30}, faults=r"^chaos: (\d+) faults", weight=2, command=command)


def life_round(name, test, lives):
    command = system(f"faults/test_life.py::{test}")
    counts = {"runs_size": "LIVES", "faults": r"^life: \d+ lives with (\d+) steps"}
    return Round({"LIVES": lives}, {"LIFE_WORKERS": 2}, weight=4, name=name, command=command, **counts)


def counted_round(size, count, **options):
    """A round whose only size is its number of runs."""
    return Round({size: count}, runs_size=size, **options)


def property_names():
    """The tests of proptest, whose arguments have the form `name in strategy`."""
    folders = "src", "client/src", "protocol/src"
    files = [file for folder in folders for file in (ROOT / folder).rglob("*.rs")]
    texts = [text for text in map(Path.read_text, files) if "proptest!" in text]
    return " ".join(name for text in texts for name in re.findall(r"fn (\w+)\(\s*\w+ in ", text))


# Crashes, pauses, cuts and failures of disks. Lost, late and doubled messages are too many to count with them.
SIMULATED_FAULTS = (
    r'"(?:crash|pause[^"]*|\w+ cut off|pair cut [^"]*|network cut|servers split in two|cannot (?:send|receive)'
    r'|disk (?:emptied|failed|stuck|full|put back[^"]*)|full disk of [^"]*)": (\d+)'
)
SQLITE_SUITES = "suites", "sqllogictest", "extension", "opening", "preload", "transactions"
SQLLOGICTEST = "every_statement_has_the_result_of_plain_sqlite"
SQLLOGICTEST_DIR = 'SQLLOGICTEST_DIR="${DIR:+$(realpath "$DIR")}"'

CAMPAIGNS = [
    Campaign(
        "nightly",
        "Run all random tests in turns with new seeds (MINUTES=, 240; NIGHTLY_ONLY=)",
        "python3 tests/nightly.py",
    ),
    Campaign(
        "pauses",
        "Run the gate while the nodes of each test are paused now and then (BUSY=, PAUSES_ONLY=)",
        f"{MAKE} --no-print-directory check PART=all SEED= "
        """CHECK_OPTIONS="--pauses=${SEED:-$(date +%s)} --busy=${BUSY:-0} -k '$PAUSES_ONLY'" """,
        needs="",
    ),
    # Simulations.
    Campaign(
        "sim-long",
        "Simulate 200,000 seeds of the Raft core (SIM_RUNS=, SIM_FIRST=, SIM_SECONDS=, SIM_ONCE=, SIM_THREADS=)",
        simulator("no_seed_breaks_a_promise"),
        [
            counted_round(
                "SIM_RUNS",
                100,
                settings={"SIM_SECONDS": 60, "SIM_THREADS": 1},
                faults=SIMULATED_FAULTS,
                weight=5,
            )
        ],
        needs="",
        seed="SIM_FIRST",
        defaults={"SIM_RUNS": 200_000, "SIM_SECONDS": 60},
    ),
    Campaign(
        "sim-majority",
        "Simulate 200,000 seeds in which a majority loses entries (SIM_MAJORITY_RUNS=, SIM_MAJORITY_SEED= to "
        "trace one, SIM_ONCE=, SIM_THREADS=)",
        simulator("majority::no_seed_breaks_a_promise_of_the_roll_call"),
        [counted_round("SIM_MAJORITY_RUNS", 500, settings={"SIM_THREADS": 1}, faults=r'"loss of data": (\d+)')],
        needs="",
        seed="SIM_MAJORITY_FIRST",
        defaults={"SIM_MAJORITY_RUNS": 200_000},
    ),
    Campaign(
        "sim-databases",
        "Simulate 20,000 seeds with real databases (SIM_DB_RUNS=, SIM_DB_FIRST=, SIM_DB_TENTHS=, SIM_DB_SEED= "
        "to trace one, SIM_ONCE=, SIM_THREADS=)",
        simulator("databases::campaign::no_seed_breaks_a_promise_of_the_databases"),
        [counted_round("SIM_DB_RUNS", 10, settings={"SIM_THREADS": 1}, faults=SIMULATED_FAULTS, weight=5)],
        needs="",
        seed="SIM_DB_FIRST",
        defaults={"SIM_DB_RUNS": 20_000},
    ),
    Campaign(
        "sim-conditions",
        "Simulate 200,000 failovers on slow, full and absent machines (SIM_CONDITIONS_RUNS=, SIM_FIRST=)",
        simulator("world::conditions::a_healthy_leader_stays_and_a_failed_one_is_soon_replaced"),
        [counted_round("SIM_CONDITIONS_RUNS", 3000)],
        needs="",
        seed="SIM_FIRST",
        defaults={"SIM_CONDITIONS_RUNS": 200_000},
    ),
    Campaign(
        "sim-clusters",
        "Simulate clusters whose addresses and volumes are mixed up (SIM_CLUSTERS_RUNS=)",
        simulator("clusters::nothing_reaches_another_cluster_and_no_cluster_gets_two_ids"),
        [counted_round("SIM_CLUSTERS_RUNS", 20)],
        needs="",
        seed="SIM_FIRST",
    ),
    # Real clusters in trouble.
    Campaign(
        "chaos",
        "Check what clients see while processes, network, disks and limits fail (MINUTES=, CHAOS_SEED=, "
        "CHAOS_ONLY=, CHAOS_LIBRARIES=, CHAOS_MOUNTS=, MEMBER_QUICK_FAILOVER=1)",
        system("faults/test_chaos.py", only="random_faults or stalled"),
        [chaos_round("test_random_faults", CHAOS_MINUTES=1)],
        minutes="CHAOS_MINUTES",
    ),
    Campaign(
        "served-chaos",
        "Run the chaos on `dqlite serve`, while mounts are reloaded, killed and restarted (MINUTES=, 20)",
        system("faults/test_chaos.py::test_served_chaos"),
        [chaos_round("test_served_chaos", CHAOS_MINUTES=2)],
        minutes="CHAOS_MINUTES",
    ),
    Campaign(
        "large-chaos",
        "Run the chaos on `dqlite serve` with large transactions and followers that lag (MINUTES=, 20)",
        system("faults/test_chaos.py::test_large_chaos"),
        [chaos_round("test_large_chaos", MINUTES=2)],
    ),
    Campaign(
        "lock-chaos",
        "Kill, freeze and cut off nodes and three contenders for a lock (MINUTES=, 20)",
        system("faults/test_lock_chaos.py"),
        [Round({"MINUTES": 1}, faults=r"^(\d+) faults,")],
    ),
    Campaign(
        "faults",
        "Kill the leader 100 times, pause 50 times and cut the network 50 times (FAULT_ROUNDS=, FAULT_SEED=)",
        system("faults/test_chaos.py", only="counted_faults or stalled"),
    ),
    Campaign(
        "life",
        "Run 2,000 random lives of clusters and 200 of deployments (LIVES=, MINUTES= for each, LIFE_WORKERS=, "
        "LIFE_RELEASED=, LIFE_KIND=placements for role management only, or conditions for more slow and full "
        "machines)",
        system("faults/test_life.py"),
        [life_round("life", "test_lives", 4), life_round("life-deployments", "test_deployments", 2)],
    ),
    Campaign(
        "soak",
        "Check that no process grows through 300,000 connections and 3,000 leaders (SOAK_STEPS=)",
        system("faults/test_soak.py"),
        # It has no seed, and its verdict needs the full length.
        [Round(once_minutes=60)],
    ),
    Campaign(
        "kill9",
        "Kill a node while clients write, also with tiny segments (KILL9_ROUNDS=, KILL9_SMALL=, KILL9_SEED=)",
        system("faults/test_kill9.py"),
        [Round({"KILL9_ROUNDS": 10, "KILL9_SMALL": 10}, faults=r"(\d+) kills,")],
    ),
    Campaign(
        "late-packets",
        "Delay and drop packets under links and mounts (MINUTES=, 10; PACKETS_SEED=, PACKETS_LATENCY=)",
        system("faults/test_late_packets.py"),
        [Round({"PACKETS_MINUTES": 1}, command=system("faults/test_late_packets.py::test_late_packets"))],
        minutes="PACKETS_MINUTES",
    ),
    Campaign(
        "client-faults",
        "Kill, replace and pause leaders under the Rust and the C client (CLIENT_ROUNDS=, CLIENT_CANCELLED=, "
        "CLIENT_MEGABYTES=, CLIENT_SEED=)",
        system("clients/test_our_clients.py"),
        [
            Round(
                {"CLIENT_ROUNDS": 2, "CLIENT_CANCELLED": 200},
                command=system("clients/test_our_clients.py::test_rust_client[ours,ours,ours]"),
            )
        ],
    ),
    Campaign(
        "drivers",
        "Kill and reload a mount's worker under sqlx, HikariCP and libsql; needs Maven (DRIVERS_KILLS=, "
        "DRIVERS_RELOADS=, DRIVERS_OUTAGE_S=)",
        system("sqlite/test_mount_drivers.py"),
    ),
    Campaign(
        "lost-disks",
        "Let a minority lose its disks (LOST_DISKS_ROUNDS=)",
        rust("--test program", "lost_disks::"),
        [counted_round("LOST_DISKS_ROUNDS", 1)],
        needs="",
        seed="LOST_DISKS_SEED",
        defaults={"LOST_DISKS_ROUNDS": 30},
    ),
    # Disks, copies and backups.
    Campaign(
        "power-cuts",
        "Cut the power of a simulated disk at any moment (CRASH_IMAGES=)",
        rust("--lib", "a_crash_anywhere_leaves_everything_that_was_reported"),
        [Round({"CRASH_IMAGES": 1000}, runs=r"of (\d+) lives", faults=r"(\d+) crash points")],
        needs="",
        seed="CRASH_SEED",
    ),
    Campaign(
        "failing-disks",
        "Fail each operation of a simulated disk in turn (FAULT_LIVES=)",
        rust("--lib", "whatever_operation_fails_is_told_and_nothing_reported_is_lost"),
        [Round({"FAULT_LIVES": 1}, runs=r"(\d+) lives on", faults=r"(\d+) lives on")],
        needs="",
        seed="CRASH_SEED",
    ),
    Campaign(
        "cut-repairs",
        "Cut a repair off at any moment (REPAIR_SEEDS=)",
        rust("--lib", "a_repair_that_is_cut_off_anywhere"),
        [Round({"REPAIR_SEEDS": 1}, runs=r"(\d+) repairs,", faults=r"(\d+) crash points")],
        needs="",
        seed="CRASH_SEED",
    ),
    Campaign(
        "killed-copies",
        "Kill leaders and restores while databases are copied (COPIES_KILLS=)",
        system("cli/test_backup_and_restore.py::test_backup_restore_and_load_survive_kills[ours,ours,ours]"),
        [Round({"COPIES_KILLS": 1}, faults=r"(\d+) (?:leaders|restores) killed")],
    ),
    Campaign(
        "random-copies",
        "Copy random databases in and out (COPIES_SEEDS=)",
        rust("--test program", "random_databases_are_the_same"),
        [counted_round("COPIES_SEEDS", 1)],
        needs="",
        seed="COPIES_SEED",
    ),
    Campaign(
        "continuous-backup",
        "Restore a continuous backup that was taken through faults, wrong clocks, unreadable files and "
        "emptied databases (CONTINUOUS_SECONDS=, CONTINUOUS_RESTORES=, CONTINUOUS_ACCIDENTS=)",
        system(
            "cli/test_backup_and_restore.py::test_continuous_backup",
            "cli/test_backup_accidents.py::test_a_backup_survives_random_accidents",
        ),
        [
            Round(
                {"CONTINUOUS_SECONDS": 20, "CONTINUOUS_RESTORES": 2, "CONTINUOUS_ACCIDENTS": 3},
                faults=r"(\d+) x ",
            )
        ],
    ),
    Campaign(
        "undo-histories",
        "Undo a mistake in random histories, also with kills of the leader and the command (UNDO_SEEDS=, "
        "UNDO_KILLS=)",
        system("cli/test_undo_histories.py"),
        [Round({"UNDO_SEEDS": 20, "UNDO_KILLS": 4}, runs=r"^undo: (\d+) ", faults=r"^undo: (\d+) kills")],
    ),
    # Comparisons with plain SQLite.
    Campaign(
        "sqllogictest",
        "Play generated SQL, or the *.test files below DIR=, on a node (NODES=, SQLLOGICTEST_SEEDS=)",
        f'{SQLLOGICTEST_DIR} SQLLOGICTEST_NODES="$NODES" {CARGO} test -q --config tests/sim/optimised.toml '
        f"--features planted-bugs --test node -- --nocapture {SQLLOGICTEST}",
        [counted_round("SQLLOGICTEST_SEEDS", 2, command=rust("--test node", SQLLOGICTEST))],
        needs="",
        seed="SQLLOGICTEST_SEED",
    ),
    Campaign(
        "sqlite-suites",
        "Run random SQL and the tests of CPython, SQLAlchemy and APSW on a link (DIR= adds sqllogictest, "
        "MODEL_ROUNDS=, MODEL_SEED=)",
        f"{SQLLOGICTEST_DIR} " + system(*(f"sqlite/test_{name}.py" for name in SQLITE_SUITES)),
        [
            counted_round("MODEL_ROUNDS", 1, name=name, command=system(f"{file}::test_random_sql[system]"))
            for name, file in [
                ("sql-on-links", "sqlite/test_extension.py"),
                ("sql-on-mounts", "sqlite/test_mount_sql.py"),
            ]
        ],
    ),
    Campaign(
        "failing-requests",
        "Fail each request of a SQLite program in turn (FAILING_SEED=, FAILING_ONLY=)",
        system("sqlite/test_failed_requests.py"),
        [
            Round(
                settings={"FAILING_SIZE": "short"},
                runs=r"^(\d+) runs,",
                faults=r"^(\d+) runs,",
                command=system("sqlite/test_failed_requests.py::test_each_request_meets_each_fault[link]"),
            )
        ],
    ),
    Campaign(
        "vfs-model",
        "Compare the VFS with a model (VFS_MODEL_ROUNDS=)",
        rust("--test vfs", "model::"),
        [Round({"VFS_MODEL_ROUNDS": 1}, runs=r"(\d+) passed")],
        needs="",
        seed="VFS_MODEL_SEED",
    ),
    Campaign(
        "sessions",
        "Play random sessions of SQL clients (SESSION_SEEDS=)",
        rust("--lib", "random_sessions_give"),
        [counted_round("SESSION_SEEDS", 4)],
        needs="",
        seed="SESSION_SEED",
    ),
    Campaign(
        "sqlite-versions",
        "Run tests with other releases of SQLite (SQLITE_VERSIONS=)",
        "sh tests/sqlite_versions.sh",
        needs="",
    ),
    # Bad input.
    Campaign(
        "fuzz",
        "Feed decoders, files, databases and a node with inputs that reach new code (MINUTES= or SECONDS= for "
        "each, 60; FUZZ_TOTAL_S=, FUZZ_TARGETS=)",
        "sh tests/fuzz/run.sh",
        # libFuzzer draws its own seeds, and keeps the input of a find.
        [Round({"FUZZ_SECONDS": 5}, runs=r"(\d+) executions now", weight=8)],
        needs="",
        seconds="FUZZ_SECONDS",
        defaults={"FUZZ_SECONDS": os.environ.get("SECONDS") or 60},
    ),
    Campaign(
        "forged-pages",
        "Commit damaged and crafted pages, and use them (MINUTES=, 20; FORGED_SEED=, FORGED_FIRST=)",
        system("faults/test_forged_pages.py"),
        [Round({"FORGED_ROUNDS": 12}, runs=r"(\d+) rounds, of")],
        minutes="FORGED_MINUTES",
    ),
    Campaign(
        "torture",
        "Call the C API at random from several threads; tsan needs nightly Rust with rust-src (MINUTES=, 10; "
        "TORTURE_TOOL=valgrind|tsan|none, TORTURE_SECONDS=, TORTURE_SEED=)",
        "sh c-tests/torture.sh",
        [Round({"TORTURE_SECONDS": 10}, command=system("compat/test_c_api.py::test_torture"), seed="SEED")],
        seed="TORTURE_SEED",
        seconds="TORTURE_SECONDS",
    ),
    Campaign(
        "properties",
        "Run the tests of proptest",
        rust("--lib", property_names()),
        [Round(runs=r"(\d+) passed")],
        needs="",
        seed="PROPTEST_RNG_SEED",
    ),
    # Tests of the tests.
    Campaign(
        "coverage",
        "List the lines of the core that the Rust tests never reach; needs llvm-tools (COVERAGE_ONLY=, "
        "COVERAGE_ADD=1)",
        "python3 tests/coverage/report.py",
        needs="deps-build",
    ),
    Campaign(
        "mutants",
        "Plant thousands of defects, and list those that no test notices (MUTANTS_ONLY=, MUTANTS_CONTINUE=1)",
        "sh tests/mutants/run.sh",
        needs="deps-build",
    ),
    # Other releases, hosts and systems.
    Campaign(
        "mixed",
        "Run clusters that mix this library and C (MINUTES=, MIXED_ROUNDS=, MIXED_SECONDS=, PEER_LIBRARY=)",
        system("compat/test_mixed.py"),
        seconds="MIXED_SECONDS",
    ),
    Campaign(
        "mount-upgrade",
        "Upgrade a mount of 0.1.2 under its programs (MOUNT_RELEASED=)",
        system("sqlite/test_mount_upgrade.py"),
    ),
    Campaign(
        "go",
        "Run the tests of go-dqlite 3, and those of 2 and 1 that pass with C (GO_SUITES=, GO_RACE=1, GO_PREFIX=)",
        "sh tests/system/compat/go.sh",
        defaults={"GO_SUITES": "3 2 1"},
    ),
    Campaign(
        "reproducible",
        "Build a release in two folders, install it, and compare the bytes",
        system("packages/test_release.py"),
        needs="deps",
    ),
    Campaign(
        "deb-swap",
        "Move a running cluster from Debian's C packages to ours and back (SWAP_SUITES=)",
        "sh tests/packaging/swap.sh",
        needs="deps deb",
    ),
    Campaign(
        "lxd",
        "Run clusters of LXD with this library and with C, follow LXD's guide, and swap the library "
        "(LXD_SUITES=, HOST_PROCEDURES=, HOST_LIBRARIES=, HOST_JOBS=)",
        "sh tests/packaging/lxd.sh",
    ),
    Campaign(
        "incus",
        "Run clusters of Incus with this library, with cowsql and with both, and follow Incus's guide "
        "(INCUS_SUITES=, HOST_PROCEDURES=, HOST_LIBRARIES=, HOST_JOBS=, INCUS_STOPS=)",
        "sh tests/packaging/incus.sh",
        needs="deps stage" if os.environ.get("HOST_PROCEDURES") or os.environ.get("INCUS_STOPS") else "deb",
    ),
    Campaign(
        "vm",
        "Run packages, units, Compose files and pods on Debian 12 in QEMU (VM_NEW=, VM_OLD=: folders of .deb "
        "files or of a build; VM_ONLY=)",
        "sh tests/deps.sh vm && " + system("packages/vm", only="$VM_ONLY"),
        needs="" if os.environ.get("VM_NEW") else "cowsql",
    ),
    Campaign(
        "ansible",
        "Set up, upgrade and repair a cluster with the Ansible role, in containers with systemd; needs root "
        "(VM_NEW=, ANSIBLE_ONLY=, ANSIBLE_CORE=)",
        "sh tests/deps.sh ansible && " + system("packages/ansible", only="$ANSIBLE_ONLY"),
        needs="" if os.environ.get("VM_NEW") else "cowsql",
    ),
    Campaign(
        "kubernetes",
        "Run the Helm chart and the examples under a control plane; needs root (KUBERNETES_ONLY=)",
        "sh tests/deps.sh kubernetes && " + system("packages/kubernetes", only="$KUBERNETES_ONLY"),
        needs="stage",
    ),
    Campaign(
        "architectures",
        "Run unit tests, recordings, a C program and a cluster for other processors (ARCHITECTURES=)",
        # The second script says what the first has not installed.
        "sh tests/deps.sh architectures; sh tests/architectures/run.sh $ARCHITECTURES",
        needs="stage",
    ),
]


def table(name, description):
    return Campaign(name, description, f"sh benches/load/measure.sh {name}")


MEASUREMENTS = [
    Campaign(
        "tables",
        "The tables of docs/reference/performance.md, as without a name: 15 minutes (UPDATE_DOCS=1, BASE_PREFIX=, "
        "BENCH_LONG=1, BENCH_WORKLOADS=)",
        "sh benches/load/tables.sh",
    ),
    table(
        "bank",
        "The transaction of pgbench beside Debian's PostgreSQL: five minutes (BENCH_ONLY=, BENCH_PREFIX=)",
    ),
    table(
        "habits",
        "SQLite programs that reconnect, idle and start cold: two minutes (BENCH_ONLY=, BENCH_PREFIX=)",
    ),
    table("leader", "One writer on a link, beside the leader or a follower: a minute (BENCH_PREFIX=)"),
    table(
        "website", "A Django site under gunicorn, beside a WAL file: 80 seconds (BENCH_ONLY=, BENCH_PREFIX=)"
    ),
    table(
        "growth",
        "Large tables, catch-ups, written bytes and backups (GROWTH_MB=, GROWTH_MODES=, BENCH_ONLY=)",
    ),
    table(
        "pages",
        "SQLite programs beside writers, and follower reads: four minutes (BENCH_ONLY=, BASE_PREFIX=)",
    ),
    table("memory", "The peak memory of three nodes at one transaction of 500 MB (MEMORY_MB=, BASE_PREFIX=)"),
    table(
        "large",
        "Import, restarts, backup, restore, joins and VACUUM of 1 GB in disk mode (LARGE_MB=, LARGE_NODES=, "
        "LARGE_FILE=, LARGE_MINUTES=, BENCH_ONLY=, BASE_PREFIX=)",
    ),
    table("undo", "An undo beside a restore, at 1 GB with a day of history (LARGE_MB=, UNDO_COMMITS=)"),
    Campaign(
        "failover",
        "How long writes stop when the leader is lost, beside C: half an hour (FAILOVER_ROUNDS=, FAILOVER_CASES=)",
        system("faults/test_load.py::test_failover"),
    ),
    Campaign(
        "vanishing",
        "The same when it is stopped or cut off: 12 minutes (VANISH_ROUNDS=, VANISH_WAYS=, VANISH_PREFIX=)",
        system("faults/test_vanishing.py"),
    ),
    Campaign(
        "elections",
        "Needless elections on slow machines: 22 minutes (BASE_PREFIX=, ELECTIONS_SECONDS=, ELECTIONS_CONDITIONS=)",
        system("faults/test_needless_elections.py"),
    ),
    Campaign(
        "read-times",
        "Reads on a follower, with 20 ms between the nodes and on one machine: a minute (READS_SECONDS=)",
        system("faults/test_follower_reads.py"),
    ),
    Campaign(
        "waiters",
        "What 1000 waiters for commits cost, and how soon they wake: two minutes (WAITERS=, WAIT_NODES=)",
        system("clients/test_waiting_for_commits.py", only="go_dqlite or no_thread"),
    ),
    Campaign(
        "copies",
        "How long writers wait while a file of 1 GB is loaded or copied (COPIES_MB=)",
        system("cli/test_backup_and_restore.py::test_large_copies"),
    ),
    Campaign("compare", "Size, memory and latency beside Debian's C library", "sh benches/load/compare.sh"),
    Campaign(
        "compare-store",
        "Start, snapshots and memory beside Debian's C library: 50 minutes (STORE_PARTS=, STORE_MB=)",
        "sh benches/load/store.sh",
    ),
    Campaign(
        "peers",
        "Other Raft libraries and hiqlite: 20 minutes after a long build (PEERS_ONLY=, PEERS_ROUNDS=)",
        "sh benches/peers/peers.sh",
    ),
]
KINDS = {"campaign": CAMPAIGNS, "bench": MEASUREMENTS, "any": CAMPAIGNS + MEASUREMENTS}


def variables(campaign):
    """Returns the variables that a campaign gets beside those of the environment."""
    minutes = os.environ.get("MINUTES")
    if minutes and not re.fullmatch(r"\d*\.?\d+", minutes):
        sys.exit(f"MINUTES={minutes} is no number")
    given = {campaign.seed: os.environ.get("SEED"), campaign.minutes: minutes}
    given[campaign.seconds] = minutes and int(float(minutes) * 60)
    chosen = campaign.defaults | {name: value for name, value in given.items() if name and value}
    return {name: value for name, value in chosen.items() if not os.environ.get(name)}


def commands(campaign):
    if campaign.needs:
        yield f"{MAKE} --no-print-directory {campaign.needs}"
    if SIMULATOR in campaign.command:
        yield f"mkdir -p {Path(SIMULATOR).parent} && sh tests/sim/build.sh {SIMULATOR}"
    exports = [f"export {name}={shlex.quote(str(value))}; " for name, value in variables(campaign).items()]
    yield "".join(exports) + campaign.command


def main(kind, name=""):
    os.chdir(ROOT)
    campaign = next((each for each in KINDS[kind] if each.name == name), None)
    if not campaign and kind == "any":
        sys.exit(f"There is no target {name}: see make help")
    if not campaign:
        for each in KINDS[kind]:
            print(f"{each.name:18}{each.description}")
        sys.exit(f"Choose one of these: make {kind} NAME=...")
    # The first word has the options of make that are single letters.
    is_dry_run = "n" in os.environ.get("MAKEFLAGS", "").partition(" ")[0]
    for command in commands(campaign):
        if is_dry_run:
            print(command)
        # The descriptors of make's job server stay open.
        elif code := subprocess.run(command, shell=True, close_fds=False, check=False).returncode:
            sys.exit(code)


if __name__ == "__main__":
    main(*sys.argv[1:])
