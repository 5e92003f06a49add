"""A continuous backup of a cluster under load, while leaders and the backup itself are killed.

    continuous.py DIRECTORY PROGRAM SECONDS RESTORES SEED [MINIO]

With the program of the S3 server MinIO, the backup is in a bucket, and this server is killed, too. Every copy is
then large enough to be sent in parts. CONTINUOUS_PART_MIB sets their size.

Meanwhile, the servers say which digests the database has at which indices. In the end, random ones of these states
are restored, and must have the same digests.
"""

import glob
import json
import os
import random
import signal
import subprocess
import sys
import time

from cluster import OURS, PATIENCE_S, Cluster, Refused, Session, Work, wait_for
from network import Loopback

DATABASE, OTHER = "test.db", "other.db"
PAGE_SIZE = 4096
# The backup stores changes after ten seconds. On a busy machine it may also be behind.
BACKUP_PATIENCE_S = 5 * PATIENCE_S
WRITERS = 4
# The log must outlast every interruption of the backup: with this pause, it has at least 40 seconds.
WRITE_PAUSE_S, TRAILING = 0.005, 32768
PART_MIB = int(os.environ.get("CONTINUOUS_PART_MIB", "5"))


class Load:
    """Clients that insert, change and delete rows of one database, and write to another one."""

    def __init__(self, cluster):
        self.is_over = False
        self.count = 0
        self.works = [Work(lambda number=number: self.write(cluster, number)) for number in range(WRITERS)]

    def write(self, cluster, number):
        session = Session(cluster, database=OTHER) if number == 0 else Session(cluster)
        draw = random.Random(number)
        while not self.is_over:
            size = draw.choice([10, 500, 500, 20_000])
            sql = draw.choice([
                f"INSERT INTO t (b) VALUES (randomblob({size}))",
                f"INSERT INTO t (b) VALUES (randomblob({size}))",
                f"UPDATE t SET b = randomblob({size}) WHERE n = (SELECT max(n) FROM t) - {draw.randrange(99)}",
                "DELETE FROM t WHERE n < (SELECT max(n) FROM t) - 2000",
            ])
            try:
                session.call(lambda client: client.exec(sql))
                self.count += 1
                time.sleep(WRITE_PAUSE_S)
            except (OSError, Refused):
                time.sleep(0.02)

    def finish(self):
        self.is_over = True
        for work in self.works:
            work.finish()


class Directory:
    """A directory for the backup."""

    # What happens first, in this order, before random numbers decide.
    disturbances = ("backup", "leader")

    def __init__(self, directory):
        # For `dqlite`, and for a look at the names of the files.
        self.location = self.files = os.path.join(directory, "backup")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass


class Bucket:
    """A bucket for the backup, of a server with a certificate of its own. MinIO has a directory for each object."""

    disturbances = ("backup", "storage", "leader")

    def __init__(self, minio, directory, network):
        self.location, self.files = "s3://backups/a/test", os.path.join(directory, "s3/backups/a/test")
        os.makedirs(os.path.join(directory, "s3/backups"))
        certificates, self.log = os.path.join(directory, "certificates"), os.path.join(directory, "minio.log")
        os.mkdir(certificates)
        key, certificate = (os.path.join(certificates, name) for name in ("private.key", "public.crt"))
        subprocess.run(
            ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
             "-keyout", key, "-out", certificate, "-subj", "/CN=minio", "-addext", "subjectAltName=IP:127.0.0.1",
             "-addext", "basicConstraints=critical,CA:FALSE"], check=True, capture_output=True)
        address = network.address("s3")
        data = os.path.join(directory, "s3")
        self.command = [minio, "server", "--address", address, "--certs-dir", certificates, data]
        os.environ.update(
            AWS_ACCESS_KEY_ID="operator", AWS_SECRET_ACCESS_KEY="only for tests", AWS_ENDPOINT_URL=f"https://{address}",
            AWS_CA_BUNDLE=certificate, MINIO_ROOT_USER="operator", MINIO_ROOT_PASSWORD="only for tests",
            MINIO_BROWSER="off", MINIO_UPDATE="off", AWS_EC2_METADATA_DISABLED="true")
        self.start()

    def start(self):
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()


class Backup:
    """The command `backup --continuous`, which may be killed."""

    def __init__(self, program, cluster, storage, log):
        self.servers = ",".join(member.address for member in cluster.members)
        self.program, self.storage, self.log = program, storage, log
        self.start()

    def start(self):
        arguments = ["backup", "-s", self.servers, DATABASE, "--continuous", self.storage.location, "--copy-every", "1"]
        if self.storage.location.startswith("s3://"):
            arguments += ["--part-size", f"{PART_MIB}MiB"]
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen([self.program, *arguments, "--json"], stdout=log, stderr=log)

    def kill(self):
        assert self.process.poll() is None, f"the backup has ended by itself, see {self.log}"
        self.process.kill()
        self.process.wait()

    def stop(self):
        self.process.terminate()
        assert self.process.wait(BACKUP_PATIENCE_S) == -signal.SIGTERM, f"see {self.log}"

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def events(self):
        with open(self.log) as log:
            return [json.loads(line)["event"] for line in log if line.startswith("{") and line.endswith("\n")]

    def end(self):
        """The index up to which changes are stored."""
        pieces = glob.glob(os.path.join(self.storage.files, "changes-*.lz4"))
        return max((int(os.path.basename(piece).split("-")[2]) for piece in pieces), default=0)

    def begin(self):
        """The index of the first copy, or None."""
        copies = glob.glob(os.path.join(self.storage.files, "copy-*.db.lz4"))
        return min((int(os.path.basename(copy).split("-")[1]) for copy in copies), default=None)


def run(program, *arguments, code=0):
    done = subprocess.run([program, *arguments], capture_output=True, text=True, timeout=10 * PATIENCE_S)
    assert done.returncode == code, f"{arguments}: exit code {done.returncode}, {done.stdout}{done.stderr}"
    return done.stdout


def digests(cluster):
    """The digests that the database had on the leader: first and last index, and the digest."""
    return cluster.query(f"SELECT first_index, last_index, digest FROM dqlite_digests WHERE database = '{DATABASE}'")


def disturb(cluster, backup, number, random_numbers):
    """Kills the leader, another node, the backup or its storage, or moves the leadership."""
    first = backup.storage.disturbances[number : number + 1]
    what = random_numbers.choice(first or ["leader", "leader", "follower", "backup", "transfer"])
    leader = cluster.leader()
    others = [member for member in cluster.members if member is not leader]
    if what in ("backup", "storage"):
        killed = backup if what == "backup" else backup.storage
        killed.kill()
        time.sleep(random_numbers.uniform(0, 3))
        killed.start()
    elif what == "transfer":
        cluster.lead(random_numbers.choice(others))
    else:
        member = leader if what == "leader" else random_numbers.choice(others)
        member.kill()
        time.sleep(random_numbers.uniform(0, 3))
        member.start(OURS)
    return what


def compare(program, backup, states, directory):
    """Restores states. Each must have the digest that the servers had at this index."""
    restored = os.path.join(directory, "restored.db")
    for index, digest in states:
        arguments = ["restore", "--json", "--yes", "--index", str(index)]
        arguments += ["--from-backup", backup.storage.location, "--to-file", restored]
        answer = json.loads(run(program, *arguments))
        assert answer["index"] <= index and answer["digest"] == digest, f"index {index}: {answer}, not {digest}"


def damage(program, backup, index, directory):
    """A damaged piece is named, and no state comes out of it."""
    numbers = lambda piece: [int(number) for number in os.path.basename(piece)[:-4].split("-")[1:3]]
    pieces = glob.glob(os.path.join(backup.storage.files, "changes-*.lz4"))
    # A merged file and one of its sources may both have this index.
    pieces = [piece for piece in pieces if numbers(piece)[0] < index <= numbers(piece)[1]]
    piece = max(pieces, key=lambda piece: numbers(piece)[1] - numbers(piece)[0])
    for source in set(pieces) - {piece}:
        os.remove(source)
    with open(piece, "r+b") as opened:
        opened.seek(os.path.getsize(piece) // 2)
        byte = opened.read(1)[0]
        opened.seek(-1, os.SEEK_CUR)
        opened.write(bytes([byte ^ 4]))
    file = os.path.join(directory, "damaged.db")
    operands = ["--from-backup", backup.storage.location, "--to-file", file]
    answer = json.loads(run(program, "restore", "--json", "--index", str(index), *operands, code=1))
    assert os.path.basename(piece) in answer["error"] and "damaged" in answer["error"], answer
    assert not os.path.exists(file)
    assert os.path.basename(piece) in run(program, "backup", "verify", backup.storage.location, code=1)


def other_history(program, backup, directory):
    """The backup takes no copy of a new cluster, and its list says that it has met one."""
    copies = lambda: sorted(glob.glob(os.path.join(backup.storage.files, "copy-*")))
    before = copies()
    with Cluster(directory).form([OURS]) as cluster:
        cluster.exec("CREATE TABLE t (n)")
        arguments = ["backup", "--json", "-s", cluster.members[0].address, DATABASE, "--copy-every", "1"]
        arguments += ["--continuous", backup.storage.location]
        assert "another history" in run(program, *arguments, code=1)
    assert "another history" in run(program, "backup", "list", backup.storage.location) and copies() == before


def refuse(program, storage, directory):
    """What an operator can do about an error is in its text."""
    file = os.path.join(directory, "refused.db")
    for location, setting, advice in [
        ("s3://nowhere/a", {}, "Create the bucket first"),
        (storage.location, {"AWS_SECRET_ACCESS_KEY": "wrong"}, "Check the credentials"),
        ("s3://backups/b", {}, "no continuous backup"),
    ]:
        command = [program, "restore", "--at", "now", "--from-backup", location, "--to-file", file]
        environment = {**os.environ, **setting}
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, env=environment)
        assert done.returncode == 1 and advice in done.stderr, done


def main(directory, program, seconds, restores, seed, minio=None):
    random_numbers = random.Random(int(seed))
    # One source of ports, because a node could take that of MinIO before MinIO listens.
    network = Loopback()
    storage = Bucket(minio, directory, network) if minio else Directory(directory)
    with storage, Cluster(directory, threshold=1024, trailing=TRAILING, network=network).form([OURS] * 3) as cluster:
        for database in (DATABASE, OTHER):
            cluster.exec("CREATE TABLE IF NOT EXISTS t (n INTEGER PRIMARY KEY, b BLOB)", database)
        if minio:
            cluster.exec("CREATE TABLE IF NOT EXISTS ballast (n INTEGER PRIMARY KEY, b BLOB)")
            for number in range(PART_MIB + 1):
                cluster.exec(f"INSERT OR REPLACE INTO ballast VALUES ({number}, randomblob(1 << 20))")
        with Backup(program, cluster, storage, os.path.join(directory, "backup.log")) as backup:
            begin = wait_for("the first copy", backup.begin, BACKUP_PATIENCE_S)
            wait_for("the backup to follow", lambda: "following" in backup.events(), BACKUP_PATIENCE_S)
            load, periods, done = Load(cluster), set(), []
            period = float(seconds) / int(restores)
            for number in range(int(restores)):
                end = time.monotonic() + period * random_numbers.uniform(0.5, 1.5)
                done.append(disturb(cluster, backup, number, random_numbers))
                periods.update(digests(cluster))
                time.sleep(max(0, end - time.monotonic()))
            load.finish()
            periods.update(digests(cluster))
            last = max(last for _, last, _ in periods)
            backup.stop()
            assert backup.end() >= last, f"SIGTERM has stored up to {backup.end()}, not {last}"
        run(program, "backup", "verify", storage.location)
        periods = sorted(period for period in periods if period[0] > begin)
        chosen = random_numbers.sample(periods, int(restores) - 1) + [periods[-1]]
        states = [(random_numbers.randint(first, last), digest) for first, last, digest in chosen]
        compare(program, backup, states, directory)
        if minio:
            copies = glob.glob(os.path.join(storage.files, "copy-*.lz4"))
            assert all(glob.glob(os.path.join(copy, "*", "part.2")) for copy in copies), "each copy has two parts"
            refuse(program, storage, directory)
        else:
            damage(program, backup, periods[0][0], directory)
        other_history(program, backup, directory)
    events = backup.events()
    assert "continued" in events and "gap" not in events, events
    size = sum(os.path.getsize(file) for file in glob.glob(f"{storage.files}/**", recursive=True))
    disturbances = ", ".join(f"{done.count(what)} x {what}" for what in sorted(set(done)))
    print(f"{len(states)} states are equal; {load.count} writes; disturbed: {disturbances}; "
          f"no gap; the backup has {size / 1e6:.0f} MB", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
