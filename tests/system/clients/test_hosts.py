"""Nodes and clients inside a program that treats its process as programs in C do, and with slow names."""

import pytest


@pytest.fixture
def host(scenario, stage):
    return lambda *arguments, **options: scenario("host_program.py", stage.lib, *arguments, **options)


@pytest.fixture
def tls(stage, run, work):
    run(stage.program, "certificate", "cluster", cwd=work)
    return work / "cluster.crt", work / "cluster.key"


def test_no_handshake_raises_sigpipe(host, free_address, tls):
    host("sigpipe", free_address(), *tls)


def test_our_threads_take_no_signals(host, free_address):
    host("signals", free_address())


def test_closed_standard_descriptors_are_not_taken(host, serve, free_address):
    host("descriptors", serve(1).servers)
    host("descriptors_of_server", free_address())


def test_a_name_outlasts_chroot(host, stage, namespaces):
    host("jail", stage.program, enter=namespaces)


@pytest.mark.takes(20)
@pytest.mark.parametrize("case", ["clients", pytest.param("cluster", marks=pytest.mark.long)])
def test_slow_names_are_no_dead_servers(scenario, stage, namespaces, case):
    scenario("slow_names.py", stage.path, case, enter=namespaces)
