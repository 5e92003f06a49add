"""The commands of docs/guide/tls.md and docs/reference/certificates.md, beside a node that keeps running."""

import os
import re
import shutil
import subprocess

from cluster import wait_for
from harness import ROOT
from harness.manual import blocks

GUIDE = "docs/guide/tls.md"
REFERENCE = "docs/reference/certificates.md"


def test_certificates_are_issued_renewed_rotated_and_revoked(run, launch, stage, work):
    def shell(commands):
        return run(
            "sh", "-euc", commands, cwd=work, env={"PATH": f"{stage.program.parent}:{os.environ['PATH']}"}
        )

    def ask(name, sql="SELECT 42", database="shop"):
        options = "-s", node.address, "-c", f"{name}.crt", "-k", f"{name}.key", "--timeout=1s"
        command = stage.program, *options, database, sql
        done = subprocess.run(command, cwd=work, capture_output=True, text=True, check=False)
        return done.stdout + done.stderr

    def is_admitted(name):
        return ask(name) == "42\n"

    # Every block of the guide runs. The node reads the files where the commands write them.
    pattern = r"(?ms)^ *```sh\n(.*?)^ *```"
    create, issue, renew, *rotation = re.findall(pattern, (ROOT / GUIDE).read_text())
    create_next, trust_both, reissue, present_next, distrust_old = rotation

    shell(create)
    node = launch("-c", "cluster.crt", "-k", "cluster.key")
    shell(issue)
    wait_for("the rights of shop", lambda: is_admitted("shop"))
    assert blocks("A request is refused", REFERENCE)["text"] in ask("shop", database="other")

    assert "reports=read-only" in shell(blocks("Rights for the whole cluster", REFERENCE)["sh"])
    assert not is_admitted("reports")
    rights = work / "cluster.rights"
    rights.write_text(rights.read_text() + "reports=read-only\n")
    wait_for("the rights of reports", lambda: is_admitted("reports"))

    first = (work / "shop.crt").read_text()
    shell(renew)
    assert (work / "shop.crt").read_text() != first and is_admitted("shop")

    shell(create_next + trust_both)
    # The client "old" trusts both certificates, so only the node can refuse it.
    shutil.copy(work / "cluster.crt", work / "old.crt")
    shutil.copy(work / "cluster.key", work / "old.key")
    shell(reissue)
    wait_for("trust in the new certificate", lambda: is_admitted("shop"))
    assert not is_admitted("next")
    shell(present_next)
    wait_for("the new certificate", lambda: is_admitted("next"))
    assert is_admitted("old") and is_admitted("shop")
    shell(distrust_old)
    wait_for("the end of the old certificate", lambda: not is_admitted("old"))
    assert is_admitted("shop")

    rights.write_text("shop = none\n")
    wait_for("the revocation", lambda: not is_admitted("shop"))
    assert is_admitted("cluster")
