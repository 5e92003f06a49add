"""A Kubernetes of one machine for each test, in namespaces and a cgroup of its own, with images built here."""

import hashlib
import itertools
import json
import os
import platform
import shutil
import subprocess
import tempfile
import threading
import time
from pathlib import Path

import pytest

from harness import BUILD, PATIENCE, ROOT, downloaded

HERE = Path(__file__).parent
CHART = ROOT / "packaging/helm/dqlite"
WAIT_S = 120 * PATIENCE
REQUEST_PERIOD_S = 0.5
SLOW_REQUEST_S = 5


@pytest.fixture
def tools(run):
    """The folder that download.sh fills, which is kept until the script changes."""
    if os.geteuid() != 0 or platform.machine() != "x86_64":
        pytest.skip("the kubelet needs root rights on x86-64")
    for program in "micromamba", "mmdebstrap", "buildah", "iptables", "openssl":
        if not shutil.which(program):
            pytest.skip(f"{program} is missing (sh tests/deps.sh kubernetes)")
    digest = hashlib.sha256((HERE / "download.sh").read_bytes()).hexdigest()[:12]
    return downloaded(f"kubernetes-{digest}", lambda folder: run("sh", HERE / "download.sh", folder))


@pytest.fixture
def images(builds, stage, tools, python_with):
    """The folder with the archives of the images, which is kept until one of their sources changes."""
    folder = BUILD / "kubernetes-images"
    requirements = ROOT / "examples/django/requirements.txt"
    # Python's own image has time zones, and the Debian that stands in for it has none.
    python = python_with(*requirements.read_text().split(), "tzdata==2025.2")
    (packages,) = python.parents[1].glob("lib/*/site-packages")
    sources = [stage.program, stage.lib / "dqlite/preload.so", requirements, tools / "complete"]
    sources += [HERE / "images.sh", HERE / "gitea-entrypoint.sh", *HERE.glob("Containerfile.*")]
    sources += [ROOT / "packaging/containers/Containerfile", *ROOT.glob("examples/*/Containerfile")]
    digest = hashlib.sha256(b"".join(bytes(path) + path.read_bytes() for path in sorted(sources))).hexdigest()

    def build(run):
        if not (folder / digest).exists():
            shutil.rmtree(folder, ignore_errors=True)
            run("unshare", "--mount", "--net", "sh", HERE / "images.sh", tools, stage.path, packages, folder)
            (folder / digest).touch()

    builds.once(folder.name, build)
    return folder


@pytest.fixture
def own_machine(tools, namespaces):
    """A command that runs another one in namespaces, with a new cgroup below that of this process as its root."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    hierarchy = next((mount[1] for mount in mounts if mount[2] == "cgroup2"), None)
    if not hierarchy or not os.access(hierarchy, os.W_OK):
        pytest.skip("there is no writable hierarchy of cgroup 2")
    parent = Path("/proc/self/cgroup").read_text().rpartition("0::")[2].strip()
    group = Path(tempfile.mkdtemp(prefix="dqlite-test.", dir=hierarchy + parent))
    join = ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', group]
    yield [*join, *namespaces, "unshare", "--cgroup", "--uts"]
    (group / "cgroup.kill").write_text("1")
    end = time.monotonic() + WAIT_S
    while "populated 1" in (group / "cgroup.events").read_text() and time.monotonic() < end:
        time.sleep(0.1)
    print("processor time:", (group / "cpu.stat").read_text().split()[1][:-6], "s")
    for directory, _, _ in os.walk(group, topdown=False):
        os.rmdir(directory)


class Kubernetes:
    """The commands of an administrator, who works in one directory."""

    def __init__(self, work):
        self.work = work
        self.volumes = 0
        self.begun = time.monotonic()

    def attempt(self, commands, text=None):
        return subprocess.run(
            ["sh", "-euc", commands], cwd=self.work, input=text, capture_output=True, text=True, check=False
        )

    def __call__(self, commands, text=None):
        __tracebackhide__ = True
        done = self.attempt(commands, text)
        assert done.returncode == 0, f"{commands}\n{done.stdout}{done.stderr}"
        return done.stdout

    def refusal(self, commands, text=None):
        done = self.attempt(commands, text)
        assert done.returncode != 0, f"{commands}\n{done.stdout}"
        return done.stderr

    def tell(self, text):
        print(f"{time.monotonic() - self.begun:4.0f} s: {text}", flush=True)

    def wait_for(self, what, condition):
        """The first true value of the condition. Each look starts a program, so they are rare."""
        end = time.monotonic() + WAIT_S
        while not (value := condition()):
            assert time.monotonic() < end, f"waited {WAIT_S} s for {what}"
            time.sleep(1)
        return value

    def wait_until(self, commands):
        self.wait_for(commands, lambda: self.attempt(commands).returncode == 0)

    def wait_until_healthy(self):
        self.wait_until("kubectl exec dqlite-0 -- dqlite status")

    def create_cluster(self):
        """Runs the manual's command for nodes that wait, as soon as their first pod can run it."""
        self.wait_until("kubectl exec dqlite-0 -- dqlite init")
        self.wait_until_healthy()

    def get(self, what):
        return json.loads(self(f"kubectl get {what} -o json"))

    def apply(self, kind, name, spec, version="v1"):
        whole = {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}
        self("kubectl apply -f -", json.dumps(whole))

    def pods(self, name):
        """The pods of an application, by their names."""
        found = self.get(f"pods -l app.kubernetes.io/name={name}")["items"]
        return {pod["metadata"]["name"]: pod for pod in found}

    def ready(self, name):
        """The names of those that are ready."""
        return [
            key
            for key, pod in self.pods(name).items()
            if "deletionTimestamp" not in pod["metadata"]
            and ("Ready", "True")
            in [(it["type"], it["status"]) for it in pod["status"].get("conditions", [])]
        ]

    def active(self, name):
        """Waits until the lock has a holder and a waiter, and only the holder is ready. Returns that pod."""

        def settled():
            pods, ready = self.pods(name), self.ready(name)
            if len(pods) != 2 or len(ready) != 1:
                return None
            status = self.attempt("kubectl exec dqlite-0 -- dqlite status --json").stdout or "{}"
            locks = [lock for lock in json.loads(status).get("locks", []) if lock["database"] == name]
            hosts = [it["host"] for lock in locks for it in [lock["holder"], *lock["waiters"]] if it]
            return hosts == [*ready, *(pods.keys() - ready)] and ready[0]

        return self.wait_for(f"one active and one waiting pod of {name}", settled)

    def containers(self, pod):
        status = self.get(f"pod {pod}")["status"]
        return {
            it["name"]: it for it in status.get("initContainerStatuses", []) + status["containerStatuses"]
        }

    def control(self, pod, file, value, only=None):
        """Writes to a file of the cgroups of a pod's running containers."""
        for name, container in self.containers(pod).items():
            if "running" in container["state"] and only in (None, name):
                group = container["containerID"].rpartition("/")[2]
                Path("/sys/fs/cgroup", group, file).write_text(value)

    def address(self, service):
        spec = self.get(f"service {service}")["spec"]
        return f"{spec['clusterIP']}:{spec['ports'][0]['port']}"

    def add_volumes(self, count):
        """Makes directories that claims can bind. There is no provisioner."""
        for _ in range(count):
            self.volumes += 1
            path = self.work / f"volume-{self.volumes}"
            path.mkdir()
            anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
            spec = {"capacity": {"storage": "30Gi"}, "accessModes": ["ReadWriteOnce", "ReadWriteMany"]}
            spec["local"] = {"path": str(path)}
            spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [anywhere]}}
            self.apply("PersistentVolume", path.name, spec)

    def volume(self, claim):
        return self.work / self.get(f"pvc {claim}")["spec"]["volumeName"]

    def load_images(self, *names):
        for name in names:
            self(f"ctr --namespace k8s.io images import {BUILD}/kubernetes-images/{name}.tar")

    def tag(self, image, name):
        library = "docker.io/library"
        self(f"ctr --namespace k8s.io images tag {library}/{image}:latest docker.io/{name}")

    def follow_header(self, file, edit=lambda text: text):
        """Runs the commands in the first lines of a manifest, beside a copy of it."""
        text = edit((ROOT / file).read_text())
        (self.work / Path(file).name).write_text(text)
        self("\n".join(line[6:] for line in text.splitlines() if line.startswith("#     ")))

    def query(self, database, sql):
        return self(f"kubectl exec dqlite-0 -- dqlite {database} '{sql}'").split()


@pytest.fixture
def kube(run, work, stage, tools, images, monkeypatch):
    """A `Kubernetes`, for a test with the marker inside("own_machine", needs=["images"])."""
    for name in list(os.environ):
        if name.lower().endswith("_proxy") or name.startswith(("AWS_", "HELM_", "KUBE")):
            monkeypatch.delenv(name)
    path = f"{stage.program.parent}:{tools}/debian/usr/bin:{tools}/conda/bin:/usr/sbin:/usr/bin"
    variables = {"PATH": path, "HOME": work, "KUBECONFIG": work / "kubeconfig", "CHART": CHART}
    for name, value in (variables | {"IMAGE": "dqlite"}).items():
        monkeypatch.setenv(name, str(value))
    cluster = Kubernetes(work)
    run("sh", HERE / "machine.sh", tools, work)
    cluster.load_images("dqlite", "pause")
    cluster.wait_until("kubectl wait --for=condition=Ready node/machine; kubectl get serviceaccount default")
    cluster.tell("Kubernetes runs")
    yield cluster
    state = cluster.attempt("kubectl get pods,jobs,pvc,events; tail -n 40 /var/log/pods/*/*/*.log").stdout
    run.log.with_suffix(".pods.log").write_text(state)


class Load:
    """Calls write(name) twice a second, each in a thread. A slow request delays the next, but not for ever."""

    def __init__(self, kube, write):
        self.kube, self.write = kube, write
        self.acknowledged, self.failed, self.threads = [], [], []
        self.done = threading.Event()
        self.starter = threading.Thread(target=self.start_requests, daemon=True)
        self.starter.start()

    def start_requests(self):
        while not self.done.wait(REQUEST_PERIOD_S):
            thread = threading.Thread(target=self.request, args=[len(self.threads)], daemon=True)
            self.threads.append(thread)
            thread.start()
            thread.join(SLOW_REQUEST_S)

    def request(self, number):
        is_acknowledged = self.write(f"n{number}")
        (self.acknowledged if is_acknowledged else self.failed).append((number, time.monotonic()))

    def await_writes(self):
        """Waits for three acknowledgements of requests that begin after now."""
        first = len(self.threads)
        self.kube.wait_for("writes", lambda: sum(number >= first for number, _ in self.acknowledged) >= 3)

    def during(self, event, action):
        """Runs the action, tells the longest pause of the writes, and returns the number that failed."""
        self.await_writes()
        first, begun = len(self.threads), time.monotonic()
        action()
        self.await_writes()
        times = [begun, *sorted(at for number, at in self.acknowledged if number >= first)]
        pause_s = max(later - earlier for earlier, later in itertools.pairwise(times))
        errors = sum(number >= first for number, _ in self.failed)
        self.kube.tell(f"{event}: {len(times) - 1} writes, {errors} errors, longest pause {pause_s:.1f} s")
        return errors

    def verify(self, database, sql):
        """Ends the load, and checks that the query returns the name of each acknowledged write once."""
        self.done.set()
        self.starter.join()
        for thread in self.threads:
            thread.join()
        stored = self.kube.query(database, sql)
        assert len(stored) == len(set(stored))
        assert not {f"n{number}" for number, _ in self.acknowledged} - set(stored)
        assert self.kube.query(database, "PRAGMA integrity_check") == ["ok"]
        self.kube.tell(f"all {len(self.acknowledged)} acknowledged writes are stored")


@pytest.fixture
def load(kube):
    """load(write) starts a `Load`."""
    return lambda write: Load(kube, write)
