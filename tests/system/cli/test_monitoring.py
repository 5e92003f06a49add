"""Blockers, the age of backups and the expiry of certificates in `dqlite status`, metrics and alert rules."""

import json
import os
import pty
import re
import select
import subprocess
import urllib.request
from pathlib import Path

import pytest

from harness import PATIENCE

DAY_S = 86400
RULES = Path("docs/alerts.yml")
VANISHED = "{value} stale"
# For each rule: minutes after which it fires, and the values of a healthy cluster that change for that. The
# name of a metric stands for that of the leader, and the name of a node for all its series.
OUTAGES = {
    "DqliteNodeDown": (10, {"up": "1 0x10"}),
    "DqliteNodeMissing": (10, {"third": VANISHED}),
    "DqliteClusterDown": (10, {"leader": VANISHED, "second": VANISHED, "third": VANISHED}),
    "DqliteNoLeader": (10, {"dqlite_leader": "_"}),
    "DqliteNodeFault": (10, {"dqlite_fault": "1x10"}),
    "DqliteDiskFull": (10, {"dqlite_disk_full": "1x10"}),
    "DqliteMemoryShort": (10, {"dqlite_memory_short": "1x10"}),
    "DqliteLostCommits": (10, {"dqlite_lost_commits": "1x10"}),
    "DqliteReplicasDiffer": (10, {"dqlite_replicas_differ": "1x10"}),
    "DqliteFilesDamaged": (10, {"dqlite_damaged_files": "1x10"}),
    "DqliteDatabaseDamaged": (10, {"dqlite_database_damaged": "1x10"}),
    "DqliteNodeNotReady": (20, {"dqlite_not_ready": "1x20"}),
    "DqliteQuorumInOneDomain": (20, {"dqlite_quorum_in_one_domain": "1x20"}),
    "DqliteServerLags": (20, {"dqlite_server_lag_seconds": "0+60x20"}),
    "DqliteFrequentElections": (10, {"dqlite_term": "1+1x10"}),
    "DqliteWritesBlocked": (10, {"dqlite_blocker_seconds": "3+60x10"}),
    "DqliteBackupTooOld": (1600, {"dqlite_database_backup_age_seconds": "0+60x1600"}),
    "DqliteApplicationDown": (10, {"dqlite_check_lock_held": "0x10"}),
    "DqliteApplicationFailing": (10, {"dqlite_check_application_working": "0x10"}),
    "DqliteNoStandby": (10, {"dqlite_check_standbys": "0x10"}),
    "DqliteBackupStopped": (10, {"dqlite_check_backup_recent": "0x10"}),
    "DqliteChecksFailing": (10, {"dqlite_check_timestamp_seconds": "0x10"}),
    "DqliteChecksMissing": (20, {"dqlite_check_complete": VANISHED}),
    "DqliteCertificateExpires": (10, {"dqlite_certificate_remaining_seconds": f"{13 * DAY_S}x10"}),
    "DqliteUnusableFile": (10, {"dqlite_unusable_file": "1x10"}),
    "DqliteRightsDiffer": (10, {"third": VANISHED, "without_rights": "_ 1x9"}),
    "DqliteRightsProblem": (10, {"dqlite_rights_problem": "1x10"}),
    "DqliteClientCertificateExpires": (10, {"dqlite_client_certificate_remaining_seconds": f"{DAY_S} _x9"}),
}


def samples(text):
    return dict(line.rsplit(" ", 1) for line in text.splitlines() if not line.startswith("#"))


class Site:
    """Nodes with TLS and metrics, and the database shop. The first node leads."""

    def __init__(self, run, launch, stage, work, dqlite, free_address, count):
        from cluster import STEADY_MS, wait_for

        self.run, self.program, self.work, self.dqlite = run, stage.program, work, dqlite
        dqlite("certificate", "cluster", "--valid-for", "100")
        dqlite("certificate", "client", "app", "--valid-for", "30")
        addresses = [free_address() for _ in range(count)]
        self.metrics_address = free_address()
        self.admin = ["-s", addresses[0], "-c", "cluster.crt", "-k", "cluster.key"]
        self.app = ["-s", addresses[0], "-c", "app.crt", "-k", "app.key"]
        options = [*self.admin[2:], "--allow", "app=read-write", f"--network-latency={STEADY_MS}ms"]
        launch(*options, "--metrics", self.metrics_address, address=addresses[0])
        dqlite(*self.app, "shop", "CREATE TABLE t (a)")
        for address in addresses[1:]:
            launch(*options, "--join", addresses[0], address=address)
        if count > 1:
            wait_for("all voters", lambda: "".join(self.metrics()).count('"voter"') > count)

    def metrics(self):
        """The values by their names with labels."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.metrics_address}/metrics", timeout=60 * PATIENCE) as answer:
            return samples(answer.read().decode())

    def checks(self):
        """Starts two instances of an application, and returns the values of `dqlite status --prometheus`."""
        self.dqlite("link", *self.admin, "shop", "shop.db")
        for _ in range(2):
            self.start("run", "--lock-for=shop.db", "--lock-timeout=1h", "sleep", "infinity")
        wanted = ["--require-holder=shop", "--require-standby=shop", "--max-backup-age=1h"]
        self.dqlite("status", *self.admin, *wanted, "--wait", 60 * PATIENCE, "--prometheus=checks.prom")
        return samples((self.work / "checks.prom").read_text())

    def start(self, *arguments, program=None, **options):
        return self.run.start(program or self.program, *arguments, cwd=self.work, **options)

    def block(self, program=None):
        """Returns a shell with an idle transaction, and one that has said that it waits for it, with its words."""
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        holder = self.start(*self.app, "shop", program=program, **pipes)
        holder.stdin.write(b"BEGIN; INSERT INTO t VALUES ('ended'); SELECT 'begun';\n")
        holder.stdin.flush()
        assert holder.stdout.readline() == b"begun\n"
        waiter = self.start(*self.app, "shop", "INSERT INTO t VALUES ('waited')", stderr=subprocess.PIPE)
        return holder, waiter, waiter.stderr.readline().decode()


@pytest.fixture
def site(run, launch, stage, work, dqlite, free_address):
    return lambda count=1: Site(run, launch, stage, work, dqlite, free_address, count)


@pytest.mark.smoke
def test_a_blocker_is_named_everywhere_and_only_an_admin_ends_it(site, dqlite, stage, work):
    site = site()
    name = 'a"\x1b[2J\nb'
    os.link(stage.program, work / name)
    assert json.loads(dqlite("status", *site.admin, "--json"))["blockers"] == []
    holder, waiter, notice = site.block(work / name)

    [blocker] = json.loads(dqlite("status", *site.admin, "--json", code=1))["blockers"]
    expected = {"database": "shop", "certificate": "app", "program": name, "pid": holder.pid, "idle": True}
    assert blocker.items() >= expected.items()
    assert blocker["age_ms"] >= blocker["blocking_ms"] >= 3000
    assert re.fullmatch(r"127\.0\.0\.1:\d+", blocker["address"])
    status = dqlite("status", *site.admin, code=1)
    client = rf'program "a\"\u{{1b}}[2J\nb" with process id {holder.pid} at {blocker["address"]}'
    assert client in status and f"dqlite end-transaction {' '.join(site.admin)} {blocker['id']}\n" in status
    assert notice.startswith("Waiting for the write lock.") and client in notice
    assert "\x1b" not in dqlite("status", *site.admin, "--table", "blockers")
    labels = (
        f'database="shop",transaction_id="{blocker["id"]}",address="{blocker["address"]}",'
        f'certificate="app",program="a\\"\ufffd1b[2J\\nb",pid="{holder.pid}"'
    )
    assert float(site.metrics()[f"dqlite_blocker_seconds{{{labels}}}"]) >= 3

    dqlite("end-transaction", *site.app, blocker["id"], code=1)
    assert site.metrics()["dqlite_blockers"] == "1"
    ended = json.loads(dqlite("end-transaction", *site.admin, blocker["id"], "--json"))
    assert ended["result"] == "ended" and ended["transaction"]["pid"] == holder.pid
    assert waiter.wait(60 * PATIENCE) == 0
    _, error = holder.communicate(b"INSERT INTO t VALUES ('later');\nCOMMIT;\n", 60 * PATIENCE)
    assert holder.returncode == 1 and b"an operator has ended it" in error
    assert dqlite(*site.app, "shop", "SELECT a FROM t") == "waited\n"
    assert "no transaction with the id" in dqlite("end-transaction", *site.admin, blocker["id"], code=1)
    dqlite("status", *site.admin)


def test_metrics_have_the_expiry_of_certificates_and_only_backups_that_were_stored(site, dqlite, work):
    from cluster import wait_for

    site = site()
    age = 'dqlite_database_backup_age_seconds{{name="{}"}}'.format
    assert round(float(site.metrics()["dqlite_certificate_remaining_seconds"]) / DAY_S) == 100
    assert "-0" not in site.metrics().values()

    # The node sends this copy, and the program cannot store it.
    limited = ["prlimit", "--fsize=4096", site.program, "backup", *site.app, "shop", "small.db"]
    failed = subprocess.run(limited, cwd=work, capture_output=True, text=True, check=False)
    assert "cannot write" in failed.stderr
    dqlite("backup", *site.app, "--max-age", "any", "shop", "any.db")
    assert age("shop") not in site.metrics()
    dqlite("backup", *site.app, "--max-age", "1h", "shop", "stale.db")
    assert float(site.metrics()[age("shop")]) >= 3600
    dqlite("backup", *site.app, "shop", "fresh.db")
    dqlite("backup", *site.app, "--max-age", "1h", "shop", "stale.db")
    assert float(site.metrics()[age("shop")]) < 600

    dqlite(*site.app, "other", "CREATE TABLE t (a)")
    site.start("backup", *site.app, "other", "--continuous", "place")
    assert float(wait_for("a continuous backup", lambda: site.metrics().get(age("other")))) < 600
    dqlite("backup", "verify", "place")
    remaining = site.metrics()['dqlite_client_certificate_remaining_seconds{certificate="app"}']
    assert round(float(remaining) / DAY_S) == 30


def test_ctrl_c_leaves_watch_without_an_error(serve, stage, work):
    cluster = serve(1)
    terminal, theirs = pty.openpty()
    shell = ["setsid", "--ctty", stage.program, "-s", cluster.servers, "-f", "csv", "app"]
    subprocess.Popen(shell, stdin=theirs, stdout=theirs, stderr=theirs, env={"HOME": work, "TERM": "xterm"})

    def shown_until(text):
        shown = b""
        while text not in shown:
            assert select.select([terminal], [], [], 60 * PATIENCE)[0], shown
            shown += os.read(terminal, 4096)
        return shown

    shown_until(b"> ")
    os.write(terminal, b".watch SELECT hex('seen')\r")
    shown_until(b"7365656E")
    os.write(terminal, b"\x03")
    assert b"Error" not in shown_until(b"> ")


def rule_test(metrics, minutes, changes, alerts):
    """A test for promtool: with the values of three nodes, some of them changed, exactly these alerts fire."""
    shared = ("up", "dqlite_info", "dqlite_leader", "dqlite_role", "dqlite_server_role", "dqlite_rights")
    follower = {name: value for name, value in metrics.items() if name.partition("{")[0] in shared}
    without_rights = {name.replace('rights_digest="', 'rights_digest="0'): "1" for name in follower}
    nodes = {"leader": metrics, "second": follower, "third": follower}
    nodes |= {
        node: own
        for node, own in (("moved", follower), ("without_rights", without_rights))
        if node in changes
    }
    series = []
    for node, own in nodes.items():
        for name, value in own.items():
            metric, _, labels = name.removesuffix("}").partition("{")
            steady = f"{value}x{minutes}"
            values = changes.get(node, changes.get(name, steady) if labels else steady)
            if node == "leader":
                values = changes.get(metric, values)
            values = values.format(value=value)
            series.append({"series": f'{metric}{{job="db",instance="{node}",{labels}}}', "values": values})
    firing = {
        "expr": 'group by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": f"{minutes}m",
        "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in alerts],
    }
    return {"name": str(changes), "interval": "1m", "input_series": series, "promql_expr_test": [firing]}


@pytest.mark.long
def test_each_alert_fires_on_the_metrics_of_a_real_node_and_none_without_a_cause(
    promtool, site, dqlite, run, work
):
    rules = RULES.read_text()
    run(promtool, "check", "rules", "--lint-fatal", RULES)
    assert re.findall(r"- alert: (\w+)", rules) == list(OUTAGES)

    site = site(3)
    dqlite("backup", *site.app, "shop", "copy.db")
    checks = site.checks()
    run("sh", "-c", '"$0" check metrics < "$1"', promtool, work / "checks.prom")
    site.block()
    used = set(re.findall(r"\bdqlite_\w+", rules))
    metrics = {name: value for name, value in (site.metrics() | checks).items() if name.partition("{")[0] in used}
    assert {name.partition("{")[0] for name in metrics} == used
    metrics["up"] = "1"

    age = "dqlite_database_backup_age_seconds"
    membership = max(name for name in metrics if name.startswith("dqlite_server_role"))
    healthy = {"dqlite_blocker_seconds": "3 stale", "dqlite_check_timestamp_seconds": "0+60x1600"}
    # The results of the checks vanish with the leader's machine.
    also = {"DqliteClusterDown": ["DqliteChecksMissing"]}
    cases = [(minutes, changes, [alert, *also.get(alert, [])]) for alert, (minutes, changes) in OUTAGES.items()]
    cases += [
        (1600, {}, []),
        # No backup ever; one that the nodes have forgotten in a restart, while it is recent and later.
        (1600, {age: "_"}, ["DqliteBackupTooOld"]),
        (1600, {age: "_x200 0+60x10 stale"}, []),
        (1600, {age: "0+60x100 stale"}, ["DqliteBackupTooOld"]),
        (60, {age: "_"}, []),
        # One check meets a failover or an election, and all checks fail.
        (10, {"dqlite_check_lock_held": "1x9 0", "dqlite_check_standbys": "1x9 0"}, []),
        (10, {"dqlite_check_complete": "1x9 0"}, []),
        (10, {"dqlite_check_complete": "0x10"}, ["DqliteChecksFailing"]),
        (10, {"leader": VANISHED}, ["DqliteNodeMissing", "DqliteChecksMissing"]),
        (60, {"second": VANISHED, "third": VANISHED}, ["DqliteNodeMissing"]),
        (10, {"third": "_"}, ["DqliteNodeMissing"]),
        (10, {"leader": "_", "second": "_", "third": "_"}, ["DqliteClusterDown"]),
        # A pod that returns with another address, and a server that was removed from the cluster.
        (10, {"third": VANISHED, "moved": "_ 1x9"}, []),
        (10, {"third": VANISHED, membership: VANISHED}, []),
    ]
    tests = [rule_test(metrics, minutes, healthy | changes, alerts) for minutes, changes, alerts in cases]
    plan = {"rule_files": [str(RULES.resolve())], "evaluation_interval": "5m", "tests": tests}
    (work / "tests.yml").write_text(json.dumps(plan))
    assert "SUCCESS" in run(promtool, "test", "rules", work / "tests.yml")
