"""A failure of the clock does not hang the host."""


def test_node_is_destroyed_although_the_clock_fails(cc, run, stage, work, free_address):
    sources = [f"c-tests/{name}.c" for name in ("failing_clock", "checks", "wire_client")]
    program = cc("failing_clock", *sources, "-ldqlite", "-lsqlite3")
    env = {"LD_LIBRARY_PATH": stage.lib}
    output = run(program, work, free_address(), free_address(), env=env, seconds=60)
    assert output.count(" panicked at ") == 5
