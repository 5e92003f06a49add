"""Generates a SQLite file like that of Home Assistant's recorder: `python3 recorder.py FILE MEGABYTES`.

Random blobs or zeros would misrepresent a large database, because the time of a snapshot depends on how the
data compresses, and the time of `PRAGMA integrity_check` depends on the indexes. This file has a table of
sensor states with attributes in JSON, and three indexes that have grown together with the table. LZ4
compresses the file to about a third. The same size always gives the same rows.

For speed, SQLite itself builds the rows from a pool of readings. A reading recurs only after 10 MB, which is
far beyond the 64 KiB in which LZ4 finds repetitions.
"""

import contextlib
import json
import random
import sqlite3
import sys
from pathlib import Path

ENTITIES = 800
READINGS = 20_000
BATCH_ROWS = 2000
ROOMS = ["kitchen", "living room", "bedroom", "garage", "office", "basement", "garden", "hallway", "attic"]
UNITS = {
    "temperature": "°C",
    "humidity": "%",
    "power": "W",
    "energy": "kWh",
    "voltage": "V",
    "pressure": "hPa",
}
SCHEMA = """
    PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -32000;
    PRAGMA temp_store = MEMORY;
    CREATE TABLE states (state_id INTEGER PRIMARY KEY, metadata_id INTEGER, state TEXT, attributes TEXT,
        last_updated_ts REAL, context_id TEXT);
    CREATE INDEX ix_states_metadata_id_last_updated_ts ON states (metadata_id, last_updated_ts);
    CREATE INDEX ix_states_last_updated_ts ON states (last_updated_ts);
    CREATE INDEX ix_states_context_id ON states (context_id);
    CREATE TEMP TABLE readings (id INTEGER PRIMARY KEY, entity, state, attributes, jitter, nonce)"""
# Like a ULID, a context id begins with the time and ends with random digits.
INSERT = f"""
    INSERT INTO states SELECT NULL, entity, state, attributes, 1.7e9 + :before + id + jitter,
        printf('%010X%s', 1700000000 + :before + id, nonce)
    FROM readings WHERE id >= :first AND id < :first + {BATCH_ROWS}"""


def reading(source: random.Random) -> tuple[int, str, str, float, str]:
    entity = source.randrange(ENTITIES)
    # These properties of an entity are the same in all its readings.
    device = random.Random(entity)
    kind = device.choice(list(UNITS))
    room = device.choice(ROOMS)
    value = source.gauss(device.uniform(10, 500), 5)
    attributes = {
        "state_class": "measurement",
        "unit_of_measurement": UNITS[kind],
        "device_class": kind,
        "friendly_name": f"{room.title()} {kind} {entity}",
        "icon": f"mdi:{kind}",
        "attribution": "Data provided by the Zigbee coordinator",
        "device": {"ieee_address": f"0x00158d00{device.getrandbits(32):08x}", "power_source": "Battery"},
        "update": {"state": "idle", "installed_version": device.randrange(10), "release_notes": None},
        "battery": source.randrange(100),
        "linkquality": source.randrange(256),
        "recent_values": [round(source.gauss(value, 3), 1) for _ in range(source.randrange(42))],
    }
    return entity, f"{value:.2f}", json.dumps(attributes), source.random(), f"{source.getrandbits(64):016X}"


def generate(path: Path, size: int) -> None:
    """Writes at least `size` bytes. The file gets its name only when it is complete."""
    partial = path.with_name(f"{path.name}.partial")
    partial.unlink(missing_ok=True)
    source = random.Random(1)
    with contextlib.closing(sqlite3.connect(partial)) as database:
        database.executescript(SCHEMA)
        readings = ((number, *reading(source)) for number in range(READINGS))
        database.executemany("INSERT INTO readings VALUES (?, ?, ?, ?, ?, ?)", readings)
        page_size = database.execute("PRAGMA page_size").fetchone()[0]
        rows = 0
        while database.execute("PRAGMA page_count").fetchone()[0] * page_size < size:
            first = rows % READINGS
            database.execute(INSERT, {"before": rows - first, "first": first})
            rows += BATCH_ROWS
        database.commit()
    partial.rename(path)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        raise SystemExit(__doc__)
    generate(Path(sys.argv[1]), int(sys.argv[2]) * 1_000_000)
