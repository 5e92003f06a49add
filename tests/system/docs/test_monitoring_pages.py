"""The commands and queries of docs/guide/monitoring.md, docs/guide/troubleshooting.md and
docs/reference/status.md, as they stand there."""

import os
import re

from cluster import PATIENCE_S, wait_for
from harness import ROOT
from harness.manual import blocks

MONITORING = "docs/guide/monitoring.md"
TROUBLESHOOTING = "docs/guide/troubleshooting.md"


def test_the_commands_and_queries_for_monitoring(run, stage, serve, work):
    cluster = serve(1)
    settings = {"DQLITE_SERVERS": cluster.servers, "PATH": f"{stage.program.parent}:{os.environ['PATH']}"}

    def shell(commands):
        return run("sh", "-euc", commands, cwd=work, env=settings)

    shell("dqlite shop 'CREATE TABLE orders (total)'")
    for page in (MONITORING, TROUBLESHOOTING):
        commands = re.findall(r"(?ms)^```sh\n(.*?)^```", (ROOT / page).read_text())
        output = shell("".join(each for each in commands if "--require-holder" not in each))
        assert f"Leader: {cluster.servers}" in output
        assert "this node leads in term" in output

    queries = re.findall(r"(?ms)^```sql\n(.*?)^```", (ROOT / "docs/reference/status.md").read_text())
    assert queries
    for query in queries:
        assert shell(f"dqlite shop '{query}'").strip(), query

    # The check of applications and backups passes once a holder, a standby and a backup exist.
    shell("dqlite link shop shop.db && dqlite backup shop shop-copy.db")
    command = stage.program, "run", "--lock-for", "shop.db", "--", "sleep", "600"
    instances = [run.start(*command, cwd=work) for _ in range(2)]
    try:
        wait_for("the standby", lambda: "[checked]" in shell("dqlite status"))
        shell(blocks("Applications and backups", MONITORING)["sh"])
    finally:
        for instance in instances:
            instance.terminate()
            instance.wait(PATIENCE_S)


def test_troubleshooting_has_a_remedy_for_each_alert():
    alerts = re.findall(r"- alert: (\w+)", (ROOT / "docs/alerts.yml").read_text())
    assert set(re.findall(r"`(Dqlite\w+)`", (ROOT / TROUBLESHOOTING).read_text())) == set(alerts)
