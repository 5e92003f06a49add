"""The Ansible role against real systemd, while an application writes."""

import itertools
import json
import re

import pytest

from cluster import wait_for
from harness import ROOT
from harness.containers import HUB
from harness.production import APPLICATION, FILE, NEW_CLUSTER, PAGE, RECOVER, RESTORE, changes

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(3600)]

NODES = ["db1", "db2", "db3"]
S3_SECRET = "a-secret-of-the-bucket"


@pytest.fixture
def bucket(site, minio, run, work):
    """Lets the backup go to an S3 server on the hub."""
    (work / "s3/backups").mkdir(parents=True)
    account = {
        "MINIO_ROOT_USER": "tester",
        "MINIO_ROOT_PASSWORD": S3_SECRET,
        "MINIO_BROWSER": "off",
        "MINIO_UPDATE": "off",
    }
    run.start(*site.hub.enter, minio, "server", "--quiet", f"--address={HUB}:9000", work / "s3", env=account)
    is_ready = (
        f"python3 -c 'import urllib.request as r; r.urlopen(\"http://{HUB}:9000/minio/health/cluster\")'"
    )
    wait_for("the S3 server", lambda: site.desk.attempt(is_ready).returncode == 0)
    site.settings["dqlite_backup"] |= {
        "place": "s3://backups/all",
        "access_key_id": "tester",
        "secret_access_key": site.encrypt(S3_SECRET),
        "settings": {"AWS_REGION": "us-east-1", "AWS_ENDPOINT_URL": f"http://{HUB}:9000"},
    }
    return f"AWS_ACCESS_KEY_ID=tester AWS_SECRET_ACCESS_KEY={S3_SECRET} AWS_REGION=us-east-1 AWS_ENDPOINT_URL=http://{HUB}:9000"


def restarts(site, before):
    return {name for name, process in site.processes().items() if before.get(name) != process}


def outages(site, since):
    """Returns for each node the times of its last stop and of the following readiness."""
    spans = []
    for name in NODES:
        lines = site[name](f"journalctl -u dqlite -o short-unix --since @{since}").splitlines()
        (stop,), (start,) = (
            [float(line.split()[0]) for line in lines if text in line]
            for text in ("Stopping dqlite", "Started dqlite")
        )
        spans.append((stop, start))
    return sorted(spans)


def test_set_up_second_run_and_upgrade(site):
    site.refusal("add -e dqlite_new_cluster=true")
    assert changes(site.play(f"{NEW_CLUSTER} --check --diff")) > 0
    assert site.operator("ls") == "production.yml"
    assert all(
        site[name].attempt("ls /usr/bin/dqlite /etc/dqlite").stdout.count("No such") == 2
        for name in site.hosts
    )

    assert "3 of 3 voters answer" in site.play(NEW_CLUSTER)
    site.verify()
    assert any(token.startswith("old-") for token in site.acknowledged())
    assert site["web1"].attempt("systemctl is-active shop").stdout == "inactive\n"
    assert site["web1"].attempt("systemctl is-enabled shop").stdout == "disabled\n"
    assert "failure domain  2" in site.operator("dqlite describe 192.0.2.2:9001")
    assert site["web2"]("ls /etc/dqlite").split() == ["applications", "shop.crt", "shop.key"]
    metrics = site["db1"](
        "dqlite status; systemctl start dqlite-status; cat /var/lib/prometheus/node-exporter/*"
    )
    for check in "lock_held", "standbys", "backup_recent":
        assert f'dqlite_check_{check}{{database="shop"}} 1' in metrics

    processes = site.processes()
    assert changes(site.play()) == 0
    assert changes(site.play("--check")) == 0
    site.settings |= {"dqlite_packages": "/share/second", "dqlite_node_settings": {"DQLITE_WEIGHT": 5}}
    assert "+DQLITE_WEIGHT=5" in site.play("--check --diff")
    assert site.processes() == processes

    holder = site.holder()
    since = site.desk("date +%s")
    site.play()
    assert restarts(site, processes) == set(processes)
    assert all("+second" in site[name]("dpkg-query -W dqlite-tools") for name in site.hosts)
    spans = outages(site, since)
    assert all(earlier[1] < later[0] for earlier, later in itertools.pairwise(spans)), spans
    assert site.holder() != holder, "the application has moved twice"
    site.verify()

    # The processes of an application fail over together.
    holder = site.holder()
    site[holder]("pkill -f '^python3 /share/shop.py worker'")
    wait_for("a failover", lambda: site[holder].attempt("pgrep -f '^python3 /share/shop.py'").returncode == 1)
    site.verify()
    assert site.holder() != holder

    # Renewed certificates need no restart.
    site.operator("dqlite status --require-standby shop --wait 60")
    processes = site.processes()
    site.operator(
        "cd dqlite-certs; dqlite certificate cluster --out next; cat cluster.crt next.crt > both; mv both cluster.crt;"
        "dqlite certificate client shop --out renewed; mv renewed.crt shop.crt; mv renewed.key shop.key"
    )
    site.play()
    assert site.processes() == processes
    for name, file in (
        ("db1", "cluster.crt"),
        ("db3", "cluster.crt"),
        ("web1", "shop.crt"),
        ("web2", "shop.crt"),
    ):
        assert site[name](f"cat /etc/dqlite/{file}") == site.operator(f"cat dqlite-certs/{file}")

    # A wrong setting costs one node, and the same command repairs it.
    site.settings["dqlite_node_settings"] = {"DQLITE_WEIGHT": "heavy"}
    site.refusal("invalid value")
    assert len(set(processes) - set(site.processes())) == 1 and not restarts(site, processes)
    site.verify()
    site.settings["dqlite_node_settings"] = {"DQLITE_WEIGHT": 5}
    site.play()
    assert len(restarts(site, processes)) == 1
    site.verify()


def test_an_inventory_of_the_last_release_runs_unchanged(site, old_packages):
    site.settings["dqlite_backup"]["machine"] = "web2"
    site.settings |= {"dqlite_packages": "/share/old", "dqlite_node_settings": {"DQLITE_METRICS": "0.0.0.0:9101"}}
    site.desk("apt-get install --yes --allow-downgrades /share/old/dqlite-tools_*.deb")
    site.play(NEW_CLUSTER)
    site.verify()
    processes, cluster_id = site.processes(), site.status()["cluster_id"]
    old = site["db1"]("dqlite --version")

    site.desk("apt-get install --yes /share/first/dqlite-tools_*.deb")
    site.settings["dqlite_packages"] = "/share/first"
    site.play()
    site.verify()
    assert restarts(site, processes) == set(processes) and site.status()["cluster_id"] == cluster_id
    assert {site[name]("dqlite --version") for name in site.hosts} == {site.desk("dqlite --version")} != {old}
    assert changes(site.play()) == 0


def test_slips_in_the_inventory_leave_the_application_running(site):
    site.settings["dqlite_backup"]["machine"] = "web2"
    site.play(NEW_CLUSTER)
    section = (ROOT / PAGE).read_text().partition("## Check it")[2].partition("\n## ")[0]
    commands = "".join(re.findall(r"(?ms)^```sh\n(.*?)^```", section))
    site.operator(commands.replace("10.0.0.12", site["web2"].address))
    assert int(site.operator("sqlite3 shop.db 'SELECT count(*) FROM orders'")) > 0

    processes = site.processes()
    for misspelt, reason in (
        ("dqlite_application", "no variable"),
        ("applications", "lacks the application shop"),
    ):
        site.settings[misspelt] = site.settings.pop("dqlite_applications")
        assert changes(site.refusal(reason)) == 0
        site.settings["dqlite_applications"] = site.settings.pop(misspelt)
    for slip, reason in [
        ({"name": "shpo"}, "lacks the application shop"),
        ({"machines": ["web1", "wbe2"]}, "machines of the inventory, not wbe2"),
        ({"file": "db.sqlite3"}, "absolute paths"),
        ({"file": "/srv/shop/db.sqlite"}, f"runs with the file {FILE}"),
    ]:
        site.settings["dqlite_applications"] = [site.shop | slip]
        assert changes(site.refusal(reason)) == 0
    site.settings["dqlite_applications"] = [site.shop | {"removed": "false"}]
    assert changes(site.play()) == 0
    assert site.processes() == processes

    # A command that fails reaches only the standby, and one that works reaches both.
    holder = site.holder()
    web, worker = site.shop["processes"]
    site.settings["dqlite_applications"] = [
        site.shop | {"processes": [web, "python3 /share/shopp.py worker"]}
    ]
    site.refusal("can't open file")
    site.verify()
    assert site.holder() == holder and "shopp" not in site[holder](f"systemctl cat {APPLICATION}")
    site.settings["dqlite_applications"] = [site.shop | {"processes": [web, f"{worker} --new"]}]
    site.play()
    site.verify()
    assert site.holder() != holder
    assert all("--new" in site[name](f"systemctl cat {APPLICATION}") for name in ("web1", "web2"))

    site.settings["dqlite_applications"] = [site.shop | {"removed": True}]
    site.play()
    assert APPLICATION not in " ".join(site.processes())
    site.settings["dqlite_applications"] = []
    assert changes(site.play()) == 0
    assert site.acknowledged() <= set(site.operator("dqlite shop 'SELECT token FROM orders'").split())


def test_lost_and_unreachable_machines(site):
    site.settings["dqlite_backup"]["machine"] = "db1"
    site.settings["dqlite_wait_seconds"] = 40
    site.play(NEW_CLUSTER)
    processes = site.processes()

    # An unreachable machine stops the run before any change, and so does a problem of the cluster.
    site.settings["dqlite_node_settings"] = {"DQLITE_WEIGHT": 5}
    site["db2"].plug("down")
    assert changes(site.refusal("db2 cannot be reached")) == 0
    site["db2"].plug("up")
    site["web2"]("mv /etc/sudoers.d/admin /root")
    assert changes(site.refusal("web2 cannot be examined")) == 0
    site["web2"]("mv /root/admin /etc/sudoers.d")
    site["db2"]("pkill -STOP -x dqlite")
    assert changes(site.refusal("192.0.2.2:9001 does not answer")) == 0
    site["db2"]("pkill -CONT -x dqlite")
    assert not restarts(site, processes)
    del site.settings["dqlite_node_settings"]

    # A node and the active machine of the application are lost, and get successors at new addresses.
    holder = site.holder()
    for name in "db3", holder:
        site[name].cut_power()
    site.verify()
    site.add("db4", dqlite_zone=3)
    site.add("web3")
    site.shop["machines"] = sorted({"web1", "web2", "web3"} - {holder})
    site.hosts[holder]["dqlite_removed"] = True
    lost = site.hosts.pop("db3")
    site.refusal("192.0.2.3:9001 is a member, but is not among the expected ones")
    assert len(site.status()["servers"]) == 4
    site.hosts["db3"] = lost | {"dqlite_removed": True}
    site.play()
    status = site.status()
    servers = "192.0.2.1:9001,192.0.2.2:9001,192.0.2.4:9001"
    assert ",".join(sorted(server["address"] for server in status["servers"])) == servers
    assert {server["role"] for server in status["servers"]} == {"voter"}
    assert servers in site.operator("cat .config/dqlite/client.env")
    assert servers in site["db1"]("cat /etc/default/dqlite-backup@all")
    assert all(servers in site[name]("cat /etc/default/dqlite") for name in ("db1", "db2", "db4"))
    assert all(servers in site[name](f"cat {FILE}") for name in {"web1", "web2", "web3"} - {holder})
    site.verify()

    # A machine is installed anew at its address, and a lost one comes back.
    site["db2"].erase()
    site.add("db2", dqlite_zone=2)
    site["db3"].boot()
    site.play()
    assert site.status()["cluster_id"] == status["cluster_id"]
    assert site["db3"].attempt("systemctl is-enabled dqlite").stdout == "disabled\n"
    assert site["db3"].main_process("dqlite") == "0" and site["db3"]("ls /var/lib/dqlite/info.yaml")
    assert changes(site.play()) == 0
    site.verify()


def test_interrupted_runs(site):
    site.interrupt("Run apt", NEW_CLUSTER, lambda: site["db1"].file("/usr/bin/dqlite").exists())
    site.interrupt(
        "Start or restart dqlite.service", NEW_CLUSTER, lambda: site["db1"].main_process("dqlite") != "0"
    )
    site.interrupt("Run dqlite link --move", NEW_CLUSTER)
    wait_for("the end of the move", lambda: site["web1"].attempt("pgrep -x dqlite").returncode == 1)
    assert site["web2"].attempt(f"ls {FILE}").returncode != 0 and APPLICATION not in " ".join(
        site.processes()
    )
    # The worst moment: the database has the data, and the file has not been replaced yet.
    if site["web1"](f"head -c 5 {FILE}") == "file:":
        site["web1"](f"rm /srv/shop/.db.sqlite3.dqlite; mv {FILE}.before-dqlite {FILE}")
    else:
        access = "-s 192.0.2.1:9001 -c /etc/dqlite/shop.crt -k /etc/dqlite/shop.key"
        site["web1"](f"dqlite restore {access} --from-file {FILE} --to-database shop --yes")
    site.play()
    site.verify()

    # The first node has its new settings, and has not been restarted.
    processes = site.processes()
    site.settings["dqlite_node_settings"] = {"DQLITE_WEIGHT": 7}
    site["db1"]("chmod 0 /usr/bin/timeout")
    site.refusal("Permission denied")
    site["db1"]("chmod 755 /usr/bin/timeout; grep WEIGHT=7 /etc/default/dqlite")
    assert site.processes() == processes
    site.interrupt(
        "Start or restart dqlite.service",
        condition=lambda: site["db1"].main_process("dqlite") != processes["db1 dqlite"],
    )
    site.play()
    for name in NODES:
        assert json.loads(site.operator(f"dqlite describe --json {site[name].address}:9001"))["weight"] == 7
    assert changes(site.play()) == 0
    site.verify()


def test_refusals(site, bucket):
    site.settings["dqlite_wait_seconds"] = 40
    site.refusal("Leave out --limit", f"{NEW_CLUSTER} --limit db1")
    site.shop["move_form"] = site.shop.pop("move_from")
    site.refusal("move_form", NEW_CLUSTER)
    del site.shop["move_form"]

    # Nobody has said where the data is, or the standby has a copy, or the path is wrong.
    outputs = site.refusal('set \\"move_from: web1', f"{NEW_CLUSTER} -vvv --diff")
    site.shop["move_from"] = "web1"
    site["web2"](f"runuser -u www-data -- sqlite3 {FILE} 'CREATE TABLE orders (token)'")
    site.refusal("If it is only a copy")
    site["web2"](f"mv {FILE} /srv/shop/copy")
    site.shop["file"] = "/srv/shop/db.sqlite"
    site.refusal("has no SQLite file")
    site.shop["file"] = FILE
    assert site["web1"]("systemctl is-active shop") == "active"
    assert json.loads(site.operator("dqlite database list --json"))["databases"] == []
    outputs += site.play("-vvv --diff")
    site.verify()
    secrets = site.operator(
        "grep -h -v -e '^-----' -e '^#' dqlite-certs/*.key dqlite-certs/backup-key.txt"
    ).split()
    assert [secret for secret in [S3_SECRET, *secrets] if len(secret) > 16 and secret in outputs] == []

    # An old copy has replaced the link of the standby.
    (standby,) = {"web1", "web2"} - {site.holder()}
    site[standby](
        f"mv {FILE} /srv/shop/link; runuser -u www-data -- sqlite3 {FILE} 'CREATE TABLE orders (token)'"
    )
    assert changes(site.refusal("Both the ordinary SQLite file")) == 0

    # The link of the standby leads to another database.
    site[standby](f"sed 's/^file:shop/file:staging/' /srv/shop/link > {FILE}")
    assert changes(site.refusal("leads to another database or cluster")) == 0
    site[standby](f"mv /srv/shop/link {FILE}")

    # The operator's machine lacks secrets, or has those of another cluster.
    site.operator("mv dqlite-certs kept")
    assert changes(site.refusal("lacks backup-key.txt, backup.crt, backup.key, cluster.crt")) == 0
    site.operator("test ! -e dqlite-certs; cp -a kept dqlite-certs; rm dqlite-certs/backup-key.txt")
    assert changes(site.refusal("lacks backup-key.txt,")) == 0
    site["db3"]("mv /etc/dqlite/backup-key.txt /root")
    assert changes(site.refusal("The key backup-key.txt is missing")) == 0
    site["db3"]("mv /root/backup-key.txt /etc/dqlite")
    site.operator("age-keygen -o dqlite-certs/backup-key.txt")
    site.refusal("lacks a key of this machine")
    assert site["db3"]("cat /etc/dqlite/backup-key.txt") == site.operator("cat kept/backup-key.txt")
    site.operator("cd dqlite-certs; rm cluster.crt cluster.key; dqlite certificate cluster")
    assert changes(site.refusal("No node has or accepts")) == 0
    site.operator("rm -r dqlite-certs; mv kept dqlite-certs")
    site.verify()

    # All nodes are installed anew. The backup has had the time to store every write.
    for name in "web1", "web2":
        site[name](f"systemctl stop {APPLICATION}")
    site["db3"]("systemctl stop dqlite-backup@all")
    for zone, name in enumerate(NODES, 1):
        site[name].erase()
        site.add(name, dqlite_zone=zone)
    assert changes(site.refusal("No node has data")) == 0
    assert changes(site.refusal("s3://backups/all is not known to be empty", NEW_CLUSTER)) == 0
    site.settings["dqlite_backup"]["place"] = "s3://backups/second"
    assert changes(site.refusal("belongs to another cluster", NEW_CLUSTER)) == 0
    site.play(RECOVER)
    site.refusal("There is no database shop")
    key = "DQLITE_ENCRYPTION_KEY=~/dqlite-certs/backup-key.txt"
    site.operator(f"BACKUP=s3://backups/all; {bucket} {key} {RESTORE}")
    site.refusal("leads to another database or cluster")
    for name in "web1", "web2":
        site[name](f"rm {FILE} /srv/shop/.db.sqlite3.dqlite")
    assert re.search(r'The backup of \\"shop', site.play())
    site.verify()


def test_secrets_stay_private_and_an_outdated_copy_undoes_no_revocation(site):
    password = "it's a {{ $ecret"
    site.shop["service"] = [site.encrypt(f'Environment="PASSWORD={password}" UNIT=%n'), "Nice=5"]
    site.settings["dqlite_backup"]["settings"] = {"AWS_SESSION_TOKEN": site.encrypt("a $ecret")}
    site.settings["dqlite_node_settings"] = {"DQLITE_METRICS": "{{ dqlite_address }}:9101"}
    assert "$ecret" not in site.play(f"{NEW_CLUSTER} --diff")
    site.verify()
    assert site["db1"]("ss -Hltn sport = 9101").split()[3] == "192.0.2.1:9101"
    process = site["web1"].main_process(APPLICATION)
    variables = site["web1"](f"cat /proc/{process}/environ").split("\0")
    assert {f"PASSWORD={password}", f"UNIT={APPLICATION}.service"} <= set(variables)
    for name, unit in ("web1", APPLICATION), ("db3", "dqlite-backup@all"):
        search = "grep -rsh ecret /etc/default /etc/dqlite /etc/systemd || true"
        visible = site[name](f"systemctl show {unit}; {search}", "admin")
        assert "EnvironmentFiles=" in visible and "$ecret" not in visible

    # A colleague has an earlier copy of the directory, and adds a client to it.
    site.operator("cp -a dqlite-certs old; echo reports=none >> dqlite-certs/cluster.rights")
    site.play("--skip-tags applications")
    site.operator("mv dqlite-certs new; mv old dqlite-certs; echo wiki=dump >> dqlite-certs/cluster.rights")
    refusal = site.refusal("version of /etc/dqlite/cluster.rights that was not installed from")
    assert changes(refusal) == 0
    assert all("reports=none" in site[name]("cat /etc/dqlite/cluster.rights") for name in NODES)
    site.operator("echo reports=none >> dqlite-certs/cluster.rights")
    site.operator(re.findall(r"confirm that with: (echo [^\"]*)", refusal)[0])
    site.play("--skip-tags applications")
    assert all("wiki=dump\nreports=none" in site[name]("cat /etc/dqlite/cluster.rights") for name in NODES)

    # The nodes start without their disks. They wait, and the role creates no cluster for them.
    for name in NODES:
        site[name]("systemctl stop dqlite; mv /var/lib/dqlite /var/lib/disk")
    for name in NODES:
        site[name]("timeout 60 systemctl start dqlite")
    assert changes(site.refusal("No node has data")) == 0
    for name in NODES:
        site[name]("systemctl stop dqlite; test ! -e /var/lib/dqlite/info.yaml")
        site[name]("rm -r /var/lib/dqlite; mv /var/lib/disk /var/lib/dqlite")
        site[name]("systemctl start --no-block dqlite")
    site.verify()


def test_a_directory_with_a_backup_prevents_a_new_cluster(site):
    site["db3"]("mkdir -p /var/lib/dqlite-backup/all/shop")
    assert changes(site.refusal("is not known to be empty", NEW_CLUSTER)) == 0
