-- The workload of hosts.py. main.go describes the format.
--
-- A machine belongs to a project, and has ten settings. As in the hosts, a write reads rows that other
-- writers leave alone, and a view joins the tables.

-- schema
CREATE TABLE projects (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT NOT NULL UNIQUE, note TEXT NOT NULL);
CREATE TABLE members (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT NOT NULL UNIQUE, address TEXT NOT NULL);
CREATE TABLE machines (
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    project_id INTEGER NOT NULL REFERENCES projects (id) ON DELETE CASCADE,
    member_id INTEGER NOT NULL REFERENCES members (id) ON DELETE CASCADE,
    name TEXT NOT NULL,
    note TEXT NOT NULL,
    UNIQUE (project_id, name)
);
CREATE TABLE settings (
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    machine_id INTEGER NOT NULL REFERENCES machines (id) ON DELETE CASCADE,
    key TEXT NOT NULL,
    value TEXT NOT NULL,
    UNIQUE (machine_id, key)
);
CREATE VIEW placed_machines AS
    SELECT machines.id, machines.name, machines.note, member_id, projects.name AS project
    FROM machines JOIN projects ON projects.id = project_id;
INSERT INTO projects (name, note) VALUES ('default', ''), ('staging', ''), ('production', '');
INSERT INTO members (name, address)
    VALUES ('first', '192.0.2.1:8443'), ('second', '192.0.2.2:8443'), ('third', '192.0.2.3:8443');
WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < 199)
    INSERT INTO machines (project_id, member_id, name, note) SELECT 1, 1 + i % 3, 'old-' || i, '' FROM n;
WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < 9)
    INSERT INTO settings (machine_id, key, value)
    SELECT id, 'user.key' || i, 'a value of some length' FROM machines, n ORDER BY id, i;

-- read text 1 default $old
SELECT machine.id, machine.name, machine.note, members.name, members.address
    FROM placed_machines AS machine JOIN members ON members.id = machine.member_id
    WHERE machine.project = ? AND machine.name = ?

-- read text 10 default $old
SELECT settings.key, settings.value
    FROM placed_machines AS machine JOIN settings ON settings.machine_id = machine.id
    WHERE machine.project = ? AND machine.name = ? ORDER BY settings.key

-- write prepared 1 default
SELECT id, note FROM projects WHERE name = ?

-- write text 1 second
SELECT id, address FROM members WHERE name = ?

-- write text 1 default $new
SELECT count(*) FROM placed_machines WHERE project = ? AND name = ?

-- write prepared 1 default 2 $new
INSERT INTO machines (project_id, member_id, name, note)
    VALUES ((SELECT id FROM projects WHERE name = ?), ?, ?, '')

-- write text*10 1 $id $key
INSERT INTO settings (machine_id, key, value) VALUES (?, ?, 'a value of some length')

-- stored
SELECT name FROM machines
    WHERE name LIKE 'new-%' AND (SELECT count(*) FROM settings WHERE machine_id = machines.id) = 10
