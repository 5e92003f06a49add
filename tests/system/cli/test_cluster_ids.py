"""The id of a cluster, as the program shows it."""

import json
import shutil
import subprocess

from cluster import wait_for


def output(stage, *arguments):
    done = subprocess.run([stage.program, *arguments, "--json"], capture_output=True, text=True, check=False)
    return json.loads(done.stdout)


def test_status_and_check_show_the_id_and_name_a_server_with_another_one(serve, stage):
    cluster = serve(3)
    cluster.exec("CREATE TABLE IF NOT EXISTS t (a)")
    stray = next(member for member in cluster.members if member is not cluster.leader())

    def status():
        return output(stage, "status", "-s", ",".join(member.address for member in cluster.members))

    def is_complete(member):
        file = member.directory / "cluster-id"
        text = file.read_text() if file.exists() else ""
        return "settled" in text and "unheard" not in text

    wait_for("a sound cluster", lambda: status()["result"] == "sound" and all(map(is_complete, cluster.members)))
    own = status()["cluster_id"]
    stray.kill()
    assert output(stage, "check", stray.directory)["cluster_id"] == own

    copy = shutil.copytree(stray.directory, stray.directory.with_name("copy"))
    server = f"{output(stage, 'check', copy)['identity']['id']}@{stray.address}"
    output(stage, "recover", "--from", copy, "--server", server, "--yes")
    recovered = output(stage, "check", copy)
    assert recovered["cluster_id"] != own
    assert recovered["former_cluster_ids"] == [own]

    (stray.directory / "cluster-id").write_text(f"id {'7' * 32}\nstate settled\nterm 1\n")
    stray.start()
    problem = f"{stray.address} has the directory of another cluster, {'7' * 32}"
    wait_for("the problem", lambda: any(text.startswith(problem) for text in status()["problems"]))
