"""Runs the three containers of each file in packaging/containers, without a real engine.

Each container has a network, a host name and process numbers of its own, and a read-only root with nothing
but the program and its libraries, or the files of a built image. User, commands, variables, volumes,
probes and grace periods come from the files. A hosts file stands for the engine's DNS.
"""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import urllib.request
from dataclasses import dataclass
from pathlib import Path

import pytest

from cluster import PATIENCE_S, wait_for
from logs import whole_lines
from network import Switch, host

FILES = Path(__file__).resolve().parents[3] / "packaging/containers"
# Number of IP addresses. Each start takes a new one.
PLACES = 10
NAMESPACE = "shop"
# In a user namespace, there is no other user than root.
HAS_USERS = Path("/proc/self/uid_map").read_text().split()[2] != "1"


class Image:
    """The last stage of the Containerfile."""

    def __init__(self, root, program):
        """Fills `root`, unless it has the files of a built image."""
        last = (FILES / "Containerfile").read_text().rpartition("\nFROM ")[2]
        assert last.startswith("scratch\n")
        lines = re.findall(r"(?m)^([A-Z]+) (.*)", last)
        self.entrypoint = json.loads(dict(lines)["ENTRYPOINT"])
        self.environment = dict(word.split("=") for word in dict(lines)["ENV"].split())
        self.user, self.group = map(int, dict(lines)["USER"].split(":")) if HAS_USERS else (0, 0)
        self.root = root
        if not root.exists():
            (folder,) = [text.split()[1] for word, text in lines if word == "COPY" and "--from" not in text]
            place = folder + program.name
            needed = subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout
            # Without a cache of the loader, libraries are found only in its default directories.
            libraries = [(path, f"/lib/{name}") for name, path in re.findall(r"(\S+) => (/\S+)", needed)]
            loader = [(path, path) for path in re.findall(r"(?m)^\s*(/\S+)", needed)]
            for source, target in [(program, place), *libraries, *loader]:
                self.path(target).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(source, self.path(target))
        for directory in "/proc", "/dev", "/etc":
            self.path(directory).mkdir(exist_ok=True)
        self.path("/etc/hosts").touch()

    def path(self, inside):
        return self.root / inside.lstrip("/")


@dataclass
class Container:
    engine: "Engine"
    name: str
    # Name in DNS.
    host_name: str
    arguments: list
    environment: dict
    # Directories by their places in the container.
    volumes: dict
    grace_s: int
    # Function that takes the container, and says whether it is ready.
    readiness: object
    process: subprocess.Popen = None
    # Number of its network namespace, and the end of its IP address.
    place: int = 0

    def start(self, place):
        self.place = place
        image = self.engine.image
        root = image.root
        steps = [
            ["mount", "--bind", "-o", "ro", root, root],
            ["mount", "--rbind", "/dev", root / "dev"],
            ["mount", "--bind", self.engine.hosts, root / "etc/hosts"],
            ["mount", "-t", "proc", "proc", root / "proc"],
            ["hostname", self.name],
        ]
        for inside, directory in self.volumes.items():
            image.path(inside).mkdir(exist_ok=True)
            directory.mkdir(exist_ok=True)
            for path in directory, *directory.iterdir():
                os.chown(path, image.user, image.group)
            steps.append(["mount", "--bind", directory, image.path(inside)])
        script = " && ".join(shlex.join(map(str, step)) for step in steps) + ' && exec "$@"'
        own = ["unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child", "sh", "-c", script, "sh"]
        command = [*self.engine.switch.command(place), *own, *self.inside(*image.entrypoint, *self.arguments)]
        with open(self.log, "a") as log:
            log.truncate(0)
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    @property
    def log(self):
        return self.engine.work / f"node-{self.name}.log"

    def inside(self, *command):
        image = self.engine.image
        variables = [f"{name}={value}" for name, value in (image.environment | self.environment).items()]
        user = [f"--setuid={image.user}", f"--setgid={image.group}"] if HAS_USERS else []
        return ["env", "-i", *variables, shutil.which("unshare"), f"--root={image.root}", *user, *command]

    def first_process(self):
        """Number of its process 1, as seen from here, once that is the program."""
        assert self.process.poll() is None, f"{self.name} has ended"
        pid = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().strip()
        return int(pid) if pid and Path(f"/proc/{pid}/comm").read_text() == "dqlite\n" else None

    def execute(self, *command):
        pid = wait_for("the program", self.first_process)
        enter = ["nsenter", f"--target={pid}", "--net", "--uts", "--pid", "--mount"]
        return subprocess.run([*enter, *self.inside(*command)], capture_output=True, text=True, check=False)

    def sql(self, text):
        done = self.execute("dqlite", "-s", self.engine.servers, "app", text)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def is_ready(self):
        return self.first_process() and self.readiness(self)

    def signal(self, number):
        os.kill(self.first_process(), number)

    def has_stopped_in_order(self):
        return self.process.wait(self.grace_s) == 0 and "Stopp" in whole_lines(self.log)


def compose(engine, yaml):
    containers = []
    services = yaml.safe_load((FILES / "compose.yaml").read_text())["services"]
    # `up` leaves out a service with a profile. The operator runs this one first.
    tool = services.pop("certificate")
    assert tool["profiles"]
    ((volume, place),) = [text.split(":") for text in tool["volumes"]]
    assert place == tool["working_dir"]
    (engine.work / volume).mkdir()
    subprocess.run([engine.program, *tool["entrypoint"][1:], "cluster"], cwd=engine.work / volume, check=True)
    for name, service in services.items():
        form, *check = service["healthcheck"]["test"]
        assert form == "CMD" and service["command"] == services["node1"]["command"]
        volumes = {text.split(":")[1]: engine.work / text.split(":")[0] for text in service["volumes"]}
        volumes |= {text.split(":")[0]: engine.work / f"{name}-tmp" for text in service["tmpfs"]}
        grace_s = int(service["stop_grace_period"].removesuffix("s"))

        def readiness(container, check=check):
            return container.execute(*check).returncode == 0

        program = service["command"], service["environment"]
        containers.append(Container(engine, service["hostname"], name, *program, volumes, grace_s, readiness))
    return containers, None


def kubernetes(engine, yaml):
    objects = {each["kind"]: each for each in yaml.safe_load_all((FILES / "kubernetes.yaml").read_text())}
    service, budget, pods = (
        objects[kind]["spec"] for kind in ("Service", "PodDisruptionBudget", "StatefulSet")
    )
    # Without these, no pod would have a name before it is ready, and the second one would never start.
    assert service["clusterIP"] == "None" and service["publishNotReadyAddresses"]
    assert pods["podManagementPolicy"] == "Parallel"
    # Older controllers would replace such a pod while another one is down.
    assert pods["updateStrategy"]["type"] == "OnDelete"
    assert pods["serviceName"] == objects["Service"]["metadata"]["name"]
    assert service["selector"] == budget["selector"]["matchLabels"] == pods["template"]["metadata"]["labels"]
    assert budget["maxUnavailable"] < pods["replicas"] / 2
    pod = pods["template"]["spec"]
    (spec,) = pod["containers"]
    (engine.work / "secret").mkdir()
    subprocess.run(
        [engine.program, "certificate", "cluster", "--out", engine.work / "secret/tls"], check=True
    )
    secrets = {volume["name"]: engine.work / "secret" for volume in pod["volumes"] if "secret" in volume}

    def probe(kind):
        get = spec[kind]["httpGet"]
        (port,) = [each["containerPort"] for each in spec["ports"] if each["name"] == get["port"]]
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        def passes(container):
            try:
                with opener.open(f"http://{host(container.place)}:{port}{get['path']}", timeout=1):
                    return True
            except OSError:
                return False

        return passes

    def container(name):
        fields, variables = {"metadata.name": name, "metadata.namespace": NAMESPACE}, {}

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)

        for each in spec["env"]:
            field = each.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
            variables[each["name"]] = fields[field] if field else expand(each["value"])
        mounts = {each["mountPath"]: each["name"] for each in spec["volumeMounts"]}
        volumes = {
            path: secrets.get(volume, engine.work / f"{name}-{volume}") for path, volume in mounts.items()
        }
        host_name, grace_s = (
            f"{name}.{pods['serviceName']}.{NAMESPACE}.svc",
            pod["terminationGracePeriodSeconds"],
        )
        arguments = list(map(expand, spec["args"]))
        return Container(
            engine, name, host_name, arguments, variables, volumes, grace_s, probe("readinessProbe")
        )

    names = [f"{objects['StatefulSet']['metadata']['name']}-{number}" for number in range(pods["replicas"])]
    started, alive = probe("startupProbe"), probe("livenessProbe")
    return list(map(container, names)), lambda container: started(container) and alive(container)


class Engine:
    """What the containers share: image, network and names."""

    def __init__(self, work, program, switch):
        self.work = work
        self.program = program
        self.switch = switch
        self.image = Image(work / "image", program)
        self.hosts = work / "hosts"
        self.hosts.touch()
        self.places = iter(range(1, PLACES + 1))
        self.nodes = []
        self.written = []

    @property
    def servers(self):
        return ",".join(f"{node.host_name}:9001" for node in self.nodes)

    def start(self, *containers):
        """Starts containers at IP addresses that are new, and only then gives them their names."""
        for container in containers:
            container.start(next(self.places))
        lines = [f"{host(each.place)} {each.host_name}\n" for each in self.nodes if each.place]
        # The containers have this very file, which must never be empty.
        with open(self.hosts, "r+") as file:
            file.write("".join(lines).ljust(1000))

    def wait_until_whole(self):
        wait_for("all to be ready", lambda: all(node.is_ready() for node in self.nodes))
        wait_for(
            "a sound status",
            lambda: self.nodes[0].execute("dqlite", "status", "-s", self.servers).returncode == 0,
        )

    def write(self, node):
        """Adds a row, and checks that all earlier ones are there."""
        self.written.append(node)
        assert node.sql("INSERT INTO t VALUES (1); SELECT count(*) FROM t") == str(len(self.written))


@pytest.fixture
def built_image(static_program, run, work):
    if not shutil.which("buildah"):
        pytest.skip("buildah is missing (make deps)")
    storage = ["--root", work / "storage", "--runroot", work / "run", "--storage-driver=vfs"]
    files = ["-f", "packaging/containers/Containerfile", "-o", f"type=local,dest={work}/image"]
    run("buildah", *storage, "build", *files, static_program.parent)
    assert "\nmimalloc " in (work / "image/usr/bin/dqlite-licences.txt").read_text()
    (work / "image").chmod(0o755)


@pytest.fixture
def engine(work, stage):
    os.umask(0o022)
    with contextlib.closing(Switch(PLACES)) as switch:
        yield Engine(work, stage.program, switch)


@pytest.mark.takes(15)
@pytest.mark.inside("namespaces", needs=["yaml"])
@pytest.mark.parametrize(
    "read",
    [
        compose,
        pytest.param(kubernetes, marks=pytest.mark.long),
        pytest.param(
            kubernetes,
            id="built-image",
            marks=[
                pytest.mark.long,
                pytest.mark.xdist_group("static"),
                pytest.mark.inside(needs=["built_image"]),
            ],
        ),
    ],
)
def test_their_commands_run_a_cluster(engine, yaml, read):
    engine.nodes, is_alive = read(engine, yaml)
    first, *others = engine.nodes

    # A node that waits for the others is not ready, and stops at once.
    engine.start(first)
    assert not wait_for("the program", lambda: first.first_process() and [first.is_ready()])[0]
    wait_for("a line of the log", lambda: "wait" in whole_lines(first.log))
    first.signal(signal.SIGTERM)
    assert first.has_stopped_in_order()

    # Three empty nodes are alive, and wait until the operator creates their cluster.
    engine.start(*engine.nodes)
    for node in engine.nodes:
        wait_for("the advice to create the cluster", lambda node=node: "dqlite init" in whole_lines(node.log))
    if is_alive:
        wait_for("the probes of liveness", lambda: is_alive(first))
    assert not any(node.is_ready() for node in engine.nodes)
    created = first.execute("dqlite", "init")
    assert created.returncode == 0, created.stderr
    engine.wait_until_whole()
    first.sql("CREATE TABLE t (a)")
    engine.write(first)
    # More than SQLite keeps in memory.
    rows = (
        "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 12) SELECT zeroblob(1000000) AS b FROM n"
    )
    assert first.sql(f"CREATE TEMP TABLE large AS {rows}; SELECT count(*) FROM large") == "12"

    # The leader hands over, and returns at another IP address.
    address = first.sql("SELECT address FROM dqlite_status")
    (leader,) = [node for node in engine.nodes if address.startswith(f"{node.host_name}:")]
    other = next(node for node in engine.nodes if node is not leader)
    leader.signal(signal.SIGTERM)
    assert leader.has_stopped_in_order()
    engine.write(other)
    engine.start(leader)
    engine.wait_until_whole()

    # A node returns with an empty volume.
    other.signal(signal.SIGKILL)
    other.process.wait(PATIENCE_S)
    shutil.rmtree(other.volumes["/data"])
    engine.start(other)
    engine.wait_until_whole()
    engine.write(other)

    # Without a majority, a node is alive and not ready.
    for node in others:
        node.signal(signal.SIGKILL)
        node.process.wait(PATIENCE_S)
    wait_for("the end of readiness", lambda: not first.is_ready())
    if is_alive:
        wait_for("the probes of liveness", lambda: is_alive(first))
    first.signal(signal.SIGTERM)
    assert first.has_stopped_in_order()

    # All return at other IP addresses, and stop together.
    engine.start(*engine.nodes)
    engine.wait_until_whole()
    engine.write(first)
    for node in engine.nodes:
        node.signal(signal.SIGTERM)
    assert all(node.has_stopped_in_order() for node in engine.nodes)


@pytest.mark.long
def test_the_schema_of_kubernetes_accepts_them(run, python_with):
    validate = python_with("kubernetes-validate==1.37.0").parent / "kubernetes-validate"
    assert run(validate, "--strict", "packaging/containers/kubernetes.yaml").count("passed for resource") == 3
    for file in FILES / "kubernetes-mount.yaml", *FILES.parents[1].glob("examples/*/kubernetes.yaml"):
        assert "passed for resource" in run(validate, "--strict", file)
