"""The clients from PyPI, which others have written, with our nodes."""

import pytest


def test_dbapi(run, members, clients_python):
    """The DB-API client handles tables, all types of values, transactions and errors."""
    with members("ours") as cluster:
        run(clients_python, "tests/system/clients/python_session.py", cluster.leader().address, seconds=60)


@pytest.mark.takes(15)
def test_client_and_sqlalchemy(scenario, clients_python, setting):
    """NODES=C takes the C library: what works there has to work with ours."""
    scenario("python_cluster.py", setting("NODES", "ours"), python=clients_python, seconds=150)


@pytest.mark.long
@pytest.mark.takes(200)
@pytest.mark.timeout(600)
def test_suites_of_the_packages(script, clients_python):
    """The integration tests of the packages pass against three nodes of `dqlite serve`."""
    script("tests/system/clients/python_suites.sh")
