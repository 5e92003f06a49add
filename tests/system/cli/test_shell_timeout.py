"""`--timeout` also applies to the shell's first search for the leader, which otherwise ends after 10 s."""

import subprocess

import pytest


@pytest.mark.takes(15)
def test_the_shell_waits_for_a_leader_as_long_as_it_is_told(serve, run, stage):
    cluster = serve(1)
    cluster.members[0].kill()
    command = stage.program, "-s", cluster.servers, "app", "SELECT 42"
    patient = run.start(*command, "--timeout=4m", stdout=subprocess.PIPE, text=True)
    assert run.start(*command).wait() != 0
    with pytest.raises(subprocess.TimeoutExpired):
        patient.wait(2)
    cluster.members[0].start()
    assert (patient.communicate()[0], patient.returncode) == ("42\n", 0)
