"""The table of long tests and benchmarks, for `make campaign`, `make bench` and `nightly.py`.

    campaigns.py campaign|bench NAME

A campaign is a list of scenarios, which run one after another at their full size. So is a benchmark. NAME
chooses a campaign, and the variable ONLY chooses scenarios by name. With neither, the table is printed. Under
`make --dry-run` the commands are only printed.
"""

import os
import random
import re
import shlex
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
CARGO = os.environ.get("CARGO") or "cargo"
MAKE = (os.environ.get("MAKE") or "make") + " --no-print-directory"
PYTEST = os.environ.get("PYTEST") or "build/pytest/bin/pytest"
SIMULATOR = "build/nightly/simulator"
STAGE = f"{MAKE} deps stage"


@dataclass
class Round:
    """A short run of a scenario, which `nightly` repeats with new seeds."""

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
    # Replaces the command of the scenario. It is run without a shell.
    command: str = ""


@dataclass
class Scenario:
    name: str
    description: str
    # Commands of the shell: the scenario itself, and what builds or installs for it.
    command: str
    prepare: str = STAGE
    # Which of SEED and MINUTES apply.
    takes: str = ""
    # The variable that gets MINUTES, if the command counts seconds.
    seconds: str = ""
    # Its full size, if the command does not know it. The environment overrides these variables.
    sizes: dict[str, object] = field(default_factory=dict)
    round: Round | None = None


def pytest(*tests, only=None):
    """Returns the command for system tests at their full size."""
    paths = [f"tests/system/{test}" for test in tests]
    options = shlex.split(os.environ.get("CHECK_OPTIONS", ""))
    return f"{PYTEST} --campaign --capture=no " + shlex.join(paths + (["-k", only] if only else []) + options)


def cargo(target, names):
    return f"{CARGO} test --workspace {target} -- {names}"


def counted(size, count, **options):
    """Returns a round whose only size is its number of runs."""
    return Round({size: count}, runs_size=size, **options)


def system(name, description, *tests, only=None, takes="SEED", **options):
    return Scenario(name, description, pytest(*tests, only=only), takes=takes, **options)


def rust(name, description, target, names, **options):
    return Scenario(name, description, cargo(target, names), prepare="", takes="SEED", **options)


def simulation(name, description, test, **options):
    prepare = f"mkdir -p {Path(SIMULATOR).parent} && sh tests/sim/build.sh {SIMULATOR}"
    return Scenario(name, description, f"{SIMULATOR} --nocapture --exact {test}", prepare, "SEED", **options)


def chaos(name, description, test, minutes):
    # Another test runs beside a round, so a cluster has the time of the gate to become whole.
    short = Round({"MINUTES": minutes}, {"CHAOS_WHOLE_S": 30}, faults=r"^chaos: (\d+) faults", weight=2)
    return system(name, description, f"faults/test_chaos.py::{test}", takes="SEED MINUTES", round=short)


def life(name, description, test, lives):
    faults = r"^life: \d+ lives with (\d+) steps"
    short = counted("LIVES", lives, settings={"LIFE_WORKERS": 2}, faults=faults, weight=4)
    return system(name, description, f"faults/test_life.py::{test}", takes="SEED MINUTES", round=short)


def installed(name, description):
    """Returns a scenario that installs packages: ours, or those that VM_NEW names."""
    build = "" if os.environ.get("VM_NEW") else f"{MAKE} cowsql && "
    return system(name, description, f"packages/{name}", takes="", prepare=f"{build}sh tests/deps.sh {name}")


def table(name, description, **options):
    return Scenario(name, description, f"sh benches/load/measure.sh {name}", **options)


def property_names():
    """Returns the tests of proptest, whose arguments have the form `name in strategy`."""
    folders = "src", "client/src", "protocol/src"
    files = [file for folder in folders for file in (ROOT / folder).rglob("*.rs")]
    texts = [text for text in map(Path.read_text, files) if "proptest!" in text]
    return " ".join(name for text in texts for name in re.findall(r"fn (\w+)\(\s*\w+ in ", text))


# Crashes, pauses, cuts and failures of disks. Lost, late and doubled messages are too many to count with them.
SIMULATED_FAULTS = (
    r'"(?:crash|pause[^"]*|\w+ cut off|pair cut [^"]*|network cut|servers split in two|cannot (?:send|receive)'
    r'|disk (?:emptied|failed|stuck|full|put back[^"]*)|full disk of [^"]*)": (\d+)'
)
ONE_THREAD = {"SIM_THREADS": 1}
SQLITE_SUITES = "suites", "sqllogictest", "extension", "opening", "preload", "transactions"
SQLLOGICTEST = "every_statement_has_the_result_of_plain_sqlite"

# fmt: off
CAMPAIGNS = {
    "sim": [
        simulation("sim-raft", "200,000 seeds of the Raft core", "no_seed_breaks_a_promise",
            sizes={"SIM_RUNS": 200_000, "SIM_SECONDS": 60},
            round=counted("SIM_RUNS", 100, settings=ONE_THREAD | {"SIM_SECONDS": 60},
                faults=SIMULATED_FAULTS, weight=5)),
        simulation("sim-majority", "200,000 seeds in which a majority loses entries",
            "majority::no_seed_breaks_a_promise_of_the_roll_call", sizes={"SIM_MAJORITY_RUNS": 200_000},
            round=counted("SIM_MAJORITY_RUNS", 500, settings=ONE_THREAD, faults=r'"loss of data": (\d+)')),
        simulation("sim-databases", "20,000 seeds with real databases",
            "databases::campaign::no_seed_breaks_a_promise_of_the_databases", sizes={"SIM_DB_RUNS": 20_000},
            round=counted("SIM_DB_RUNS", 10, settings=ONE_THREAD, faults=SIMULATED_FAULTS, weight=5)),
        simulation("sim-conditions", "200,000 failovers on slow, full and absent machines",
            "world::conditions::a_healthy_leader_stays_and_a_failed_one_is_soon_replaced",
            sizes={"SIM_CONDITIONS_RUNS": 200_000}, round=counted("SIM_CONDITIONS_RUNS", 3000)),
        simulation("sim-clusters", "Clusters whose addresses and volumes are mixed up",
            "clusters::nothing_reaches_another_cluster_and_no_cluster_gets_two_ids",
            round=counted("SIM_CLUSTERS_RUNS", 20)),
        system("models", "The model checkers: the Raft core under stateright, and threads under loom",
            "source/test_models.py", only="no_state or no_order", takes="", prepare=f"{MAKE} deps"),
    ],
    "chaos": [
        chaos("host-chaos", "Processes, network, disks and limits fail under the C API", "test_random_faults", 1),
        chaos("served-chaos", "The same under `dqlite serve`, while mounts fail too", "test_served_chaos", 2),
        chaos("large-chaos", "The same with large transactions and followers that lag", "test_large_chaos", 2),
        system("lock-chaos", "Nodes and three contenders for a lock are killed, frozen and cut off",
            "faults/test_lock_chaos.py", takes="SEED MINUTES",
            round=Round({"MINUTES": 1}, faults=r"^(\d+) faults,")),
        system("late-packets", "Packets of links and mounts are delayed and dropped",
            "faults/test_late_packets.py", takes="SEED MINUTES", round=Round({"MINUTES": 1})),
    ],
    "faults": [
        system("counted-faults", "100 kills of the leader, 50 pauses, 50 cuts, 50 stops, and a stalled follower",
            "faults/test_chaos.py", only="counted_faults or stalled"),
        system("kill9", "A node is killed while clients write, also with tiny segments", "faults/test_kill9.py",
            round=Round({"KILL9_ROUNDS": 10, "KILL9_SMALL": 10}, faults=r"(\d+) kills,")),
        system("client-faults", "Leaders are killed, replaced and paused under the Rust and the C client",
            "clients/test_our_clients.py",
            round=Round({"CLIENT_ROUNDS": 2, "CLIENT_CANCELLED": 200},
                command=pytest("clients/test_our_clients.py::test_rust_client[ours,ours,ours]"))),
        system("drivers", "A mount is killed and reloaded under sqlx, HikariCP and libsql; needs Maven",
            "sqlite/test_mount_drivers.py"),
        rust("lost-disks", "A minority loses its disks", "--test program", "lost_disks::",
            sizes={"LOST_DISKS_ROUNDS": 30}, round=counted("LOST_DISKS_ROUNDS", 1)),
    ],
    "life": [
        life("lives", "2,000 clusters meet random accidents and operators", "test_lives", 4),
        system("short-lives", "Four fixed clusters on machines that half work",
            "faults/test_life.py::test_short_lives_on_machines_that_half_work"),
        life("deployments", "200 lives with applications, mounts, locks and backups", "test_deployments", 2),
    ],
    "soak": [
        # Its verdict needs the full length.
        system("soak", "No process grows through 300,000 connections and 3,000 leaders", "faults/test_soak.py",
            takes="", round=Round(once_minutes=60)),
    ],
    "storage": [
        rust("power-cuts", "The power of a simulated disk is cut at any moment",
            "--lib", "a_crash_anywhere_leaves_everything_that_was_reported",
            round=Round({"CRASH_IMAGES": 1000}, runs=r"of (\d+) lives", faults=r"(\d+) crash points")),
        rust("failing-disks", "Each operation of a simulated disk fails in turn",
            "--lib", "whatever_operation_fails_is_told_and_nothing_reported_is_lost",
            round=Round({"FAULT_LIVES": 1}, runs=r"(\d+) lives on", faults=r"(\d+) lives on")),
        rust("cut-repairs", "A repair is cut off at any moment", "--lib", "a_repair_that_is_cut_off_anywhere",
            round=Round({"REPAIR_SEEDS": 1}, runs=r"(\d+) repairs,", faults=r"(\d+) crash points")),
        system("killed-copies", "Leaders and restores are killed while databases are copied",
            "cli/test_backup_and_restore.py::test_backup_restore_and_load_survive_kills[ours,ours,ours]",
            round=Round({"COPIES_KILLS": 1}, faults=r"(\d+) (?:leaders|restores) killed")),
        rust("random-copies", "Random databases are copied in and out",
            "--test program", "random_databases_are_the_same", round=counted("COPIES_SEEDS", 1)),
        system("continuous-backup", "A backup goes through faults, wrong clocks and unreadable files",
            "cli/test_backup_and_restore.py::test_continuous_backup",
            "cli/test_backup_accidents.py::test_a_backup_survives_random_accidents",
            takes="SEED MINUTES", seconds="CONTINUOUS_SECONDS",
            round=Round({"CONTINUOUS_SECONDS": 20, "CONTINUOUS_RESTORES": 2, "CONTINUOUS_ACCIDENTS": 3},
                faults=r"(\d+) x ")),
        system("undo-histories", "A mistake in random histories is undone, also under kills",
            "cli/test_undo_histories.py",
            round=Round({"UNDO_SEEDS": 20, "UNDO_APPLICATIONS": 20, "UNDO_KILLS": 4},
                        runs=r"^undo: (\d+) ", faults=r"^undo: (\d+) kills")),
    ],
    "sqlite": [
        Scenario("sqllogictest", "Generated SQL runs on a node and on plain SQLite",
            f"{CARGO} test -q --config tests/sim/optimised.toml --features planted-bugs --test node -- "
            f"--nocapture {SQLLOGICTEST}", prepare="", takes="SEED",
            round=counted("SQLLOGICTEST_SEEDS", 2, command=cargo("--test node", SQLLOGICTEST))),
        system("sql-on-links", "Random SQL, and the tests of CPython, SQLAlchemy and APSW, on a link",
            *(f"sqlite/test_{name}.py" for name in SQLITE_SUITES),
            round=counted("MODEL_ROUNDS", 1, command=pytest("sqlite/test_extension.py::test_random_sql[system]"))),
        system("sql-on-mounts", "Random SQL on a mount", "sqlite/test_mount_sql.py::test_random_sql[system]",
            round=counted("MODEL_ROUNDS", 1)),
        system("failing-requests", "Each request of a SQLite program fails in turn",
            "sqlite/test_failed_requests.py",
            round=Round(settings={"FAILING_SIZE": "short"}, runs=r"^(\d+) runs,", faults=r"^(\d+) runs,",
                command=pytest("sqlite/test_failed_requests.py::test_each_request_meets_each_fault[link]"))),
        rust("vfs-model", "The VFS is compared with a model", "--test vfs", "model::",
            round=Round({"VFS_MODEL_ROUNDS": 1}, runs=r"(\d+) passed")),
        rust("sessions", "Random sessions of SQL clients", "--lib", "random_sessions_give",
            sizes={"SESSION_SEEDS": 16}, round=counted("SESSION_SEEDS", 4)),
        Scenario("sqlite-versions", "Tests with other releases of SQLite", "sh tests/sqlite_versions.sh", ""),
    ],
    "fuzz": [
        # libFuzzer draws its own seeds, and keeps the input of a find.
        Scenario("libfuzzer", "Decoders, files and a node get inputs that reach new code; MINUTES for each target",
            "sh tests/fuzz/run.sh", prepare="", takes="MINUTES", seconds="FUZZ_SECONDS",
            round=Round({"FUZZ_SECONDS": 5}, runs=r"(\d+) executions now", weight=8)),
        system("forged-pages", "Damaged and crafted pages are committed and used", "faults/test_forged_pages.py",
            takes="SEED MINUTES", round=Round({"FORGED_ROUNDS": 12}, runs=r"(\d+) rounds, of")),
        Scenario("torture", "Several threads call the C API at random, under valgrind", "sh c-tests/torture.sh",
            takes="SEED MINUTES", seconds="TORTURE_SECONDS",
            round=Round({"TORTURE_SECONDS": 10}, command=pytest("compat/test_c_api.py::test_torture"))),
        Scenario("properties", "The tests of proptest",
            "sh -c " + shlex.quote("PROPTEST_RNG_SEED=$SEED exec " + cargo("--lib", property_names())),
            prepare="", takes="SEED", round=Round(runs=r"(\d+) passed")),
    ],
    "compat": [
        system("mixed", "Clusters that mix this library and C dqlite", "compat/test_mixed.py",
            takes="MINUTES", seconds="MIXED_SECONDS"),
        Scenario("go", "The tests of go-dqlite 3, and those of 2 and 1 that pass with C dqlite",
            "sh tests/system/compat/go.sh", sizes={"GO_SUITES": "3 2 1"}),
        Scenario("deb-swap", "A running cluster moves from Debian's packages of C dqlite to ours and back",
            "sh tests/packaging/swap.sh", f"{MAKE} deps deb"),
        system("mount-upgrade", "A mount of the last release is upgraded under its programs",
            "sqlite/test_mount_upgrade.py", takes=""),
    ],
    "lxd": [
        Scenario("lxd", "Clusters of LXD follow its guide, and swap the library", "sh tests/packaging/lxd.sh"),
    ],
    "incus": [
        Scenario("incus", "Clusters of Incus follow its guide, and mix with cowsql", "sh tests/packaging/incus.sh",
            STAGE if any(map(os.environ.get, ("HOST_PROCEDURES", "HOST_CONTENTION", "INCUS_STOPS")))
            else f"{MAKE} deb"),
    ],
    "vm": [installed("vm", "Packages, units, Compose files and pods on Debian 12 in QEMU")],
    "ansible": [installed("ansible", "The Ansible role sets up, upgrades and repairs a cluster; needs root")],
    "packages": [
        system("kubernetes", "The Helm chart and the examples under a control plane; needs root",
            "packages/kubernetes", takes="", prepare=f"{MAKE} stage && sh tests/deps.sh kubernetes"),
        system("reproducible", "A release is built in two folders and installed, and has the same bytes",
            "packages/test_release.py", takes="", prepare=f"{MAKE} deps"),
        # The second script says what the first has not installed.
        Scenario("architectures", "Unit tests, recordings, a C program and a cluster for other processors",
            "sh tests/deps.sh architectures; sh tests/architectures/run.sh $ARCHITECTURES", f"{MAKE} stage"),
    ],
    "mutants": [
        Scenario("mutations", "Thousands of defects are planted, and a test must notice each",
            "sh tests/mutants/run.sh", f"{MAKE} deps-build"),
        Scenario("coverage", "The lines of the core that the Rust tests never reach; needs llvm-tools",
            "python3 tests/coverage/report.py", f"{MAKE} deps-build"),
    ],
    "pauses": [
        # The tests themselves keep the seeds of the gate.
        Scenario("pauses", "The gate, while the nodes of each test are paused now and then",
            f'env -u SEED -u MAKEFLAGS {MAKE} check PART=all CHECK_OPTIONS="--pauses=$SEED $CHECK_OPTIONS"',
            prepare="", takes="SEED"),
    ],
    "nightly": [
        Scenario("nightly", "The random scenarios, or those that ONLY names, take turns for 240 minutes",
            "python3 tests/nightly.py", prepare="", takes="SEED MINUTES"),
    ],
}

BENCHMARKS = {
    "tables": [
        table("hosts", "The habits of LXD, Incus and Juju, and idle nodes, beside C dqlite: three minutes"),
        Scenario("workloads", "SQL clients, links and mounts beside C dqlite and a local file: eight minutes",
            "sh tests/deps.sh etcd && sh benches/load/bench.sh"),
        table("bank", "The transaction of pgbench beside Debian's PostgreSQL: five minutes"),
        table("leader", "One writer on a link, beside the leader or a follower: a minute"),
        table("website", "A Django site under gunicorn, beside a WAL file: 80 seconds"),
    ],
    "clients": [
        table("habits", "SQLite programs that reconnect, idle and start cold: two minutes"),
        table("pages", "SQLite programs beside writers, and follower reads: four minutes"),
        system("read-times", "Reads on a follower, with 20 ms between the nodes and on one machine: a minute",
            "faults/test_follower_reads.py", takes=""),
        system("waiters", "What 1000 waiters for commits cost, and how soon they wake: two minutes",
            "clients/test_waiting_for_commits.py", only="go_dqlite or no_thread", takes=""),
    ],
    "size": [
        table("growth", "Large tables, catch-ups, written bytes and backups"),
        table("memory", "The peak memory of three nodes at one transaction of 500 MB"),
        table("large", "Import, restarts, backup, restore, joins and VACUUM of 1 GB in disk mode", takes="MINUTES"),
        table("undo", "An undo beside a restore, at 1 GB with a day of history"),
        system("copies", "How long writers wait while a file of 1 GB is loaded or copied",
            "cli/test_backup_and_restore.py::test_large_copies", takes=""),
    ],
    "failover": [
        system("lost-leader", "How long writes stop when the leader is lost, beside C dqlite: half an hour",
            "faults/test_load.py::test_failover", takes=""),
        system("vanishing", "The same when it is stopped or cut off: 12 minutes", "faults/test_vanishing.py",
            takes=""),
        system("elections", "Needless elections on slow machines: 22 minutes", "faults/test_needless_elections.py",
            takes="MINUTES", seconds="ELECTIONS_SECONDS"),
    ],
    "others": [
        Scenario("compare-store", "Start, snapshots and memory beside Debian's C dqlite: 50 minutes",
            "sh benches/load/store.sh"),
        Scenario("peers", "Other Raft libraries and hiqlite: 20 minutes after a long build",
            "sh benches/peers/peers.sh"),
    ],
}
# fmt: on


def only(campaigns, names):
    """Returns the scenarios that `names` lists, by their own names or by those of their campaigns."""
    known = [(campaign, each) for campaign, scenarios in campaigns.items() for each in scenarios]
    for name in names.split():
        if not any(name in (campaign, each.name) for campaign, each in known):
            sys.exit(f"ONLY={name} is none of these: {' '.join(each.name for _, each in known)}")
    return [each for campaign, each in known if not names or {campaign, each.name} & set(names.split())]


def take_settings():
    """Returns SEED and MINUTES if they are given, and removes them from the environment."""
    given = {name: value for name in ("SEED", "MINUTES") if (value := os.environ.pop(name, ""))}
    if not given.get("SEED", "1").isdecimal():
        sys.exit(f"SEED={given['SEED']} is no whole number")
    minutes = given.get("MINUTES", "1")
    if not re.fullmatch(r"\d*\.?\d+", minutes) or float(minutes) == 0:
        sys.exit(f"MINUTES={minutes} is no number above 0")
    return given


def new_seed(source=random):
    return source.randrange(1, 10**9)


def assignments(variables):
    return [f"{name}={shlex.quote(str(value))}" for name, value in variables.items()]


def shell(command):
    """Runs a command, and returns its exit status."""
    print(command, flush=True)
    # The first word has the options of make that are single letters.
    if "n" in os.environ.get("MAKEFLAGS", "").partition(" ")[0]:
        return 0
    # The descriptors of make's job server stay open.
    return subprocess.run(command, shell=True, close_fds=False, check=False).returncode


def prepare(scenarios):
    for command in dict.fromkeys(each.prepare for each in scenarios if each.prepare):
        if shell(command):
            sys.exit(f"Nothing has run, because this has failed: {command}")


def play(scenario, settings):
    """Runs a scenario at its full size, and returns its exit status."""
    variables = {name: size for name, size in scenario.sizes.items() if not os.environ.get(name)} | settings
    if scenario.seconds and "MINUTES" in variables:
        variables[scenario.seconds] = max(1, int(float(variables.pop("MINUTES")) * 60))
    return shell("".join(f"export {each}; " for each in assignments(variables)) + scenario.command)


def replay(kind, scenario, settings):
    """Returns the command that repeats a scenario, with all variables of make's command line."""
    names = re.findall(r" (\w+)=", os.environ.get("MAKEFLAGS", ""))
    others = {name: os.environ[name] for name in names if name in os.environ}
    choice = {"NAME": "nightly"} if scenario.name == "nightly" else {"ONLY": scenario.name}
    return " ".join([f"make {kind}", *assignments(others | choice | settings)])


def choose(kind, name, names):
    """Returns the scenarios that NAME and ONLY choose, or prints the table and exits."""
    campaigns = CAMPAIGNS if kind == "campaign" else BENCHMARKS
    if name in campaigns:
        # nightly.py reads ONLY by itself.
        return only({name: campaigns[name]}, "" if name == "nightly" else names)
    if names and not name:
        return only({each: campaigns[each] for each in campaigns if each != "nightly"}, names)
    for campaign, scenarios in campaigns.items():
        print(campaign)
        for each in scenarios:
            print(f"  {each.name:19}{each.takes:14}{each.description}")
    advice = f"Choose with `make {kind} NAME=...`, or choose indented scenarios with `make {kind} ONLY=...`"
    if name:
        sys.exit(advice)
    print(advice)
    sys.exit()


def main(kind, name):
    os.chdir(ROOT)
    scenarios = choose(kind, name, os.environ.get("ONLY", ""))
    given = take_settings()
    for setting in given:
        if not any(setting in each.takes for each in scenarios):
            sys.exit(f"{setting} applies to none of these: {' '.join(each.name for each in scenarios)}")
    prepare(scenarios)
    chosen = {"SEED": new_seed()} | given
    failures = []
    for each in scenarios:
        settings = {setting: value for setting, value in chosen.items() if setting in each.takes}
        if code := play(each, settings):
            command = replay(kind, each, settings)
            failures.append(f"{each.name} has ended with status {code}. To replay it: {command}")
            print(failures[-1], flush=True)
    if failures:
        sys.exit("\n".join([f"{len(failures)} of {len(scenarios)} scenarios have not passed:", *failures]))


if __name__ == "__main__":
    main(*sys.argv[1:])
