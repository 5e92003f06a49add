"""What the inventory says about applications, and about a second cluster, on a cluster of one node."""

import json
import re
import shutil
import sys

import pytest

from cluster import wait_for
from harness import downloaded
from harness.manual import blocks
from harness.production import APPLICATION, FILE, NEW_CLUSTER, changes

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(3600)]

GUIDE = "docs/guide/deploy-applications.md"
STAGING = "docs/guide/staging.md"
WEB = ["web1", "web2"]
# The machines cannot reach a package index, so each virtual environment gets Django from /share.
INSTALL_SITE = """
mkdir -p /srv/shop/v1; cd /srv/shop/v1
python3 -m venv --without-pip venv
echo /share/django > venv/lib/python3.11/site-packages/share.pth
sed '1c #!/srv/shop/v1/venv/bin/python' /share/django/bin/gunicorn > venv/bin/gunicorn; chmod +x venv/bin/gunicorn
venv/bin/python -m django startproject shop .
mkdir -p shop/migrations; touch shop/migrations/__init__.py
echo 'INSTALLED_APPS += ["shop"]' >> shop/settings.py
cat /root/settings >> shop/settings.py; cat /root/urls >> shop/urls.py
"""
MIGRATION = """
from django.db import migrations
class Migration(migrations.Migration):
    operations = [migrations.RunSQL("{}")]
"""
OLD_GITEA = "[Service]\nUser=git\nExecStart={}\n[Install]\nWantedBy=multi-user.target\n"


@pytest.fixture
def programs(run, share):
    """Puts Gitea, Django and gunicorn into /share."""
    if not shutil.which("micromamba"):
        pytest.skip("there is no micromamba to install Gitea")
    conda = ["micromamba", "create", "-y", "-q", "-c", "conda-forge", "--no-deps", "gitea=1.25.5", "-p"]
    shutil.copy(downloaded("gitea-1.25.5", lambda to: run(*conda, to / "env")) / "env/bin/gitea", share)
    # Django 6 does not run on the Python of Debian 12.
    wheels = ["--python-version=3.11", "--only-binary=:all:", "django==5.2.*", "gunicorn"]
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", *wheels, "--target"]
    shutil.copytree(downloaded("django-5.2", lambda to: run(*pip, to / "env")) / "env", share / "django")


def install_site(machine):
    machine.write("settings", blocks("Set up a Django site", GUIDE)["python"])
    machine.write("urls", blocks("Add a health page", GUIDE)["python"])
    machine(INSTALL_SITE)


def install_version(machine, migration):
    machine("rm -rf /srv/shop/v2; cp -a /srv/shop/v1 /srv/shop/v2")
    machine.write("/srv/shop/v2/shop/migrations/0001_initial.py", MIGRATION.format(migration))


def install_gitea(site):
    for name in WEB:
        site[name]("ln -s /share/gitea /usr/local/bin; " + blocks("Set up Gitea", GUIDE)["sh"])
    site["web1"]("PATH=/usr/local/bin:$PATH; " + blocks("Configure Gitea", GUIDE)["sh"])
    site["web2"].write("/etc/gitea/app.ini", site["web1"]("cat /etc/gitea/app.ini"), "git")


def page(site, application, path):
    request = f"import urllib.request as r; print(r.urlopen('http://localhost:{path}').read().decode())"
    return site[site.holder(application)](f'python3 -c "{request}"')


def check_django_and_gitea(site, yaml):
    for name in WEB:
        install_site(site[name])
    install_gitea(site)
    (shop,), (gitea,) = (
        yaml.safe_load(blocks(f"Describe {what}", GUIDE)["yaml"]) for what in ("the site", "Gitea")
    )
    site.settings |= {"dqlite_applications": [shop, gitea], "shop_secret": site.encrypt("a-$ecr%et")}
    assert "a-$ecr%et" not in site.play(f"{NEW_CLUSTER} --diff")
    assert page(site, "shop", "8000/health") == "ok"
    assert "='a-$ecr%et'" in site["web1"]("cat /etc/dqlite/applications/shop.env")

    # Gitea's account survives a failover.
    holder = site.holder("gitea")
    site[holder](blocks("Create Gitea's first account", GUIDE)["sh"])
    site[holder]("systemctl restart dqlite-app-gitea")
    wait_for(
        "a failover", lambda: site.application("gitea").get("healthy") and site.holder("gitea") != holder
    )
    assert json.loads(page(site, "gitea", "3000/api/v1/users/boss"))["login"] == "boss"
    assert site.operator("dqlite gitea 'SELECT name FROM user'") == "boss"


def check_new_version_and_job(site, yaml):
    shop = site.settings["dqlite_applications"][0]
    holder = site.holder()
    (standby,) = set(WEB) - {holder}
    for name in WEB:
        install_version(site[name], "CREATE TABEL orders (token)")
    shop["directory"] = "/srv/shop/v2"
    assert "syntax error" in site.refusal("shop does not work")
    wait_for("the old version", lambda: site.application("shop").get("healthy"))
    assert site.holder() == holder and "/v1" in site[holder](
        f"systemctl show -p WorkingDirectory {APPLICATION}"
    )

    for name in WEB:
        install_version(site[name], "CREATE TABLE orders (token)")
    shop |= yaml.safe_load(blocks("Add a periodic job", GUIDE)["yaml"])
    insert = "import sqlite3, sys; sqlite3.connect(sys.argv[1], isolation_level=None)"
    insert += ".execute('INSERT INTO orders VALUES (?)', sys.argv[2:])"
    shop["timers"].append(
        {"name": "tick", "schedule": "*:*:0/3", "command": f'python3 -c "{insert}" {FILE} %H'}
    )
    site.play()
    assert re.search(r"To undo it.*--index \d+", site[standby](blocks("Deploy a new version", GUIDE)["bash"]))
    wait_for("three jobs", lambda: int(site.operator("dqlite shop 'SELECT count(*) FROM orders'")) >= 3)
    assert site.operator("dqlite shop 'SELECT DISTINCT token FROM orders'") == site.holder()
    for name in WEB:
        log = site[name](blocks("Add a periodic job", GUIDE)["sh"])
        assert ("skipped the job" in log) == (name != site.holder())

    processes = site.processes()
    del shop["timers"][1]
    site.play()
    assert all(
        "tick" not in site[name]("systemctl list-timers --all; ls /etc/systemd/system") for name in WEB
    )
    assert changes(site.play()) == 0
    assert site.processes() == processes


def check_staging(site, yaml):
    stage = site.add("stage1")
    del site.hosts["stage1"]
    install_site(stage)

    def here(text):
        return text.replace("10.0.1.1", stage.address).replace("10.0.0.12", site["web2"].address)

    guide = blocks("Write a second inventory", STAGING)
    inventory = here(guide["yaml"]).replace("~/dqlite/build/deb", "/share/first")
    selected = site.operator("cat .config/dqlite/client.env")
    unnamed = inventory.replace("dqlite_cluster_name: staging", "")
    for text, options, reason in [
        (unnamed, "--skip-tags applications", "belongs to another cluster at 192.0.2.1:9001"),
        (unnamed, "-e dqlite_lost_cluster=true", "is not lost"),
    ]:
        site.desk.write("staging.yml", text, "admin")
        done = site.desk.attempt(f"{guide['sh'].strip()} {options}", "admin")
        assert done.returncode != 0 and reason in done.stdout and changes(done.stdout) == 0
    site.desk.write("staging.yml", inventory, "admin")
    site.operator(guide["sh"])
    assert site.operator("cat .config/dqlite/client.env") == selected
    assert stage.address in site.operator(blocks("Select the cluster in a command", STAGING)["sh"])

    rows = site.operator("dqlite shop 'SELECT count(*) FROM orders'")
    site.operator(
        "mkdir refresh; cd refresh; "
        + here(blocks("Refresh staging from production's backup", STAGING)["sh"])
    )
    assert site.operator("dqlite -C staging shop 'SELECT count(*) FROM orders'") == rows
    site.operator("dqlite status -C staging --require-holder shop --wait 60")
    sums = "sha1sum *.key backup-key.txt | cut -c 1-40"
    assert not set(stage(f"cd /etc/dqlite; {sums}").split()) & set(
        site.operator(f"cd dqlite-certs; {sums}").split()
    )


def test_django_gitea_and_staging_as_the_guide_describes_them(small_site, programs, yaml):
    check_django_and_gitea(small_site, yaml)
    check_new_version_and_job(small_site, yaml)
    check_staging(small_site, yaml)


def check_moves_are_undone(site, yaml):
    site.start_old_application("web1")
    site.shop |= {"machines": WEB, "move_from": "web1", "old_units": ["shop.service"]}
    old = site["web1"].main_process("shop")
    for slip, reason, options in [
        ({"processes": ["python3 migrate.py && python3 shop.py"]}, "operator of a shell", ""),
        ({"processes": ["venv/bin/missing"]}, "there is no program venv/bin/missing", NEW_CLUSTER),
        ({"service": "Enviroment=A=1"}, "Enviroment", ""),
    ]:
        site.settings["dqlite_applications"] = [site.shop | slip]
        site.refusal(reason, options)
    assert site["web1"].main_process("shop") == old

    # The processes write, but nothing answers at the URL.
    site.settings["dqlite_applications"] = [site.shop | {"health": "http://localhost:8000/"}]
    site.refusal("the old units run again", "-e dqlite_wait_seconds=20")
    assert APPLICATION not in " ".join(site.processes())
    assert site["web1"]("systemctl is-active shop; systemctl is-enabled shop") == "active\nenabled"
    acknowledged = site.acknowledged()
    assert any(token.startswith("web-") for token in acknowledged)
    stored = site["web1"](
        f"runuser -u www-data -- sqlite3 -cmd '.timeout 20000' {FILE} 'SELECT * FROM orders'"
    )
    assert acknowledged <= set(stored.split())

    # The next run moves the file again. Gitea cannot open a link file, and then gets a wrong URL.
    cache = "sqlite3 cache-1.db 'CREATE TABLE IF NOT EXISTS cached (a)'"
    site.shop |= {"before_start": cache, "local": "cache-*.db"}
    install_gitea(site)
    (gitea,) = yaml.safe_load(blocks("Describe Gitea", GUIDE)["yaml"])
    gitea |= {"move_from": "web1", "old_units": ["gitea.service"]}
    site["web1"].write("/etc/systemd/system/gitea.service", OLD_GITEA.format(*gitea["processes"]))
    site["web1"]("sudo -u git gitea migrate --config /etc/gitea/app.ini; systemctl enable --now gitea")
    site["web1"](blocks("Create Gitea's first account", GUIDE)["sh"] + "chmod 640 /var/lib/gitea/gitea.db")
    for slip, reason in [
        ({"mount": False, "health": None}, 'set \\"mount: true'),
        ({"health": "http://localhost:3000/missing"}, "answers with status 404"),
    ]:
        site.settings["dqlite_applications"] = [gitea | slip]
        assert "the old units run again" in site.refusal(reason, "-e dqlite_wait_seconds=60")
        assert (
            site["web1"]("runuser -u git -- sqlite3 /var/lib/gitea/gitea.db 'SELECT name FROM user'")
            == "boss"
        )
        assert site["web1"]("stat -c %a /var/lib/gitea/gitea.db") == "640"
    site.settings["dqlite_applications"] = [site.shop, gitea]
    site.play()
    site.verify()
    assert json.loads(page(site, "gitea", "3000/api/v1/users/boss"))["login"] == "boss"


def check_slips_and_upkeep(site):
    site.hosts["web1"]["dqlite_removed"] = True
    assert changes(site.refusal("has the removed machine web1")) == 0
    del site.hosts["web1"]["dqlite_removed"]
    site.settings["dqlite_backup"]["machine"] = "web1"
    assert changes(site.refusal("add -e dqlite_new_backup=true")) == 0

    # The directory of secrets is one of 0.4.0, and a certificate expires soon.
    processes = site.processes()
    renew = (
        "dqlite certificate client shop --valid-for 30d --out new; mv new.crt shop.crt; mv new.key shop.key"
    )
    site.operator(f"cd dqlite-certs; rm owner.json; {renew}")
    site.settings["dqlite_applications"][1]["removed"] = True
    site.play("-e dqlite_new_backup=true")
    assert all(site[name].main_process("dqlite-mount@gitea") == "0" for name in WEB)
    assert site.status()["cluster_id"] in site.operator("cat dqlite-certs/owner.json")
    site["web2"]("openssl x509 -in /etc/dqlite/shop.crt -checkend 30000000")

    # The machines' needrestart restarts services without asking.
    for name in "db1", *WEB:
        site[name]("DEBIAN_FRONTEND=noninteractive apt-get install --yes /share/second/*.deb")
    del processes["web2 dqlite-backup@all"]
    assert processes.items() <= site.processes().items()

    # A forced recovery gives the cluster another id.
    former = site.status()["cluster_id"]
    (server,) = site.status()["servers"]
    recover = f"dqlite recover --from /var/lib/dqlite --server {server['id']}@{server['address']} --yes"
    site["db1"](f"systemctl stop dqlite; runuser -u dqlite -- {recover}; systemctl start dqlite")
    site.play("--skip-tags applications")
    assert former != site.status()["cluster_id"] in site.operator("cat dqlite-certs/owner.json")
    site.verify()


def test_a_move_that_fails_is_undone_and_slips_stop_the_run(small_site, programs, yaml):
    small_site.configure("strategy = free")
    check_moves_are_undone(small_site, yaml)
    check_slips_and_upkeep(small_site)
